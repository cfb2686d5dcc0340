"""Deciding which volumes that outlived the cluster stay bound to their claims.

A network volume may have newer data than the backup, so a rebuild *reuses* it if it can. Otherwise the volume is
*replaced*: its claim gets a new one, and the old storage is left alone.

CloudNativePG *adopts* the volumes of a cluster's primary, if all of them have survived. Its dumps are then not loaded.
The replicas get new volumes. If drkit has archived the cluster's WAL, it recovers that instead, which it can verify.

A *rebuild* is a restore that creates a new cluster. Its plan makes this decision once. The user can ask for new volumes
with ``--volumes backup`` (``FROM_BACKUP``), or for the old ones with ``--volumes existing`` (``KEEP_EXISTING``).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import cached_property

from drkit.cluster.kube.restorable import stores_on_nodes
from drkit.cluster.topology import hetzner_resources
from drkit.cluster.workloads.claims import HETZNER_DRIVER, NetworkVolume
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit.sources.dump_parts import is_recovered_from_wal
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.request import FROM_BACKUP, KEEP_EXISTING, LATEST, RestoreMode, RestoreRequest
from drkit.target.infrastructure import HETZNER
from drkit.target.providers import factory
from drkit.target.providers.base import ProviderVolume
from drkit.target.providers.plugins import is_disposable
from drkit.vault.points.descriptor import SourceEntry

_log = logging.getLogger(__name__)

USE_BACKUP_HINT = "to fill new volumes from the backup instead, add --volumes backup"


class OldVolumes:
    """The network volumes of the old cluster, by claim. There are none unless the restore is a rebuild.

    Creating this adds warnings to the draft, and may query Hetzner's API. So get it with ``draft.shared(OldVolumes)``.

    Raises:
        PreflightFailed: a volume may still exist, but cannot be attached to the target.
    """

    def __init__(self, draft: PlanDraft) -> None:
        self._draft = draft
        self._request = draft.request
        self._target = draft.target

        self.reused: dict[Ref, NetworkVolume] = {}
        self.replaced: dict[Ref, NetworkVolume] = {}
        self.adopted: dict[Ref, list[NetworkVolume]] = {}
        """The reused volumes of each CloudNativePG cluster whose dumps are not loaded because of them."""
        if not draft.mode.is_rebuild:
            return

        volumes = [NetworkVolume(**entry) for entry in draft.topology.get("volumes", ())]
        for cluster in sorted({volume.cnpg for volume in volumes} - {""}):
            self._decide_adoption(Ref.parse(cluster), [volume for volume in volumes if volume.cnpg == cluster])

        for volume in volumes:
            claim = Ref.parse(volume.claim)

            if volume.nfs_node and not volume.dynamic and not self._is_for_practice:
                _log.info("filling the volume %s of %s again: it moves with its NFS server", volume.name, claim)
            elif self.is_adopted(volume) or self._should_reuse(claim, volume):
                _log.info("reusing the volume %s of %s: it does not depend on the old nodes", volume.name, claim)
                self.reused[claim] = volume
            else:
                self.replaced[claim] = volume

    def has_no_replacement(self, claim: Ref) -> bool:
        """Return whether a claim loses a static volume, which nothing provisions again."""
        return claim in self.replaced and not is_replaceable(self.replaced[claim])

    def is_adopted(self, volume: NetworkVolume) -> bool:
        return any(volume in volumes for volumes in self.adopted.values())

    @property
    def owners_phase(self) -> RestorePhase:
        """The phase in which all CloudNativePG clusters exist. One with old volumes is created after the fencing."""
        return RestorePhase.APPLICATION_DATA if self.adopted else RestorePhase.OWNERS

    @property
    def _is_for_practice(self) -> bool:
        """A rehearsal, or a cluster of a provider for tests, must not take a volume away from the live cluster."""
        return not self._draft.policies.succeeds_old_cluster or is_disposable(self._target.provider)

    def _decide_adoption(self, cluster: Ref, volumes: list[NetworkVolume]) -> None:
        """Add a cluster to ``adopted``, or else name the volumes whose newer data the restore passes over."""
        draft = self._draft
        dumps = [draft.sources[name] for name in draft.selected if name.startswith(f"database/{cluster}/")]
        if not dumps or self._is_for_practice or not wants_newest_data(self._request, dumps):
            return
        if self._request.volumes == FROM_BACKUP or self._request.renamed(cluster) != cluster:
            return
        if is_recovered_from_wal(dumps) and self._request.volumes != KEEP_EXISTING:
            return

        surviving = [volume for volume in volumes if self._may_exist(volume)]
        of_primary = [volume for volume in volumes if volume.has_primary]

        # The claims and volumes are created from the exported objects.
        can_adopt = bool(of_primary) and set(of_primary) <= set(surviving) and "manifests" in draft.sources
        if can_adopt and all(self._can_reattach(volume) for volume in of_primary if volume.driver == HETZNER_DRIVER):
            self.adopted[cluster] = of_primary
        elif surviving:
            handles = ", ".join(volume.handle for volume in surviving)
            draft.warn_of_loss(
                f"{cluster} is restored from its dumps, although its volumes {handles} may have newer data",
                "drkit can start only on all volumes of the primary; it leaves these alone, so that you can mount them",
            )

    def _may_exist(self, volume: NetworkVolume) -> bool:
        if volume.driver == HETZNER_DRIVER and self._target.provider == HETZNER:
            return volume.handle in self._hetzner_volumes
        return not _is_on_nodes(volume)

    def _should_reuse(self, claim: Ref, volume: NetworkVolume) -> bool:
        if self._is_for_practice:
            _log.info("not reusing the volume %s of %s: the new cluster is only for practice", volume.name, claim)
            return False

        if _is_on_nodes(volume):
            _log.info("not reusing the volume %s of %s: its data was on the old nodes", volume.name, claim)
            return False

        if reason := self._reason_for_new_volume(claim, volume):
            self._draft.warn(f"{claim} gets a new volume ({reason}); the old volume {volume.handle} is left alone")
            return False

        if volume.driver == HETZNER_DRIVER:
            return self._can_reattach(volume)
        return True

    def _reason_for_new_volume(self, claim: Ref, volume: NetworkVolume) -> str | None:
        """Return why this request replaces a volume that may be intact, or None if it does not."""
        if volume.cnpg and Ref.parse(volume.cnpg) in self.adopted:
            return "it was a replica's at the last backup; after a later failover, it may have the newest data"

        has_dumps = any(name.startswith(f"database/{volume.cnpg}/") for name in self._draft.selected)
        if volume.cnpg and (self._draft.mode is RestoreMode.MANIFESTS or has_dumps):
            return "PostgreSQL is restored from its backup"

        if self._request.renamed(claim) != claim:
            return "its namespace is renamed"
        if self._request.volumes == FROM_BACKUP and is_replaceable(volume):
            return "--volumes backup"
        return None

    def _can_reattach(self, volume: NetworkVolume) -> bool:
        """Return False only if a Hetzner volume is missing. Any other obstacle is an error, so the user decides."""
        label = f"Hetzner volume {volume.handle} of {volume.claim}"
        is_required = self._request.volumes == KEEP_EXISTING

        if self._target.provider != HETZNER:
            if is_required:
                return True
            raise PreflightFailed(
                f"cannot tell whether {label} can be attached: the target's provider is not hetzner",
                "if the machines are in its project and location, detach it and add --volumes existing; "
                + USE_BACKUP_HINT,
            )

        current = self._hetzner_volumes.get(volume.handle)
        if current is None:
            if is_required:
                raise PreflightFailed(f"{label} not found in the project", "check the token, or omit --volumes")
            self._draft.warn(f"{label} not found in the target's project: the claim gets a new volume")
            return False

        if self._target.location not in {None, current.location}:  # None: the target configures no location
            raise PreflightFailed(
                f"{label} is in {current.location}, and cannot be attached to machines in {self._target.location}",
                f"set the target's location to {current.location}; {USE_BACKUP_HINT}",
            )

        old_server_ids = {server["id"] for server in hetzner_resources(self._draft.topology, "servers")}
        if old_server_ids and current.server not in {None, *old_server_ids}:  # None: the volume is detached
            raise PreflightFailed(
                f"{label} is attached to Hetzner server {current.server}, which the backed-up cluster did not have",
                f"if nothing uses it, run hcloud volume detach {volume.handle}; {USE_BACKUP_HINT}",
            )

        return True

    @cached_property
    def _hetzner_volumes(self) -> Mapping[str, ProviderVolume]:
        """The volumes in the target's project, by id."""
        return factory.list_hetzner_volumes(self._draft.config, self._request.target)


def wants_newest_data(request: RestoreRequest, dumps: Sequence[SourceEntry]) -> bool:
    """Return whether the user has chosen neither a time nor a point for these dumps, and has given up none."""
    named = {*dict(request.take), *request.give_up}
    return request.point == LATEST and request.at is None and named.isdisjoint(dump.name for dump in dumps)


def _is_on_nodes(volume: NetworkVolume) -> bool:
    """Return whether the volume's data is on the cluster's own disks, as with Longhorn or an NFS server on a node."""
    return bool(volume.nfs_node) or stores_on_nodes(volume.driver)


def is_replaceable(volume: NetworkVolume) -> bool:
    """Return whether a driver can provision another volume in its place."""
    return volume.dynamic or HETZNER_DRIVER in volume.driver or stores_on_nodes(volume.driver)

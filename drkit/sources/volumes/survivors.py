"""Deciding which volumes that outlived the cluster stay bound to their claims."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from drkit.cluster.kube.restorable import NODE_STORAGE
from drkit.cluster.topology import (
    hetzner_resources,
)
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit.providers import factory
from drkit.providers.base import ProviderVolume
from drkit.providers.plugins import is_disposable
from drkit.sources.volumes.claims import NetworkVolume
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.request import FROM_BACKUP, KEEP_EXISTING, RestoreMode
from drkit.target.infrastructure import HETZNER

HETZNER_DRIVER = "csi.hetzner.cloud"
USE_BACKUP_HINT = "to fill new volumes from the backup instead, add --volumes backup"


class OldVolumes:
    """The network volumes of the old cluster, by claim. The storage of a replaced one is left alone.

    Raises:
        PreflightFailed: a volume may still exist, but cannot be attached to the target.
    """

    def __init__(self, draft: PlanDraft) -> None:
        self._draft = draft
        self._request = draft.request
        self._target = draft.target
        self.reused: dict[Ref, NetworkVolume] = {}
        self.replaced: dict[Ref, NetworkVolume] = {}
        for entry in draft.topology.get("volumes", ()) if draft.mode.is_rebuild else ():
            volume = NetworkVolume(**entry)
            claim = Ref.parse(entry["claim"])
            (self.reused if self._should_reuse(claim, volume) else self.replaced)[claim] = volume

    def has_no_replacement(self, claim: Ref) -> bool:
        """Return whether a claim loses a static volume, which nothing provisions again."""
        return claim in self.replaced and not _is_replaceable(self.replaced[claim])

    def _should_reuse(self, claim: Ref, volume: NetworkVolume) -> bool:
        is_copy = not self._draft.policies.succeeds_old_cluster or is_disposable(self._target.provider)
        if is_copy or any(name in volume.driver for name in NODE_STORAGE):
            return False
        has_dumps = any(name.startswith(f"database/{volume.cnpg}/") for name in self._draft.selected)
        if volume.cnpg and (self._draft.mode is RestoreMode.MANIFESTS or has_dumps):
            reason = "PostgreSQL is restored from its backup"
        elif self._request.renamed(claim) != claim:
            reason = "its namespace is renamed"
        elif self._request.volumes == FROM_BACKUP and _is_replaceable(volume):
            reason = "--volumes backup"
        else:
            return volume.driver != HETZNER_DRIVER or self._can_reattach(volume)
        self._draft.warn(f"{claim} gets a new volume ({reason}); the old volume {volume.handle} is left alone")
        return False

    @cached_property
    def _at_provider(self) -> Mapping[str, ProviderVolume]:
        return factory.list_hetzner_volumes(self._draft.config, self._request.target)

    def _can_reattach(self, volume: NetworkVolume) -> bool:
        label = f"Hetzner volume {volume.handle} of {volume.claim}"
        required = self._request.volumes == KEEP_EXISTING
        if self._target.provider != HETZNER:
            if required:
                return True
            raise PreflightFailed(
                f"cannot tell whether {label} can be attached: the target's provider is not hetzner",
                "if the hosts are in its project and location, detach it and add --volumes existing; "
                + USE_BACKUP_HINT,
            )
        current = self._at_provider.get(volume.handle)
        if current is None:
            if required:
                raise PreflightFailed(f"{label} not found in the project", "check the token, or omit --volumes")
            self._draft.warn(f"{label} not found in the target's project: the claim gets a new volume")
            return False
        if self._target.location not in {None, current.location}:
            raise PreflightFailed(
                f"{label} is in {current.location}, and cannot be attached to servers in {self._target.location}",
                f"set the target's location to {current.location}; {USE_BACKUP_HINT}",
            )
        old_servers = {server["id"] for server in hetzner_resources(self._draft.topology, "servers")}
        if old_servers and current.server not in {None, *old_servers}:
            raise PreflightFailed(
                f"{label} is attached to server {current.server}, which the backed-up cluster did not have",
                f"if nothing uses it, run hcloud volume detach {volume.handle}; {USE_BACKUP_HINT}",
            )
        return True


def _is_replaceable(volume: NetworkVolume) -> bool:
    return volume.dynamic or any(name in volume.driver for name in (HETZNER_DRIVER, *NODE_STORAGE))

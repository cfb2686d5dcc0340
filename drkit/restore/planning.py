"""From the vaults to a plan: what is drawn on is chosen, descriptors are opened, and the pure planners are asked."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from drkit.clock import to_text
from drkit.config.model import DATABASES
from drkit.errors import NoSuchPoint, PreflightFailed
from drkit.points import changes, freshness
from drkit.points.catalogue import open_descriptor
from drkit.points.copies import Copies
from drkit.points.gone import known_by
from drkit.points.select import Chosen, RecoverySet, aligned, exactly, group, recovery_set, see_vaults
from drkit.restore import plan as databases
from drkit.restore import rebuild_plan, rebuild_wanted
from drkit.restore.engine.plan import Plan
from drkit.restore.rebuild_choices import Choices, Sealed, mode_of
from drkit.restore.sealed import TOPOLOGY, topology
from drkit.restore.wanted import ETCD, MANIFESTS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping
    from datetime import datetime

    from drkit.config.model import Config
    from drkit.points.catalogue import Catalogue
    from drkit.points.descriptor import Descriptor, SourceEntry
    from drkit.points.gone import Configured
    from drkit.points.signing import Verifier
    from drkit.vault.port import Vault

LATEST = "latest"
_PARTS = "manifests/"
_ANCHORS = {ETCD: "datastore", MANIFESTS: "manifests"}
"""What a cluster comes out of, in each mode."""
_NEVER_READ = {"size": "", "storage_class": "", "used_by": ("what was to be backed up and never was",)}
"""A claim with a source that has no whole backup."""
_TOGETHER = frozenset({"manifests", "server-files", "topology"})
"""Kinds that are taken from its point, where it has them."""


@dataclass(frozen=True)
class Asked:
    """What the user asks to be restored, as the command line has it.

    Attributes:
        point: a point's id, or ``latest``.
        at: the newest of each source at or before this time.
        only: kinds and names; those that begin with ``manifests/`` mean objects of that source.
        accept_incomplete: whether an incomplete point that is named will do, and a cluster without some of its images.
        mode: ``etcd``, ``manifests``, or empty; of clusters alone, as all that follows.
        namespaces: old and new names.
        switch_off: whether what is left of the old cluster may be switched off.
        lifetime: of a rehearsal, in seconds; 0 where the cluster is to live.
        from_vault: the only vault to read from, for the sources that are backed up to it.
        expect_points: points that the vaults must list.
    """

    point: str = LATEST
    at: datetime | None = None
    only: tuple[str, ...] = ()
    accept_incomplete: bool = False
    mode: str = ""
    namespaces: tuple[tuple[str, str], ...] = ()
    replace: bool = False
    old_is_dead: bool = False
    switch_off: bool = False
    lifetime: float = 0.0
    from_vault: str = field(default="", kw_only=True)
    expect_points: tuple[str, ...] = field(default=(), kw_only=True)

    @property
    def has_cluster_options(self) -> bool:
        """Whether an option is given that applies only to the restore of a cluster."""
        return any((self.replace, self.old_is_dead, self.switch_off, self.mode, self.namespaces, self.lifetime))

    @property
    def parts(self) -> tuple[str, ...]:
        """The objects that are asked for one by one."""
        return tuple(each.removeprefix(_PARTS) for each in self.only if each.startswith(_PARTS))

    @property
    def sources(self) -> tuple[str, ...]:
        """What is asked for as ``drkit.points.select`` takes it."""
        named = ("manifests" if each.startswith(_PARTS) else each for each in self.only)
        return tuple(dict.fromkeys(named))

    def chosen(self, catalogue: Catalogue, only: tuple[str, ...], known: Configured | None = None) -> RecoverySet:
        """The sources to draw on, and a warning for each problem of the catalogue that may hide newer ones.

        With ``known``, which the configuration says, what was there no more is left out; see ``recovery_set``.

        Raises:
            NoSuchPoint: there are none.
            PreflightFailed: the point is incomplete, and that was not accepted.
        """
        if self.point == LATEST:
            if not catalogue.points:
                catalogue.find(LATEST)  # raises what is wrong
            found = recovery_set(catalogue.points, at=self.at, only=only, known=known)
            hiding = (problem.message.partition("\n")[0] for problem in catalogue.problems)
            warnings = (f"there may be newer backups: {each}" for each in hiding)
            missing = freshness.warnings(catalogue.missing, found.chosen, self.at, only)
            return RecoverySet(found.chosen, (*warnings, *missing, *found.warnings))
        return exactly(catalogue.find(self.point), only=only, accept_incomplete=self.accept_incomplete)

    def beside(self, catalogue: Catalogue) -> RecoverySet:
        """All that may be drawn on for what is asked for: of a point that lacks something else, what is whole.

        Raises:
            NoSuchPoint: there is nothing.
            PreflightFailed: what is asked for needs what the point lacks, and that was not accepted.
        """
        if self.point == LATEST or self.accept_incomplete or not self.only:
            return self.chosen(catalogue, ())
        point = catalogue.find(self.point)
        whole = {source.name for source in point.whole_sources}
        asked = self.chosen(catalogue, self.sources).chosen
        roles = tuple(source.name for source in point.sources if source.kind == "globals")
        if roles and any(each.source.kind == "database" for each in asked):
            # Whose roles they are only whole descriptors tell, and a dump cannot be loaded without its owners.
            exactly(point, only=roles, accept_incomplete=False)
        found = exactly(point, accept_incomplete=True)
        return RecoverySet(tuple(each for each in found.chosen if each.source.name in whole), ())


@dataclass
class Planning:
    """Makes plans of what the vaults hold.

    Args:
        config: the configuration.
        vaults: by name.
        verifier: holds the pinned keys.
        catalogue: what the vaults hold.
        now: the time, for ages.
    """

    config: Config
    vaults: Mapping[str, Vault]
    verifier: Verifier
    catalogue: Catalogue
    now: datetime
    fallbacks: list[str] = field(default_factory=list)
    """A warning for each descriptor or topology that had to be read from another vault."""
    _opened: dict[str, Descriptor] = field(default_factory=dict)
    _topologies: dict[str, dict[str, Any]] = field(default_factory=dict)

    def full(self, chosen: Iterable[Chosen]) -> Copies:
        """Return the sources with the details that only the full descriptors have, by name."""
        return Copies(self.usable(chosen))

    def usable(self, chosen: Iterable[Chosen]) -> list[SourceEntry]:
        """Return the copies of these sources that a restore may read, in the order in which they are tried."""
        return [entry for choice in chosen for entry in choice.point.usable(self.sealed([choice]))]

    def sealed(self, chosen: Iterable[Chosen]) -> list[SourceEntry]:
        """Return all copies of these sources, available or not."""
        return [
            entry for choice in chosen for entry in self._descriptor(choice).sources if entry.name == choice.source.name
        ]

    def topology(self, full: Copies) -> dict[str, Any]:
        """What is known of the machines, read out of the vault once; empty where nothing is.

        Args:
            full: what ``full`` gave.

        Raises:
            VerificationFailed: it is not what was sealed.
        """
        sealed = full.get(TOPOLOGY)
        archive = sealed.archive if sealed else ""
        if archive not in self._topologies:
            self._topologies[archive] = full.with_fallback(
                lambda: topology(self.vaults, full.get(TOPOLOGY)), self.fallbacks.append
            )
        return self._topologies[archive]

    def _descriptor(self, each: Chosen) -> Descriptor:
        point = each.point
        if point.id not in self._opened:
            self._opened[point.id] = open_descriptor(point, self.vaults, self.verifier, self.fallbacks.append)
        return self._opened[point.id]

    def needs_cluster(self, asked: Asked, name: str) -> bool:
        """Return whether a restore to the target involves a cluster, or only its databases' connection strings."""
        target, source = self.config.clusters[name], self.config.cluster
        if target.databases_only:
            return False
        if target.servers or target.agents or not target.databases or asked.has_cluster_options:
            return True
        if not asked.only and (source.servers or source.kubeconfig):
            # If the cluster's backup is missing, fail rather than report success for its databases alone.
            return True
        selected = asked.chosen(self.catalogue, asked.sources, known_by(self.config)).chosen
        return any(chosen.source.kind not in {"database", "globals"} for chosen in selected)

    def databases(self, asked: Asked, target: str) -> tuple[Plan, list[Chosen]]:
        """The plan for a target of databases alone, and the sources that it needs, roles included.

        Raises:
            DrkitError: as ``plan.make`` and ``Asked.chosen``.
            PreflightFailed: there is no database to restore.
        """
        chosen = asked.chosen(self.catalogue, asked.only, known_by(self.config))
        kinds = {each.source.kind for each in chosen.chosen}
        if "database" not in kinds and not (asked.only and "globals" in kinds):
            raise PreflightFailed(
                f"there is no whole backup of a database in what was chosen, and target {target} takes nothing else",
                "see what there is: drkit points show; with --only, name databases",
            )
        points, names = {each.point.id for each in chosen.chosen}, {each.source.name for each in chosen.chosen}
        servers = [
            each
            for each in asked.beside(self.catalogue).chosen
            if each.source.kind == "globals" and each.point.id in points
        ]
        # Where there is one, it is theirs; of several the descriptors tell.
        full = self.full(servers if len(servers) > 1 else ())
        roles = [
            each
            for each in servers
            if not full or each.source.name in names or _is_server_of(full[each.source.name], names)
        ]
        needed = [*chosen.chosen, *roles]
        see_vaults([each for each in needed if group(each.source.kind) == DATABASES], self.config.vaults)
        places = [each.name for each in self.config.clusters[target].databases]
        return databases.make(target, places, chosen, roles, self.now), needed

    def cluster(self, asked: Asked, target: str) -> tuple[Plan, list[Chosen]]:
        """The plan for a target of machines, and the sources that it needs.

        Raises:
            DrkitError: as ``rebuild_wanted.derive`` and ``Asked.chosen``.
            VerificationFailed: the topology is not what was sealed.
        """
        picked = asked.chosen(self.catalogue, asked.sources, known_by(self.config))
        choices = Choices(
            asked.mode,
            frozenset(each.source.name for each in picked.chosen),
            only=bool(asked.only),
            parts=asked.parts,
            namespaces=asked.namespaces,
            replace=asked.replace,
            old_is_dead=asked.old_is_dead,
            switch_off=asked.switch_off,
            expires=to_text(self.now + timedelta(seconds=asked.lifetime)) if asked.lifetime else "",
        )
        mode = mode_of({each.source.kind for each in picked.chosen}, choices)
        everything = aligned(asked.beside(self.catalogue), _ANCHORS.get(mode, ""), _TOGETHER)
        by_name = {each.source.name: each for each in everything.chosen}
        full = self.full(everything.chosen)
        sealed = Sealed(
            full,
            {name: each.point.id for name, each in by_name.items()},
            self.topology(full),
            self._volumes(by_name),
        )
        derived = rebuild_wanted.derive(target, self.config, sealed, choices)
        needed = [by_name[name] for name in derived.draws_on]
        see_vaults(needed, self.config.vaults)
        warnings = (*picked.warnings, *derived.warnings)
        try:
            made = Plan(
                target,
                rebuild_plan.steps(derived.wanted),
                databases.drawn(needed, self.now),
                warnings,
                derived.wanted.mode,
            )
        except ValueError as error:
            # A database of the target may be called as one in a pod is.
            raise PreflightFailed(
                f"clusters.{target}: names meet: {error}", "call the target's database otherwise"
            ) from None
        return made, needed

    def _volumes(self, by_name: Mapping[str, Chosen]) -> tuple[dict[str, Any], ...]:
        """Those without a source, as the point says from which the objects come."""
        objects = by_name.get("datastore") or by_name.get("manifests")
        if objects is None:
            return ()
        failed = (
            each.name.split("/", 2)[1:]
            for each in objects.point.sources
            if each.kind == "volumes" and each.name not in by_name
        )
        unread = ({**_NEVER_READ, "namespace": each[0], "claim": each[-1]} for each in failed)
        return (*self._descriptor(objects).volumes, *unread)

    def as_planned(self, made: Plan) -> list[Chosen]:
        """The sources of a plan that was made before.

        Raises:
            NoSuchPoint: one of them is gone.
        """
        found = []
        for drawn in made.draws_on:
            point = self.catalogue.find(drawn.point)
            source = next((each for each in point.stored_sources if each.name == drawn.source), None)
            if source is None:
                raise NoSuchPoint(f"{drawn.source} is no longer in {point.id}", "start anew without --resume")
            found.append(Chosen(source, point))
        see_vaults(found, self.config.vaults)
        return found


def _is_server_of(roles: SourceEntry, names: Collection[str]) -> bool:
    """Whether one of these databases was on the server whose roles these are: another one's may have the same names.

    A cluster of CloudNativePG has its databases below its own name; of other servers older points do not say it.
    """
    if said := roles.details.get("databases"):
        return any(name in said for name in names)
    is_cluster = roles.name.count("/") > 1
    return not is_cluster or any(changes.below(name, roles.name) for name in names)

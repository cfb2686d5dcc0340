"""Turning a restore request into a plan: select sources, read their descriptors, and build the steps."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from functools import cache
from typing import Any

from drkit.common.config.model import Config
from drkit.common.config.sections import DATABASES
from drkit.common.errors import NoSuchPoint, PreflightFailed, VerificationFailed
from drkit.providers import factory
from drkit.restore.plan import cluster_plan, resolve_spec
from drkit.restore.plan.rebuild_spec import ETCD, MANIFESTS, BackupContents, choose_mode
from drkit.restore.request import LATEST, RestoreRequest
from drkit.sources.k3s.cluster_topology import read_topology
from drkit.sources.k3s.details import TOPOLOGY
from drkit.sources.kinds import expected_sources_if_any
from drkit.sources.objects import partial_manifests
from drkit.sources.postgres.restore import database_plan
from drkit.steps.step_graph import RestorePlan
from drkit.vault.points import selection
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.missing_archives import missing_point_warnings
from drkit.vault.points.point import SourceCopies
from drkit.vault.points.selection import (
    ExpectedSources,
    RecoverySet,
    SelectedSource,
    align_with_source,
    require_configured_vaults,
    select_newest,
    select_point,
)
from drkit.vault.points.signing import Verifier
from drkit.vault.vault import Vault

_ANCHOR_SOURCES = {ETCD: "datastore", MANIFESTS: "manifests"}
"""The source from which each mode rebuilds the cluster."""
_FAILED_VOLUME = {"size": "", "storage_class": "", "used_by": ("a workload whose backup never succeeded",)}
"""Placeholder details for a claim that is configured as a source but has no complete backup."""
_ALIGNED_KINDS = frozenset({"manifests", "server-files", "topology"})
"""Source kinds that are taken from the anchor's recovery point if it has them."""


def select_sources(
    request: RestoreRequest, catalog: Catalog, only: tuple[str, ...], configured: ExpectedSources | None = None
) -> RecoverySet:
    """Select the sources to restore, with a warning for each catalog problem that may hide newer backups.

    If ``configured`` is given, sources that were removed from the cluster or the configuration are skipped.

    Raises:
        NoSuchPoint: no source matches.
        PreflightFailed: the recovery point is incomplete and ``accept_incomplete`` is not set.
    """
    if request.point == LATEST:
        if not catalog.points:
            catalog.find(LATEST)  # raises the error that explains the empty catalog
        selection = select_newest(catalog.points, at=request.at, only=only, expected=configured)
        problems = (problem.message.partition("\n")[0] for problem in catalog.problems)
        warnings = (f"there may be newer backups: {problem}" for problem in problems)
        missing = missing_point_warnings(catalog.missing, selection.chosen, request.at, only)
        return RecoverySet(selection.chosen, (*warnings, *missing, *selection.warnings))
    return select_point(catalog.find(request.point), only=only, accept_incomplete=request.accept_incomplete)


def _available_sources(request: RestoreRequest, catalog: Catalog) -> RecoverySet:
    """Return all usable sources, including supporting ones such as roles that were not requested.

    Raises:
        NoSuchPoint: there are no sources.
        PreflightFailed: a required source is incomplete and ``accept_incomplete`` is not set.
    """
    if request.point == LATEST or request.accept_incomplete or not request.only:
        return select_sources(request, catalog, ())
    point = catalog.find(request.point)
    complete = {source.name for source in point.complete_sources}
    requested = select_sources(request, catalog, request.sources).chosen
    roles = tuple(source.name for source in point.sources if source.kind == "globals")
    if roles and any(item.source.kind == "database" for item in requested):
        # A dump needs its owners, and only the full descriptor shows which roles belong to it, so require all.
        select_point(point, only=roles, accept_incomplete=False)
    selection = select_point(point, accept_incomplete=True)
    return RecoverySet(tuple(item for item in selection.chosen if item.source.name in complete), ())


@dataclass
class RestorePlanner:
    """Builds restore plans from the contents of the vaults, caching descriptors and topologies."""

    config: Config
    vaults: Mapping[str, Vault]
    verifier: Verifier
    catalog: Catalog
    now: datetime
    fallbacks: list[str] = field(default_factory=list)
    """A warning for each descriptor or topology that had to be read from another vault."""
    _descriptors: dict[str, Descriptor] = field(default_factory=dict)
    _topologies: dict[str, dict[str, Any]] = field(default_factory=dict)

    def load_details(self, chosen: Iterable[SelectedSource]) -> SourceCopies:
        """Return the sources with the details that only the full descriptors have, by name."""
        return SourceCopies(self.usable_copies(chosen))

    def usable_copies(self, chosen: Iterable[SelectedSource]) -> list[SourceEntry]:
        """Return the copies of these sources that a restore may read, in the order in which they are tried."""
        return [entry for choice in chosen for entry in choice.point.usable(self.all_copies([choice]))]

    def all_copies(self, chosen: Iterable[SelectedSource]) -> list[SourceEntry]:
        """Return all copies of these sources, available or not."""
        return [
            self._with_earlier_manifests(entry, choice)
            for choice in chosen
            for entry in self._descriptor(choice).sources
            if entry.name == choice.source.name
        ]

    def _with_earlier_manifests(self, entry: SourceEntry, choice: SelectedSource) -> SourceEntry:
        if entry.kind != "manifests" or choice.source.ok or not entry.stored:
            return entry
        earlier = []
        for older in partial_manifests.select_earlier(choice, self.catalog.points, self.vaults):
            try:
                copies = self._descriptor(older).sources
            except VerificationFailed as error:
                warning = f"cannot complete the manifests from {older.point.id}: {error.message}"
                if warning not in self.fallbacks:
                    self.fallbacks.append(warning)
                continue
            earlier += [copy for copy in copies if (copy.name, copy.vault) == (entry.name, older.source.vault)]
        return partial_manifests.with_earlier(entry, earlier)

    def load_topology(self, detailed: SourceCopies) -> dict[str, Any]:
        """Return the backed-up topology, or an empty document if there is none.

        Raises:
            VerificationFailed: the archive does not match its checksum.
        """
        source = detailed.get(TOPOLOGY)
        archive = source.archive if source else ""
        if archive not in self._topologies:
            self._topologies[archive] = detailed.with_fallback(
                lambda: read_topology(self.vaults, detailed.get(TOPOLOGY)), self.fallbacks.append
            )
        return self._topologies[archive]

    def _descriptor(self, item: SelectedSource) -> Descriptor:
        point = item.point
        if point.recovered:
            return point.recovered
        if point.id not in self._descriptors:
            self._descriptors[point.id] = open_descriptor(point, self.vaults, self.verifier, self.fallbacks.append)
        return self._descriptors[point.id]

    def needs_cluster(self, request: RestoreRequest, name: str) -> bool:
        """Return whether a restore to the target involves a cluster, or only its databases' connection strings."""
        target, source = self.config.targets[name], self.config.cluster
        if target.databases_only:
            return False
        if target.servers or target.agents or not target.databases or request.has_cluster_options:
            return True
        if not request.only and (source.servers or source.kubeconfig):
            # If the cluster's backup is missing, fail rather than report success for its databases alone.
            return True
        selected = select_sources(request, self.catalog, request.sources, expected_sources_if_any(self.config)).chosen
        return any(chosen.source.kind not in {"database", "globals"} for chosen in selected)

    def plan_databases(self, request: RestoreRequest, target: str) -> tuple[RestorePlan, list[SelectedSource]]:
        """Return the plan for a databases-only restore and the sources that it reads, including roles.

        Raises:
            NoSuchPoint: no source matches the request.
            PreflightFailed: there is no database to restore, or no matching database in the target.
        """
        selection = select_sources(request, self.catalog, request.only, expected_sources_if_any(self.config))
        kinds = {item.source.kind for item in selection.chosen}
        if "database" not in kinds and not (request.only and "globals" in kinds):
            raise PreflightFailed(
                f"the selection has no complete database backup, and target {target} accepts only databases",
                "list the sources with drkit points show, and select databases with --only",
            )
        points, names = {item.point.id for item in selection.chosen}, {item.source.name for item in selection.chosen}
        role_sources = [
            item
            for item in _available_sources(request, self.catalog).chosen
            if item.source.kind == "globals" and item.point.id in points
        ]
        # With a single roles source there is no need to read descriptors to find the right one.
        detailed = self.load_details(role_sources if len(role_sources) > 1 else ())
        roles = [
            item
            for item in role_sources
            if not detailed or item.source.name in names or _is_server_of(detailed[item.source.name], names)
        ]
        needed = [*selection.chosen, *roles]
        require_configured_vaults(
            [item for item in needed if item.source.traits.group == DATABASES], self.config.vaults
        )
        database_names = [database.name for database in self.config.targets[target].databases]
        plan = database_plan.build_database_plan(target, database_names, selection, roles, self.now)
        skipped = self.load_details(item for item in selection.chosen if item.source.name in plan.skipped)
        with_data = tuple(name for name, source in skipped.items() if not database_plan.is_empty_maintenance(source))
        return replace(plan, request=request, skipped=with_data), needed

    def plan_cluster(self, request: RestoreRequest, target: str) -> tuple[RestorePlan, list[SelectedSource]]:
        """Return the plan for a cluster restore and the sources that it reads.

        Raises:
            DrkitError: see ``resolve_rebuild`` and ``select_sources``.
            VerificationFailed: the topology does not match its checksum.
        """
        selection = select_sources(request, self.catalog, request.sources, expected_sources_if_any(self.config))
        mode = choose_mode({item.source.kind for item in selection.chosen}, request)
        available = align_with_source(
            _available_sources(request, self.catalog), _ANCHOR_SOURCES.get(mode, ""), _ALIGNED_KINDS
        )
        by_name = {item.source.name: item for item in available.chosen}
        detailed = self.load_details(available.chosen)
        backup = BackupContents(
            detailed,
            {name: item.point.id for name, item in by_name.items()},
            self.load_topology(detailed),
            self._uncovered_volumes(by_name),
            provider_volumes=cache(lambda: factory.list_hetzner_volumes(self.config, target)),
        )
        resolved = resolve_spec.resolve_rebuild(
            target, self.config, backup, request, frozenset(item.source.name for item in selection.chosen)
        )
        needed = [by_name[name] for name in resolved.sources]
        require_configured_vaults(needed, self.config.vaults)
        warnings = (*selection.warnings, *resolved.warnings)
        try:
            restore_plan = RestorePlan(
                target,
                cluster_plan.build_cluster_steps(resolved.spec),
                database_plan.planned_sources(needed, self.now),
                warnings,
                resolved.spec.mode,
                request=request,
                skipped=resolved.skipped,
                notes=resolved.notes,
            )
        except ValueError as error:
            # An external database of the target may have the same name as a CloudNativePG database.
            raise PreflightFailed(
                f"targets.{target}: name conflict: {error}", "rename the target's database"
            ) from error
        return restore_plan, needed

    def _uncovered_volumes(self, by_name: Mapping[str, SelectedSource]) -> tuple[dict[str, Any], ...]:
        """Return the volumes without a backup, according to the recovery point that provides the objects."""
        objects = by_name.get("datastore") or by_name.get("manifests")
        if objects is None:
            return ()
        failed = (
            source.name.split("/", 2)[1:]
            for source in objects.point.sources
            if source.kind in {"volumes", "command"} and source.name not in by_name
        )
        placeholders = ({**_FAILED_VOLUME, "namespace": parts[0], "claim": parts[-1]} for parts in failed)
        return (*map(asdict, self._descriptor(objects).volumes), *placeholders)

    def resolve_sources(self, restore_plan: RestorePlan) -> list[SelectedSource]:
        """Return the sources of an existing plan, or raise ``NoSuchPoint`` if one is no longer available."""
        sources = []
        for planned in restore_plan.sources:
            point = self.catalog.find(planned.point)
            source = next((entry for entry in point.stored_sources if entry.name == planned.source), None)
            if source is None:
                raise NoSuchPoint(f"{planned.source} is no longer in {point.id}", "start again without --resume")
            sources.append(SelectedSource(source, point))
        require_configured_vaults(sources, self.config.vaults)
        return sources


def _is_server_of(roles: SourceEntry, names: Collection[str]) -> bool:
    """Return whether one of the named databases was on the server that these roles come from.

    If the descriptor lists no databases, a CloudNativePG cluster is matched by name and any other server matches.
    """
    if hosted := roles.details.get("databases"):
        return any(name in hosted for name in names)
    is_cluster = roles.name.count("/") > 1
    return not is_cluster or any(selection.belongs_to(name, roles.name) for name in names)

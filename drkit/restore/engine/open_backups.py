"""The backups as a restore sees them: the catalog, the choice of a point for each source, and its archives.

The *catalog* lists the recovery points of all vaults, newest first, with a summary of each. The full *descriptor* of a
point is read when it is needed. A *recovered* point is in no real vault: the restore builds it on this machine from the
archived WAL. Its files appear as the vault ``RECOVERED``, so that steps read them like any other backup.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from itertools import pairwise

from drkit.cluster.topology import ClusterTopology
from drkit.common.errors import NoSuchPoint
from drkit.common.progress import Reporter
from drkit.config.model import Config
from drkit.restore.engine.avoidable_losses import require_past_time
from drkit.sources.interfaces.restorer import Restorer
from drkit.sources.kinds import KINDS, expected_sources_if_any, kind_of
from drkit.steps.base import RestoreContext, RestorePlan, Step
from drkit.steps.consent import Consent
from drkit.steps.executor import PlanExecutor
from drkit.steps.recovered_points import RECOVERED, RECOVERED_FILES, read_recovered_point
from drkit.steps.request import LATEST, RestoreRequest
from drkit.steps.restore_journal import RestoreEntry, RestoreHistory
from drkit.steps.results import DirectoriesEntry, RecoveredPoints, SavedEntry, StepMessage
from drkit.vault.base import ConfiguredVaults, Vault
from drkit.vault.copies.copied_vault import report_to
from drkit.vault.linked_archives import LinkedArchives
from drkit.vault.points.catalog import Catalog, open_descriptor
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.missing_archives import missing_point_warnings, require_point
from drkit.vault.points.model import Point, SourceArchives
from drkit.vault.points.selection import (
    BackupSet,
    SelectedSource,
    require_configured_vaults,
    select_newest,
    select_point,
)
from drkit.vault.points.signing import Verifier
from drkit.vault.site import ListedBackups, Site


@dataclass(kw_only=True)
class Backups:
    """The opened vaults and their catalog. Each descriptor and topology is read only once."""

    config: Config
    vaults: Mapping[str, Vault]
    verifier: Verifier
    catalog: Catalog
    reporter: Reporter
    site: Site | None = None
    """Where a stake saves live data."""
    started: float = field(default_factory=time.monotonic)
    """When the command started, on the monotonic clock. The measured RTO counts from here."""
    warnings: list[str] = field(default_factory=list)
    """What went wrong while reading, such as a descriptor that had to come from another vault."""
    descriptors: dict[str, Descriptor] = field(default_factory=dict)
    topologies: dict[tuple[str, str], ClusterTopology] = field(default_factory=dict)
    linked: LinkedArchives = field(default_factory=LinkedArchives)

    def select(self, request: RestoreRequest, only: Sequence[str], *, with_removed: bool = False) -> BackupSet:
        """Choose a point for each source, with a warning for each catalog problem that may hide newer backups.

        An incomplete point is only a warning here. ``SourceSelector`` makes the user accept it.

        Args:
            only: the kinds, names or prefixes of the sources; empty for all.
            with_removed: include the sources that were removed from the cluster or the configuration.

        Raises:
            NoSuchPoint: no source matches.
        """
        catalog = self.catalog
        if request.point != LATEST:
            return select_point(catalog.find(request.point), only=only, allow_data_loss=True)
        if not catalog.points:
            catalog.find(LATEST)  # raises the error that explains the empty catalog

        expected = None if with_removed else expected_sources_if_any(self.config)
        taken = [self._take(source, point) for source, point in request.take]
        selection = select_newest(catalog.points, at=request.at, only=only, expected=expected, taken=taken)

        warnings = []
        for problem in catalog.problems:
            first_line, _, _ = problem.message.partition("\n")
            warnings.append(f"there may be newer backups: {first_line}")
        warnings += missing_point_warnings(catalog.missing, selection.chosen, request.at, only)

        return replace(selection, warnings=(*warnings, *selection.warnings))

    def _take(self, source: str, point_id: str) -> SelectedSource:
        point = self.catalog.find(point_id)
        for entry in point.usable_sources:
            if entry.name == source:
                return SelectedSource(entry, point)

        raise NoSuchPoint(
            f"--take: {point.id} has no backup of {source}", f"list its parts: drkit backups show {point.id}"
        )

    def in_configured_vaults(self) -> Backups:
        """Return the backups without the archives in vaults that are no longer configured."""
        return replace(self, catalog=self.catalog.restrict_to_vaults(self.vaults))

    def add_recovered(self, points: Iterable[str]) -> None:
        """Make the results of recovery steps the newest points of the catalog."""
        known = {point.id for point in self.catalog.points}
        recovered = (read_recovered_point(point) for point in points if point not in known)
        self.catalog = replace(self.catalog, points=(*recovered, *self.catalog.points))

    def descriptor(self, point: Point) -> Descriptor:
        if point.id not in self.descriptors:
            self.descriptors[point.id] = point.recovered or open_descriptor(
                point, self.vaults, self.verifier, self.warnings.append
            )
        return self.descriptors[point.id]

    def archives(self, chosen: Iterable[SelectedSource]) -> SourceArchives:
        """Return the archives that a restore may read, with the details that only the full descriptors have."""
        return SourceArchives(entry for choice in chosen for entry in choice.point.usable(self.all_entries(choice)))

    def all_entries(self, choice: SelectedSource) -> list[SourceEntry]:
        """Return the source's entry for each vault, whether its archive is available or not."""
        entries = [entry for entry in self.descriptor(choice.point).sources if entry.name == choice.source.name]
        if choice.source.ok:
            return entries

        # Older points may have what is missing from a partial backup.
        return [kind_of(entry).restorer.complete(entry, choice, self) if entry.stored else entry for entry in entries]

    def topology(self, sources: SourceArchives) -> ClusterTopology:
        """Return what the sources record about the old cluster's machines."""

        def read(name: str) -> ClusterTopology:
            return kind_of(sources[name]).restorer.read_topology(self.vaults, sources[name])

        topology: ClusterTopology = {}
        for name in sources:
            key = name, sources[name].archive
            if key not in self.topologies:
                self.topologies[key] = sources.with_fallback(partial(read, name), self.warnings.append)
            topology |= self.topologies[key]
        return topology

    def planned(self, plan: RestorePlan) -> list[SelectedSource]:
        """Return the sources of a plan, or raise ``NoSuchPoint`` if one is no longer available."""
        sources = []
        for planned in plan.sources:
            point = self.catalog.find(planned.point)
            source = next((entry for entry in point.stored_sources if entry.name == planned.source), None)
            if source is None:
                raise NoSuchPoint(
                    f"{planned.source} is no longer in {point.id}", "start again without --resume", explains_resume=True
                )
            sources.append(SelectedSource(source, point))

        require_configured_vaults(sources, self.vaults)
        return sources

    def context(self, plan: RestorePlan, stack: ExitStack, *, restore_id: str = "") -> RestoreContext:
        """Return what the steps of a plan need in order to run. This reads descriptors and topology from the vaults.

        Args:
            stack: closes the connections and temporary files that the steps open.
            restore_id: empty for a run without a journal, and the placeholder ``plan`` if the steps are only checked.
        """
        sources = self.archives(self.planned(plan))
        return RestoreContext(
            plan=plan,
            config=self.config,
            vaults=self.vaults,
            catalog=self.catalog,
            sources=sources,
            topology=self.topology(sources),
            reporter=self.reporter,
            stack=stack,
            site=self.site,
            consent=Consent(is_open=plan.request.allow_data_loss),
            restore_id=restore_id,
        )

    def continued(self, history: RestoreHistory, plan: RestorePlan, stack: ExitStack) -> RestoreContext:
        """Return the context for a plan that goes on where the attempts in a journal have ended."""
        context = self.context(plan, stack, restore_id=history.restore_id)

        context.started = frozenset(history.steps)
        context.stopped = history.stopped
        context.results = history.results
        context.consent = history.consent(plan.request)
        context.reverts = {step.id for step in history.reverts}
        context.saves = history.entries_of(SavedEntry)
        context.directories = [item for entry in history.entries_of(DirectoriesEntry) for item in entry.directories]
        return context

    def reverting(self, history: RestoreHistory, stack: ExitStack, first: Sequence[Step] = ()) -> RestoreContext:
        """Return the context whose plan runs ``first``, and then takes back each change in a journal."""
        reverts = [*first, *history.reverts]
        in_turn = [step.replace(needs=(previous.id,)) for previous, step in pairwise(reverts)]

        context = self.continued(history, history.plan, stack)
        context.plan = history.plan.replace(steps=(*reverts[:1], *in_turn), background=())
        return context

    def recover(self, context: RestoreContext, record: Callable[[RestoreEntry], None] = lambda _: None) -> None:
        """Run the recovery steps of a plan, and add their points and their warnings."""

        def collect_warnings(entry: RestoreEntry) -> None:
            record(entry)
            if isinstance(entry, StepMessage) and entry.message_type == "warning":
                self.warnings.append(str(entry.value))

        PlanExecutor(context, collect_warnings).run(context.plan.recovery_steps)

        results = context.results_of(RecoveredPoints)
        self.add_recovered(point for result in results for point in result.recovered_points)


def open_backups(site: Site, request: RestoreRequest, reporter: Reporter) -> Backups:
    """Read the catalog, and check that it has the points that the user expects."""
    listed = site.list_backups(request.from_vault)
    catalog = listed.catalog

    require_past_time(request.at, catalog, datetime.now(UTC))
    for expected in request.expect_points:
        require_point(catalog, expected)

    # A new machine has no record of the vaults, so only the user can notice that their newest points are missing.
    can_detect_rollback = request.expect_points or listed.has_records
    newest = next((point for point in catalog.points if not point.summary.before_undo), None)
    if newest and request.point == LATEST and not can_detect_rollback:
        reporter.note(
            f"the newest backup in the vaults is {newest.id};"
            " if you know of a later one, press Ctrl-C, and pass its id as --expect-point"
        )

    return backups_of(site, listed, reporter)


def backups_of(site: Site, listed: ListedBackups, reporter: Reporter) -> Backups:
    """Return the backups in a result of ``Site.list_backups``, without the checks of ``open_backups``."""
    report_to(listed.vaults, reporter)
    vaults = ConfiguredVaults({**listed.vaults, RECOVERED: RECOVERED_FILES})
    return Backups(
        config=site.config,
        vaults=vaults,
        verifier=site.verifier,
        catalog=listed.catalog,
        reporter=reporter,
        site=site,
        started=site.started,
    )


def import_restorers() -> list[Restorer]:
    """Import now what a restore without a cluster would import on first use.

    The command calls this while it waits for the vaults, and ignores the result. Reading ``restorer`` does the import.
    """
    import psycopg  # noqa: F401, PLC0415 - slow to import

    return [kind.restorer for kind in KINDS.values() if not kind.needs_cluster]


def other_vault_warnings(config: Config, request: RestoreRequest, selected: Iterable[SelectedSource]) -> list[str]:
    """Return a warning if ``--from-vault`` does not cover all selected sources."""
    others = sorted({choice.source.name for choice in selected if choice.source.vault != request.from_vault})
    if not (request.from_vault in config.vaults and others):
        return []
    return [f"not backed up to vault {request.from_vault}, so read from other vaults: {', '.join(others)}"]

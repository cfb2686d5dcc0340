"""Which backup of each source a plan may read.

Selecting does not stop at a *gap*: a part of the request that the backups cannot serve, because a point is incomplete
or a vault is no longer configured. It notes the gap and goes on with the rest, so that the user learns of all losses
at once.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from drkit.common.errors import ConfigurationError, PreflightFailed, UsageError
from drkit.common.findings import Finding
from drkit.restore.engine.mode import choose_mode, rebuilding_kinds
from drkit.restore.engine.one_moment import align_applications, with_aligned
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.resolve_request import source_selectors
from drkit.sources.kinds import KINDS, kind_of
from drkit.steps.plan_findings import gap_finding
from drkit.steps.policies import Operation
from drkit.steps.request import LATEST, RestoreMode, RestoreRequest
from drkit.vault.points.selection import (
    BackupSet,
    SelectedSource,
    align_with_source,
    require_configured_vaults,
    select_point,
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Selection:
    """The backups for one plan."""

    mode: RestoreMode = RestoreMode.DATABASES
    requested: Sequence[SelectedSource]
    available: Sequence[SelectedSource]
    """The requested sources and those that their steps may need. Of two with the same name, the later one counts."""
    omitted: Sequence[SelectedSource] = ()
    """The last backups of the sources that are left out because they were removed."""
    warnings: tuple[str, ...]
    passed_over: Sequence[Finding] = ()
    """The newer backups that are not used, so that each application comes from one moment."""


class SourceSelector:
    """Selects for one request.

    Attributes:
        gaps: the gaps so far. They are also known if selecting fails, and then usually explain why.
        backups: the backups to plan with. They lose the archives of unconfigured vaults if those are in the way.
    """

    def __init__(self, backups: Backups, request: RestoreRequest) -> None:
        self.backups = backups
        self.gaps: list[Finding] = []
        self._request = request

    def select(self) -> Selection:
        """Return the best backups in any vault, or raise ``NoSuchPoint`` if the request matches none."""
        self._check_named_point(source_selectors(self._request))
        return self._select_from_catalog()

    def select_in_configured_vaults(self) -> Selection:
        """Select again, after ``note_unconfigured_vaults`` has noted a gap."""
        _log.info("selecting from the configured vaults only: the preferred archives are in another one")
        self.backups = self.backups.in_configured_vaults()
        return self._select_from_catalog()

    def note_unconfigured_vaults(self, choices: Iterable[SelectedSource]) -> bool:
        """Note a gap if one of these backups is in a vault that is not configured, and return whether one is."""
        try:
            require_configured_vaults(sorted(choices, key=lambda choice: choice.source.name), self.backups.vaults)
        except ConfigurationError as error:
            self.gaps.append(gap_finding(error))
            return True
        return False

    def _check_named_point(self, selectors: Sequence[str]) -> None:
        """Note a gap if ``--point`` has no complete backup of a selected source."""
        if self._request.point == LATEST:
            return

        point = self.backups.catalog.find(self._request.point)
        applications = () if point.complete else self.backups.descriptor(point).applications
        try:
            select_point(point, only=selectors, allow_data_loss=False, applications=applications)
        except PreflightFailed as error:
            self.gaps.append(gap_finding(error))

    def _select_from_catalog(self) -> Selection:
        request = self._request
        matches = self.backups.select(request, source_selectors(request), with_removed=bool(request.table))
        if request.operation in {Operation.EXTRACT, Operation.TABLE}:  # these read nothing but what they name
            return Selection(requested=matches.chosen, available=matches.chosen, warnings=matches.warnings)

        aligned, passed_over = align_applications(self.backups, request, matches)
        matches = with_aligned(matches, aligned)

        kinds = {choice.source.kind for choice in matches.chosen if not self._would_break_isolation(choice)}
        mode = choose_mode(self.backups.config, request, kinds)
        return Selection(
            mode=mode,
            requested=_restorable_in(mode, matches.chosen),
            available=self._with_dependencies(matches.chosen, mode, aligned),
            omitted=_restorable_in(mode, matches.omitted),
            warnings=matches.warnings,
            passed_over=passed_over,
        )

    def _would_break_isolation(self, choice: SelectedSource) -> bool:
        """Return whether a rehearsal must not be rebuilt from a source. Raise ``UsageError`` if ``--mode`` asks."""
        if not self._request.policies.isolates_workloads or choice.source.kind not in rebuilding_kinds().values():
            return False

        restorer = kind_of(choice.source).restorer
        entries = [entry for entry in self.backups.descriptor(choice.point).sources if entry.name == choice.source.name]
        if all(map(restorer.can_be_isolated, entries)):
            return False

        reason = f"the {choice.source.name} is outside the nodes, where a rehearsal must not reach"
        if self._request.mode is restorer.rebuilds:
            raise UsageError(f"--mode {restorer.rebuilds}: {reason}", "omit --mode")

        _log.info("not using mode %s: %s", restorer.rebuilds, reason)
        return True

    def _with_dependencies(
        self, matches: Sequence[SelectedSource], mode: RestoreMode, aligned: Mapping[str, SelectedSource]
    ) -> Sequence[SelectedSource]:
        """Return ``Selection.available``.

        Steps in a cluster may read any source. In a rebuild, the sources that describe the cluster must agree, so
        they follow the point from which it is rebuilt. Without a cluster, only the kinds in ``needs_kinds`` are added.
        """
        requested = _restorable_in(mode, matches)
        needed_kinds = {name for choice in requested for name in kind_of(choice.source).restorer.needs_kinds}
        everything = with_aligned(self._select_everything(needed_kinds), aligned)

        if mode.is_rebuild:
            cluster_kinds = [name for name, kind in KINDS.items() if kind.restorer.describes_cluster]
            return align_with_source(everything, rebuilding_kinds()[mode], cluster_kinds).chosen
        if mode is RestoreMode.PARTIAL:
            return everything.chosen

        # A database needs the source with PostgreSQL's roles, and takes it from its own point. If the databases come
        # from several points and one of these has the newest backup of the roles, that is added last, and so counts.
        candidates: list[SelectedSource] = []
        for choice in requested:
            candidates += [SelectedSource(entry, choice.point) for entry in choice.point.complete_sources]

        point_ids = {choice.point.id for choice in matches}
        candidates += [choice for choice in everything.chosen if choice.point.id in point_ids]

        dependencies = [choice for choice in candidates if choice.source.kind in needed_kinds]
        return [*dependencies, *requested]

    def _select_everything(self, needed_kinds: set[str]) -> BackupSet:
        """Return a backup of every source, requested or not."""
        if self._request.point != LATEST:
            point = self.backups.catalog.find(self._request.point)

            # The point may have the roles of several PostgreSQL servers. The catalog does not show which of them a
            # requested database needs, so all must be complete.
            needed = [source.name for source in point.sources if source.kind in needed_kinds]
            if needed:
                self._check_named_point(needed)

            # A partial source is used only by a plan whose gaps the user has to accept.
            if not self.gaps:
                return BackupSet(tuple(SelectedSource(source, point) for source in point.complete_sources))

        return self.backups.select(self._request, (), with_removed=True)


def _restorable_in(mode: RestoreMode, choices: Sequence[SelectedSource]) -> Sequence[SelectedSource]:
    if mode is RestoreMode.DATABASES:
        return [choice for choice in choices if not kind_of(choice.source).needs_cluster]
    return choices

"""The figures of a drill that a test asserts on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from drkit.api.errors import NotMeasured
from drkit.api.results import Document, Result
from drkit.availability.drill.resolved_scenario import CONTROL
from drkit.availability.drill.verdict import ProbeSeries, Verdict


@dataclass(frozen=True, kw_only=True)
class DrillResult(Result):
    """One scenario. If it has run for several PostgreSQL clusters, the figures cover all these runs."""

    outcome: str
    """drkit's own verdict: ``passed``, ``exceeded`` (a requirement of the scenario was missed) or ``lost``."""
    reasons: tuple[str, ...]
    """Why the outcome is not ``passed``."""
    skipped: tuple[str, ...]
    """The PostgreSQL clusters that were not drilled, each with its reason."""
    reports: tuple[Path, ...]
    """The HTML page of each run, with its timeline."""

    @classmethod
    def from_document(cls, document: Document) -> DrillResult:
        """Read the output of ``drkit drill run --json``."""
        verdicts = _read_verdicts(document)

        return cls(
            outcome=document["outcome"],
            reasons=tuple(reason for verdict in verdicts for reason in verdict.reasons),
            skipped=tuple(f"{entry['scenario']}: {entry['reason']}" for entry in document["not_run"]),
            reports=tuple(verdict.files.page for verdict in verdicts if verdict.files),
            document=document,
        )

    @property
    def downtime(self) -> timedelta:
        """The sum of the outages of the probe that was down longest, among the same probes as ``longest_outage``."""
        return max(_unless_ongoing(series, series.total) for series in self._limited_series())

    @property
    def longest_outage(self) -> timedelta:
        """The longest of ``outages``, among the probes for which the scenario has a limit, if it has any."""
        return max(map(_longest_outage, self._limited_series()))

    @property
    def outages(self) -> Mapping[str, timedelta]:
        """The longest outage of each probe, by its name. One that never ended is ``timedelta.max``.

        Raises:
            NotMeasured: the drill has lost writes, and was invalid besides.
        """
        shortest_first = sorted(self._measured_series(), key=_longest_outage)

        # A probe may have several series, of which the last one stays.
        return {series.probe: _longest_outage(series) for series in shortest_first}

    @property
    def lost_writes(self) -> int:
        """How many writes PostgreSQL had acknowledged, and did not have afterwards.

        Raises:
            NotMeasured: the drill has written nothing, or could not look for its writes.
        """
        ledgers = [ledger for verdict in _read_verdicts(self.document) for ledger in verdict.ledgers]
        if lost := sum(len(ledger.lost) for ledger in ledgers):
            return lost

        if not any(ledger.acknowledged for ledger in ledgers):
            raise NotMeasured("the drill has written nothing: that needs a probe sql-write and a CloudNativePG cluster")
        if unchecked := [instance for ledger in ledgers for instance in ledger.unchecked]:
            raise NotMeasured(f"the drill could not look for its writes on {', '.join(unchecked)}")

        return 0

    def _limited_series(self) -> list[ProbeSeries]:
        all_series = self._measured_series()
        return [series for series in all_series if series.window is not None or series.goal is not None] or all_series

    def _measured_series(self) -> list[ProbeSeries]:
        verdicts = _read_verdicts(self.document)
        if not all(verdict.is_valid for verdict in verdicts):
            raise NotMeasured(f"the drill's times cannot be trusted: {'; '.join(self.reasons)}")

        # The control probe measures only drkit's own machine.
        return [series for verdict in verdicts for series in verdict.series if series.kind != CONTROL]


def _read_verdicts(document: Document) -> list[Verdict]:
    return [Verdict.model_validate(verdict) for verdict in document["verdicts"]]


def _longest_outage(series: ProbeSeries) -> timedelta:
    return _unless_ongoing(series, series.longest)


def _unless_ongoing(series: ProbeSeries, seconds: float) -> timedelta:
    never_ended = any(outage.first_success is None for outage in series.outages)
    return timedelta.max if never_ended else timedelta(seconds=seconds)

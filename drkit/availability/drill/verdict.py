"""The verdict of a drill and the findings behind it, as computed by the judge and shown in reports.

The *judge* (``drkit.availability.drill.judge``) reads the *record*, the file with all observations of a drill. A
*probe* sends requests at a fixed rate, and each is *due* at its scheduled time. It opens a new connection for each, and
may send a second *series* over one long-lived connection, its *session*. Its *downtime* is the sum of its outages,
and its *window* the most downtime that it may have.

Durations are in seconds. Points in time are seconds since the start of the record.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pydantic import Field, computed_field

from drkit.availability.drill.record import PatchSurvival
from drkit.availability.drill.resolved_scenario import REDUNDANT, drill_name
from drkit.availability.failover_profiles import PROFILES
from drkit.common.findings import Finding, Severity
from drkit.common.values import PreciseTimestamp, Value

# The outcomes of a drill.
PASSED = "passed"
EXCEEDED = "exceeded"
"""The cluster missed a requirement, such as the window of a probe."""
LOST = "lost"
"""Acknowledged writes are missing."""
INVALID = "invalid"
"""The run is inconclusive: its measurements cannot be trusted."""

OUTCOMES = (PASSED, EXCEEDED, INVALID, LOST)
"""From best to worst. Lost writes rank last, because the loss is real even in an invalid run."""
EXIT_CODES = {PASSED: 0, EXCEEDED: 20, LOST: 21, INVALID: 22}

# The parts into which the judge divides an outage, each named after what the users were waiting for.
DETECTION = "detection"
ENDPOINTS = "endpoint removal"
BALANCER = "load balancer check"
PROMOTION = "promotion"
RESCHEDULING = "rescheduling"
"""Lasts until a lost pod is ready on another node."""
RECONNECTION = "reconnection"
OTHER = "not explained"
REPLICATION = "synchronous replication"
LEASE = "wait for the primary's Lease"
RETURN = "return of the node"
NO_API = "wait for the control plane"
SERVICE = "wait for the primary's Service"
"""Lasts from a promotion until the operator has put the new primary behind the Service ``-rw``."""
PARTS = (
    DETECTION,
    ENDPOINTS,
    BALANCER,
    PROMOTION,
    RESCHEDULING,
    RECONNECTION,
    OTHER,
    REPLICATION,
    LEASE,
    RETURN,
    NO_API,
    SERVICE,
)

_FASTEST = PROFILES[-1]
_HARDEN = f"drkit drill harden --failover {_FASTEST.goal}s"

# The setting that determines how long each part takes, with the value that shortens it most.
_ADVICE = {
    DETECTION: f"set node-monitor-grace-period={_FASTEST.nodes.grace}s: {_HARDEN}",
    ENDPOINTS: f"set readinessProbe to periodSeconds: 5, failureThreshold: 2: {_HARDEN}",
    BALANCER: f"set the health check to every {_FASTEST.balancer.interval} s,"
    f" with {_FASTEST.balancer.retries} retries: {_HARDEN}",
    PROMOTION: f"set the operator's --leader-lease-duration={_FASTEST.operator_lease.duration}: {_HARDEN}",
    RESCHEDULING: f"set replicas: 2, and tolerationSeconds: {_FASTEST.eviction}: {_HARDEN}",
    RECONNECTION: f"set the connect timeout of the client, or of its pooler, to {_FASTEST.connect_timeout} s",
    REPLICATION: "add an instance, or set spec.postgresql.synchronous.dataDurability: preferred",
    LEASE: f"set spec.primaryLease.leaseDurationSeconds: {_FASTEST.primary_lease.duration}: {_HARDEN}",
    RETURN: "give the application a readinessProbe that needs DNS and its database",
    NO_API: f"keep CoreDNS and applications off the only k3s server with an affinity: {_HARDEN}",
    SERVICE: f"set tolerationSeconds: 0 in spec.affinity.tolerations: {_HARDEN}",
}

_POD_ADVICE = _ADVICE | {DETECTION: f"set spec.failoverDelay: 0, and readinessProbe.periodSeconds: 5: {_HARDEN}"}
"""The same for faults on pods. No grace period has to pass if a pod fails on a healthy node."""
_MAX_CAUSES = 3


class OutagePart(Value):
    """One part of an outage. ``name`` is one of ``PARTS``, and ``evidence`` describes what was observed."""

    name: str
    started: float
    ended: float
    evidence: str = ""

    @property
    def seconds(self) -> float:
        return self.ended - self.started


class Outage(Value):
    """A period in which a probe failed.

    Attributes:
        first_failure: when the first failed request was due.
        last_failure: when the last failed request was due.
        first_success: when the first of the successes that ended the outage was due, or when its response arrived if
            that took more than one interval. None if the outage never ended.
        seconds: from the first failure to that success, or else to the last request.
        error: the uncertainty of ``seconds``: the probe interval plus any send delay at the edges.
        failed: how many of the ``sent`` requests failed, timed out or have an unknown outcome.
        flapped: how many requests succeeded during the outage.
        top_errors: the most frequent errors and their counts.
        unobserved: the seconds at the end in which nothing was sent, because the session was blocked by a request that
            later failed. The target may have recovered during them.
    """

    first_failure: float
    last_failure: float
    first_success: float | None
    seconds: float
    error: float
    failed: int
    sent: int
    flapped: int = 0
    parts: tuple[OutagePart, ...] = ()
    top_errors: str = ""
    unobserved: float = 0.0

    @property
    def observed_seconds(self) -> float:
        """The duration without the unobserved end."""
        return round(self.seconds - self.unobserved, 6)


def _add_up(outages: Sequence[Outage]) -> Outage | None:
    """Return one outage that stands for several, which are in their order; None for none."""
    if not outages:
        return None

    return Outage(
        first_failure=outages[0].first_failure,
        last_failure=outages[-1].last_failure,
        first_success=outages[-1].first_success,
        seconds=round(sum(outage.seconds for outage in outages), 6),
        error=round(sum(outage.error for outage in outages), 6),
        unobserved=round(sum(outage.unobserved for outage in outages), 6),
        failed=sum(outage.failed for outage in outages),
        sent=sum(outage.sent for outage in outages),
    )


class ProbeSeries(Value):
    """The results of one probe, either over new connections or over its long-lived session.

    Attributes:
        every: the interval between requests.
        window: the allowed downtime; None if the probe is not judged.
        unknown: the number of writes that may or may not have been committed.
        longest: the duration of the longest outage, or 0.
        beyond: the observed downtime minus ``window``; None if not judged. At least ``every`` if an outage never ended.
        lateness_p99: the 99th percentile of the send delay.
        latency_p50: the median time from due to success. A skipped request completes with the next one.
        skipped: the requests skipped because the session was busy; not included in ``sent``.
        goal: the window in the scenario file, whether or not it was used.
        redundancy: whether the probe depends on a workload with only one pod; see ``RequestPath.redundancy``.
    """

    probe: str
    kind: str
    where: str
    session: bool
    every: float
    window: float | None
    sent: int
    failed: int
    unknown: int
    outages: tuple[Outage, ...]
    longest: float
    beyond: float | None
    lateness_p99: float
    latency_p50: float
    latency_p99: float
    skipped: int = 0
    goal: float | None = None
    redundancy: str = REDUNDANT

    @computed_field  # type: ignore[prop-decorator]
    @property
    def total(self) -> float:
        """The downtime in seconds."""
        return round(sum(outage.seconds for outage in self.outages), 6)

    @property
    def downtime(self) -> Outage | None:
        """All outages as one, with the sums of their durations and errors. None if there was no outage."""
        return _add_up(self.outages)

    @property
    def needs_baseline(self) -> bool:
        """Whether the scenario has a goal for the probe, but the run had no window to judge it by."""
        return self.window is None and self.goal is not None


class FaultTimes(Value):
    """When a fault was sent, acknowledged, observed and reverted; None for a step that is not in the record."""

    fault: str
    target: str
    sent: float | None
    acknowledged: float | None
    observed: float | None
    reverted: float | None
    message: str = ""


class Milestone(Value):
    """A notable event, such as a promotion or a rescheduled pod."""

    kind: str
    subject: str
    at: float
    after: float
    """Seconds since the preceding fault was sent."""


class WriteSummary(Value):
    """The writes of one probe, compared with the rows found afterwards.

    Attributes:
        lost: acknowledged rows that are missing everywhere, or on an instance that must have them.
        missing: the number of missing acknowledged rows per instance.
        duplicated: rows that exist more than once.
        unexpected: the number of rows that the probe never tried to write.
        unknown_committed: how many writes with an unknown outcome were committed.
        two_primaries: evidence that two PostgreSQL servers were primary at the same time, if any.
        servers_known: whether any write names the PostgreSQL server that acknowledged it.
        unchecked: instances that could not be queried, and ``primary`` if no queried instance has that role.
    """

    probe: str
    acknowledged: int
    failed: int
    unknown: int
    lost: tuple[int, ...] = ()
    missing: tuple[tuple[str, int], ...] = ()
    duplicated: tuple[int, ...] = ()
    unexpected: int = 0
    unknown_committed: int = 0
    two_primaries: str = ""
    unchecked: tuple[str, ...] = ()
    servers_known: bool = True


class DrillFiles(Value):
    """The paths of a drill's record and reports."""

    record: Path
    verdict: Path
    page: Path


class Verdict(Value):
    """The result of a drill.

    Attributes:
        outcome: the worst of ``OUTCOMES`` that applies.
        reasons: why the outcome is not ``PASSED``.
        outage_reasons: those of the reasons that report an outage beyond its window.
        failover_reasons: those of the reasons that report a failover which the scenario forbids.
        notes: remarks that do not affect the outcome.
        milestones: the promotions and reschedulings after the faults.
        series: in the drill's order, new connections before the session, the control probe last.
        ledgers: the checked writes, by probe.
        ended: when the record ends.
        expect: the drill's expected events.
        patches: None unless the drill requires ``patches kept``.
        caveats: the limits of the result that the provider reports.
        inconclusive: whether the run is invalid, even if lost writes determine the outcome.
        harmed: whether there were two primaries, or the cluster was not left as it was found.
        database: the PostgreSQL cluster that was chosen for a scenario that names none.
    """

    run: str
    scenario: str
    title: str
    cluster: str
    started: PreciseTimestamp
    outcome: str = Field(pattern=f"^({'|'.join(OUTCOMES)})$")
    reasons: tuple[str, ...]
    outage_reasons: tuple[str, ...] = ()
    failover_reasons: tuple[str, ...] = ()
    notes: tuple[str, ...]
    faults: tuple[FaultTimes, ...]
    milestones: tuple[Milestone, ...]
    series: tuple[ProbeSeries, ...]
    ledgers: tuple[WriteSummary, ...]
    ended: float
    expect: tuple[str, ...] = ()
    invariants: tuple[str, ...] = ()
    patches: PatchSurvival | None = None
    caveats: tuple[str, ...] = ()
    inconclusive: bool = False
    harmed: bool = False
    database: str = ""
    files: DrillFiles | None = Field(default=None, exclude_if=lambda files: files is None)
    """Where the reports were just written. The stored verdict leaves it out, so it depends on the record alone."""

    @property
    def is_valid(self) -> bool:
        """Whether the measured outages can be trusted."""
        return self.outcome != INVALID and not self.inconclusive

    @property
    def name(self) -> str:
        """Such as ``worker-down (shop/main-db)``, or only the scenario if no PostgreSQL cluster was chosen."""
        return drill_name(self.scenario, self.database)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def cause(self) -> str:
        """The longest part of each outage of the worst series, and what shortens it; empty if no outage counts.

        An example is ``detection, 47.3 s; set node-monitor-grace-period=5s: …; then not explained, 16.4 s; …``.
        """
        series = _worst_series(self.series)
        if series is None:
            return ""

        targets_only_pods = all("/" in fault.target for fault in self.faults)  # a pod is namespace/name
        advice = _POD_ADVICE if targets_only_pods else _ADVICE

        longest = sorted(series.outages, key=lambda outage: -outage.seconds)[:_MAX_CAUSES]
        return "; then ".join(_explain(outage, advice) for outage in series.outages if outage in longest)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def exit_code(self) -> int:
        return EXIT_CODES[self.outcome]


def _explain(outage: Outage, advice: Mapping[str, str]) -> str:
    if not outage.parts:
        return OTHER

    longest = max(outage.parts, key=lambda part: part.seconds)
    return f"{longest.name}, {longest.seconds:.1f} s; {advice.get(longest.name, longest.evidence)}"


def _worst_series(all_series: Sequence[ProbeSeries]) -> ProbeSeries | None:
    """Return the series that exceeds its window most, or else the one with the most downtime; None without outages.

    Series without a window or a goal count only if there are no others.
    """
    with_limit = [series for series in all_series if series.window is not None or series.goal is not None]
    with_outages = [series for series in with_limit or all_series if series.outages]

    return max(with_outages, key=lambda series: (_excess_seconds(series), series.total), default=None)


def _excess_seconds(series: ProbeSeries) -> float:
    return max(series.beyond or 0.0, 0.0)


def invalid(text: str) -> Finding:
    """Return a finding that makes the run inconclusive."""
    return Finding(code=INVALID, message=text)


def exceeded(text: str) -> Finding:
    """Return a finding that the cluster missed a requirement."""
    return Finding(code=EXCEEDED, message=text)


def lost(text: str) -> Finding:
    """Return a finding that acknowledged writes are missing."""
    return Finding(severity=Severity.CRITICAL, code=LOST, message=text)


def note(text: str) -> Finding:
    """Return a finding that does not affect the outcome."""
    return Finding(severity=Severity.NOTE, code=PASSED, message=text)


class CombinedFindings(NamedTuple):
    """The worst outcome, the messages of all failures (worst first), and the other messages."""

    outcome: str
    reasons: tuple[str, ...]
    notes: tuple[str, ...]


def combine_findings(findings: Iterable[Finding]) -> CombinedFindings:
    """Sum up findings whose codes are ``OUTCOMES``. A drill without findings has passed."""
    worst_first = sorted(findings, key=lambda finding: OUTCOMES.index(finding.code), reverse=True)

    return CombinedFindings(
        outcome=worst_first[0].code if worst_first else PASSED,
        reasons=tuple(finding.message for finding in worst_first if finding.is_failure),
        notes=tuple(finding.message for finding in worst_first if not finding.is_failure),
    )


def format_seconds(seconds: float) -> str:
    """Format a duration to the millisecond: ``14.2 s``, ``0.05 s``."""
    return f"{round(seconds, 3):.10g} s"


def format_count(number: int, noun: str) -> str:
    """Format a count with its noun: ``1 request``, ``3 requests``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"

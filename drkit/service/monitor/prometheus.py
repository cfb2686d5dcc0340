"""Prometheus metrics of a status assessment, exported as text, to a file, to a Pushgateway or over HTTP.

Names follow the Prometheus conventions. All metrics are gauges. Timestamps are exported instead of ages, because an age
in a text file would not advance (https://prometheus.io/docs/practices/instrumentation/#timestamps-not-time-since).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.error import URLError
from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, Metric, exposition, push_to_gateway, start_http_server
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from drkit import __version__
from drkit.backup.recoverability import SourceStatus
from drkit.common import state
from drkit.common.clock import format_timestamp_ms, parse_timestamp
from drkit.common.config.job_sections import MetricsScope, validate_gateway_url
from drkit.common.errors import DeliveryFailed, UsageError
from drkit.common.text_format import printable
from drkit.drill.verdict import EXIT_CODES, Verdict
from drkit.service.monitor.status_assessment import (
    AT_RISK,
    VERDICTS,
    WOULD_BE_LOST,
    StatusAssessment,
    verification_age_limit,
)
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import FAILED, OK, PARTIAL, RESTORED

if TYPE_CHECKING:
    from drkit.service.monitor.status_facts import JobFacts, RestoreFacts


_JOB_LABELS = ("job_name", "kind")
"""The label ``job`` is reserved: Prometheus and the Pushgateway set it."""
_SOURCE_LABELS = ("source", "kind", "vault")
_PROBE_LABELS = ("scenario", "probe")

CARDINALITY_LIMITS = {"sources": 1000, "restores": 50, "drills": 100, "jobs": 100}
"""Label values come from the cluster, so their number is limited to protect Prometheus."""
_MAX_PROBES = 50
_MAX_LABEL_LENGTH = 200
_ANY_LEVEL = "any"


_PUSH_TIMEOUT_SECONDS = 30.0
JOB = "drkit"

PART, VAULT = LABELS = ("part", "vault")
"""Grouping labels of scoped pushes."""
_JOB_METRIC_PREFIXES = (
    "drkit_build_info",
    "drkit_drill_",
    "drkit_job_",
    "drkit_point_verified_",
    "drkit_verification_",
)
_COLLECTED_METRIC = "drkit_collected_timestamp_seconds"


class MetricFamily(NamedTuple):
    """A metric definition. Every sample also has ``cluster`` as its first label."""

    name: str
    help: str
    labels: tuple[str, ...] = ()


FAMILIES: dict[str, MetricFamily] = {
    family.name: family
    for family in (
        MetricFamily("drkit_build_info", "Version of drkit; always 1.", ("version",)),
        MetricFamily("drkit_collected_timestamp_seconds", "Unix time at which these metrics were collected."),
        MetricFamily("drkit_status", "1 for the current status: safe, at risk, or would be lost.", ("verdict",)),
        MetricFamily("drkit_findings", "Number of status findings by severity.", ("severity",)),
        MetricFamily("drkit_points", "Number of recovery points in all vaults."),
        MetricFamily("drkit_points_incomplete", "Number of recovery points with a missing source."),
        MetricFamily("drkit_point_newest_timestamp_seconds", "Unix start time of the newest recovery point."),
        MetricFamily("drkit_point_newest_complete", "Whether the newest recovery point is complete (1 or 0)."),
        MetricFamily(
            "drkit_point_verified_timestamp_seconds",
            "Unix start time of the newest recovery point that was verified at this level.",
            ("level",),
        ),
        MetricFamily(
            "drkit_verification_timestamp_seconds",
            "Unix time of the last verification at this level (any or restored).",
            ("level",),
        ),
        MetricFamily(
            "drkit_verification_age_limit_seconds",
            "Maximum age of the last deep verification, based on its schedule.",
        ),
        MetricFamily("drkit_vault_up", "Whether the vault is reachable, even if locked (1 or 0).", ("vault",)),
        MetricFamily("drkit_vault_points", "Recovery points whose descriptor is in the vault.", ("vault",)),
        MetricFamily("drkit_vault_shrunk_sources", "Sources with a loss that the user has not accepted.", ("vault",)),
        MetricFamily("drkit_vault_unsealed_archives", "Archives of runs that never sealed a point.", ("vault",)),
        MetricFamily(
            "drkit_source_last_success_timestamp_seconds",
            "Unix start time of the newest recovery point with a complete backup of the source; 0 if none.",
            _SOURCE_LABELS,
        ),
        MetricFamily(
            "drkit_source_age_limit_seconds",
            "Maximum age of the newest complete backup, based on the vault's schedule.",
            _SOURCE_LABELS,
        ),
        MetricFamily("drkit_source_size_bytes", "Original size of the newest complete backup.", _SOURCE_LABELS),
        MetricFamily(
            "drkit_source_added_bytes", "Bytes that the newest backup added; estimated for small ones.", _SOURCE_LABELS
        ),
        MetricFamily("drkit_source_duration_seconds", "Duration of the newest complete backup.", _SOURCE_LABELS),
        MetricFamily(
            "drkit_source_copies", "Number of recovery points with a complete backup of the source.", _SOURCE_LABELS
        ),
        MetricFamily(
            "drkit_source_result",
            "1 for the result of the last backup attempt: ok, partial or failed.",
            (*_SOURCE_LABELS, "result"),
        ),
        MetricFamily(
            "drkit_source_verified_timestamp_seconds",
            "Unix time at which the source was last verified by a restore; 0 if never.",
            _SOURCE_LABELS,
        ),
        MetricFamily("drkit_wal_lag_seconds", "Age of the newest recoverable state at collection.", ("source",)),
        MetricFamily("drkit_wal_healthy", "Whether the archived WAL is current and intact (1 or 0).", ("source",)),
        MetricFamily("drkit_uncovered_volumes", "Number of volumes that are not backed up."),
        MetricFamily("drkit_restore_timestamp_seconds", "Unix start time of the last restore.", ("target",)),
        MetricFamily(
            "drkit_restore_success",
            "Whether the last restore finished and all fingerprints matched (1 or 0).",
            ("target",),
        ),
        MetricFamily(
            "drkit_restore_rto_seconds",
            "Measured RTO: duration of the last restore including verification, if it finished.",
            ("target",),
        ),
        MetricFamily(
            "drkit_restore_rpo_seconds",
            "Measured RPO: age of the oldest backup that the last restore used, at its start.",
            ("target",),
        ),
        MetricFamily("drkit_drill_timestamp_seconds", "Unix start time of the scenario's last drill.", ("scenario",)),
        MetricFamily(
            "drkit_drill_outcome",
            "1 for the verdict of the last drill: passed, exceeded, lost or invalid.",
            ("scenario", "outcome"),
        ),
        MetricFamily("drkit_drill_window_seconds", "How long the probe was allowed to fail.", _PROBE_LABELS),
        MetricFamily("drkit_drill_outage_seconds", "Longest outage of the probe.", _PROBE_LABELS),
        MetricFamily("drkit_drill_lost_writes", "Writes that were acknowledged and are missing.", ("scenario",)),
        MetricFamily("drkit_job_failing", "Whether the job's last run failed (1 or 0).", _JOB_LABELS),
        MetricFamily("drkit_job_last_exit_code", "Exit code of the job's last run.", _JOB_LABELS),
        MetricFamily("drkit_job_last_start_timestamp_seconds", "Unix start time of the job's last run.", _JOB_LABELS),
        MetricFamily("drkit_job_last_end_timestamp_seconds", "Unix end time of the job's last run.", _JOB_LABELS),
        MetricFamily(
            "drkit_job_last_success_timestamp_seconds",
            "Unix end time of the job's last successful run; 0 if none.",
            _JOB_LABELS,
        ),
        MetricFamily(
            "drkit_job_next_due_timestamp_seconds", "Unix time at which the job's next run is due.", _JOB_LABELS
        ),
        MetricFamily(
            "drkit_escrow_timestamp_seconds", "Unix time at which the escrow bundle was exported; 0 if never."
        ),
        MetricFamily("drkit_escrow_outdated", "Whether the escrow bundle is missing current keys (1 or 0)."),
        MetricFamily("drkit_omitted_items", "Number of items omitted because of the cardinality limit.", ("kind",)),
    )
}


class MetricSample(NamedTuple):
    """A metric value. Labels are in the order of the family's labels, without ``cluster``."""

    name: str
    value: float
    labels: tuple[str, ...] = ()


def build_samples(assessment: StatusAssessment) -> Iterator[MetricSample]:
    """Yield all samples for a status assessment."""
    facts = assessment.facts
    yield MetricSample("drkit_build_info", 1, (__version__,))
    yield MetricSample("drkit_collected_timestamp_seconds", facts.now.timestamp())
    yield from _enum_samples("drkit_status", VERDICTS, assessment.verdict)
    for severity in (AT_RISK, WOULD_BE_LOST):
        yield MetricSample(
            "drkit_findings", sum(finding.severity == severity for finding in assessment.findings), (severity,)
        )
    yield from _point_samples(assessment)
    yield from _wal_samples(assessment)
    for vault in facts.vaults:
        yield MetricSample("drkit_vault_up", vault.reachable or vault.busy, (vault.name,))
        if vault.reachable:
            yield MetricSample("drkit_vault_points", vault.points, (vault.name,))
            shrunk = {loss.source for _, loss in facts.shrinkage if loss.vault == vault.name}
            yield MetricSample("drkit_vault_shrunk_sources", len(shrunk), (vault.name,))
            yield MetricSample("drkit_vault_unsealed_archives", vault.unsealed, (vault.name,))
    sources = [
        source for source in facts.status.sources if not source.removed and source.source not in assessment.unknown
    ]
    for source in islice(sources, CARDINALITY_LIMITS["sources"]):
        yield from _source_samples(source, assessment.limits[source.source])
    for restore in islice(facts.restores, CARDINALITY_LIMITS["restores"]):
        yield from _restore_samples(restore)
    for drill in islice(facts.drills, CARDINALITY_LIMITS["drills"]):
        yield from _drill_samples(drill)
    for job in islice(facts.jobs, CARDINALITY_LIMITS["jobs"]):
        yield from _job_samples(job)
    if facts.escrow is not None:
        yield MetricSample("drkit_escrow_timestamp_seconds", _parse_timestamp(facts.escrow.exported_at) or 0)
        yield MetricSample("drkit_escrow_outdated", bool(facts.escrow.outdated_keys or facts.escrow.missing))
    collections: dict[str, Collection[object]] = {
        "sources": sources,
        "restores": facts.restores,
        "drills": facts.drills,
        "jobs": facts.jobs,
    }
    for kind, items in collections.items():
        yield MetricSample("drkit_omitted_items", max(len(items) - CARDINALITY_LIMITS[kind], 0), (kind,))


def _wal_samples(assessment: StatusAssessment) -> Iterator[MetricSample]:
    for status in assessment.facts.continuous:
        labels = (_sanitize_label(status.source),)
        yield MetricSample("drkit_wal_healthy", not status.problem, labels)
        if status.lag_seconds is not None:
            yield MetricSample("drkit_wal_lag_seconds", status.lag_seconds, labels)


def _point_samples(assessment: StatusAssessment) -> Iterator[MetricSample]:
    facts = assessment.facts
    yield MetricSample("drkit_uncovered_volumes", len(facts.status.volumes))
    if not any(vault.reachable for vault in facts.vaults):
        return  # the counts are unknown, and 0 would mean that there are no points
    yield MetricSample("drkit_points", len(facts.points))
    yield MetricSample("drkit_points_incomplete", sum(not point.complete for point in facts.points))
    if facts.points:
        yield from _timestamp_sample("drkit_point_newest_timestamp_seconds", facts.points[0].created)
        yield MetricSample("drkit_point_newest_complete", facts.points[0].complete)
    for level, verified in ((_ANY_LEVEL, assessment.verified), (RESTORED, assessment.deep)):
        if verified is not None:
            yield from _timestamp_sample("drkit_point_verified_timestamp_seconds", verified.created, (level,))
        yield MetricSample(
            "drkit_verification_timestamp_seconds", _parse_timestamp(verified.at if verified else None) or 0, (level,)
        )
    yield MetricSample("drkit_verification_age_limit_seconds", verification_age_limit(facts))


def _source_samples(source: SourceStatus, limit: float) -> Iterator[MetricSample]:
    labels = (_sanitize_label(source.source), _sanitize_label(source.kind), _sanitize_label(source.vault))
    yield MetricSample("drkit_source_age_limit_seconds", limit, labels)
    yield MetricSample("drkit_source_copies", source.copies, labels)
    # Use the time in the point's id. The age is rounded, so now minus age would differ between runs.
    created = archive_names.point_time(source.point or "")
    yield MetricSample("drkit_source_last_success_timestamp_seconds", created.timestamp() if created else 0, labels)
    yield MetricSample(
        "drkit_source_verified_timestamp_seconds", source.verified_at.timestamp() if source.verified_at else 0, labels
    )
    if source.point is not None:
        yield MetricSample("drkit_source_size_bytes", source.size, labels)
        yield MetricSample("drkit_source_added_bytes", source.added, labels)
    if source.seconds is not None:
        yield MetricSample("drkit_source_duration_seconds", source.seconds, labels)
    if source.result:
        yield from _enum_samples("drkit_source_result", (OK, PARTIAL, FAILED), source.result, labels)


def _restore_samples(restore: RestoreFacts) -> Iterator[MetricSample]:
    labels = (_sanitize_label(restore.target),)
    yield from _timestamp_sample("drkit_restore_timestamp_seconds", restore.started, labels)
    yield MetricSample("drkit_restore_success", restore.finished, labels)
    if restore.finished:
        yield MetricSample("drkit_restore_rto_seconds", restore.seconds, labels)
        if restore.rpo_seconds is not None:
            yield MetricSample("drkit_restore_rpo_seconds", restore.rpo_seconds, labels)


def _drill_samples(drill: Verdict) -> Iterator[MetricSample]:
    scenario = _sanitize_label(drill.scenario)
    yield from _timestamp_sample("drkit_drill_timestamp_seconds", format_timestamp_ms(drill.started), (scenario,))
    yield from _enum_samples("drkit_drill_outcome", EXIT_CODES, drill.outcome, (scenario,))
    lost = sum(len(ledger.lost) for ledger in drill.ledgers)
    yield MetricSample("drkit_drill_lost_writes", lost, (scenario,))
    longest: dict[str, float] = {}
    windows: dict[str, float] = {}
    for series in (entry for entry in drill.series if entry.window is not None):
        # A probe's series for new and persistent connections share one window. Report the longer outage.
        longest[series.probe] = max(longest.get(series.probe, 0.0), series.longest)
        windows[series.probe] = series.window or 0.0
    for probe in islice(longest, _MAX_PROBES):
        yield MetricSample("drkit_drill_window_seconds", windows[probe], (scenario, _sanitize_label(probe)))
        yield MetricSample("drkit_drill_outage_seconds", longest[probe], (scenario, _sanitize_label(probe)))


def _job_samples(job: JobFacts) -> Iterator[MetricSample]:
    labels = (_sanitize_label(job.name), _sanitize_label(job.kind))
    yield MetricSample("drkit_job_failing", job.failing, labels)
    yield MetricSample("drkit_job_last_success_timestamp_seconds", _parse_timestamp(job.succeeded) or 0, labels)
    if job.exit_code is not None:
        yield MetricSample("drkit_job_last_exit_code", job.exit_code, labels)
    for event, moment in (("last_start", job.began), ("last_end", job.ended), ("next_due", job.due)):
        if moment is not None:
            yield from _timestamp_sample(f"drkit_job_{event}_timestamp_seconds", moment, labels)


def _enum_samples(
    name: str, values: Iterable[str], current: str, labels: tuple[str, ...] = ()
) -> Iterator[MetricSample]:
    for value in values:
        yield MetricSample(name, value == current, (*labels, value))


def _timestamp_sample(name: str, moment: str, labels: tuple[str, ...] = ()) -> Iterator[MetricSample]:
    """Skip invalid timestamps, which can come from damaged records on disk."""
    timestamp = _parse_timestamp(moment)
    if timestamp is not None:
        yield MetricSample(name, timestamp, labels)


def _parse_timestamp(moment: str | None) -> float | None:
    try:
        return parse_timestamp(moment).timestamp() if moment else None
    except (ValueError, OverflowError):
        return None


def _sanitize_label(text: str) -> str:
    return printable(text)[:_MAX_LABEL_LENGTH]


def drop_duplicates(all_samples: Iterable[MetricSample]) -> list[MetricSample]:
    """Keep the first sample of each series. Truncated labels can collide, and a duplicate invalidates the scrape."""
    unique: dict[tuple[str, tuple[str, ...]], MetricSample] = {}
    for sample in all_samples:
        if len(sample.labels) != len(FAMILIES[sample.name].labels):
            raise ValueError(f"the labels of {sample.name} do not match its family")
        unique.setdefault((sample.name, sample.labels), sample)
    return list(unique.values())


class _SampleCollector(Collector):
    def __init__(self, cluster: str, get_samples: Callable[[], Iterable[MetricSample]]) -> None:
        self._cluster, self._get_samples = cluster, get_samples

    def collect(self) -> Iterator[Metric]:
        unique = drop_duplicates(self._get_samples())
        for family in FAMILIES.values():
            values = [sample for sample in unique if sample.name == family.name]
            gauge = GaugeMetricFamily(family.name, family.help, labels=("cluster", *family.labels))
            for sample in values:
                gauge.add_metric([self._cluster, *sample.labels], float(sample.value))
            if values:
                yield gauge


def status_registry(get_status: Callable[[], StatusAssessment]) -> CollectorRegistry:
    """Return a registry that calls ``get_status`` on every collection."""
    return _sample_registry(get_status().facts.status.cluster, lambda: build_samples(get_status()))


def _sample_registry(cluster: str, get_samples: Callable[[], Iterable[MetricSample]]) -> CollectorRegistry:
    result = CollectorRegistry(auto_describe=False)
    result.register(_SampleCollector(cluster, get_samples))
    return result


def render_metrics(assessment: StatusAssessment) -> str:
    """Return the metrics in the Prometheus text format."""
    return exposition.generate_latest(status_registry(lambda: assessment)).decode()


def metrics_as_json(assessment: StatusAssessment) -> list[dict[str, object]]:
    """Return the name, labels and value of each sample."""
    return [
        {"name": sample.name, "labels": sample.labels, "value": sample.value}
        for family in status_registry(lambda: assessment).collect()
        for sample in family.samples
    ]


def write_textfile(assessment: StatusAssessment, path: Path) -> None:
    """Atomically write a world-readable file for node_exporter's textfile collector.

    Raises:
        UsageError: the path is unsuitable; see ``check_textfile_path``.
        DeliveryFailed: the file cannot be written.
    """
    check_textfile_path(path)
    try:
        state.write_durably(path, render_metrics(assessment), mode=0o644)
    except OSError as error:
        raise DeliveryFailed(
            f"{path} cannot be written: {error.strerror or error}",
            "grant this user write access; for the systemd service, regenerate the unit: drkit schedule unit",
        ) from error


def check_textfile_path(path: Path) -> None:
    """Check that node_exporter's textfile collector would read a file at this path.

    Raises:
        UsageError: the name does not end in ``.prom``, or the directory does not exist.
    """
    if path.suffix != ".prom":
        raise UsageError(f"{path}: node_exporter only reads files that end in .prom")
    if not path.parent.is_dir():
        raise UsageError(f"{path.parent} is not a directory", "use node_exporter's --collector.textfile.directory")


def push_metrics(assessment: StatusAssessment, url: str, scope: MetricsScope | None = None) -> None:
    """Replace this cluster's metrics under the job ``drkit`` on a Pushgateway.

    Args:
        url: the gateway's URL. It must not contain a password, which other local users could see.
        scope: restricts the push to one job and its vaults; other groups are left unchanged.

    Raises:
        UsageError: the URL is invalid.
        DeliveryFailed: the gateway is unreachable or rejects the metrics.
    """
    try:
        validate_gateway_url(url)
    except ValueError as error:
        raise UsageError(f"--push: {error}") from None
    cluster, all_samples = assessment.facts.status.cluster, list(build_samples(assessment))
    for key, group in group_samples(all_samples, scope):
        _push_group(url, _sample_registry(cluster, partial(iter, group)), {"cluster": cluster, **key})


def _push_group(url: str, metrics: CollectorRegistry, key: dict[str, str]) -> None:
    try:
        push_to_gateway(url, JOB, metrics, grouping_key=key, timeout=_PUSH_TIMEOUT_SECONDS)
    except (URLError, OSError, ValueError) as error:
        address = urlsplit(url)
        raise DeliveryFailed(
            f"the Pushgateway {address.scheme}://{address.netloc} did not accept the metrics: {error}",
            "check that the Pushgateway is running and reachable from this machine",
        ) from error


@contextmanager
def serve_metrics(get_status: Callable[[], StatusAssessment], address: str, port: int) -> Iterator[int]:
    """Serve metrics over HTTP, without authentication or TLS, and yield the port.

    Args:
        get_status: called on every scrape, so it must be fast.
        port: 0 selects a free port.

    Raises:
        UsageError: the address cannot be bound.
    """
    try:
        server, thread = start_http_server(port, address, status_registry(get_status))
    except (OSError, OverflowError) as error:
        raise UsageError(f"--serve: cannot listen on {address} port {port}: {error}") from error
    try:
        yield server.server_port
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def group_samples(
    all_samples: Sequence[MetricSample], scope: MetricsScope | None
) -> Iterator[tuple[Mapping[str, str], Sequence[MetricSample]]]:
    """Yield the Pushgateway groups to replace, each with its grouping labels other than ``cluster``.

    A push replaces an entire group, and a CronJob pod knows only its own job and vaults. With one shared group, pods
    would erase each other's metrics. If every pod pushed all that it sees, stale and fresh values would coexist.
    """
    if scope is None:
        yield {}, all_samples
        return
    yield {PART: scope.name}, [sample for sample in all_samples if sample.name.startswith(_JOB_METRIC_PREFIXES)]
    for vault in scope.vaults:
        group = [sample for sample in all_samples if sample.name == _COLLECTED_METRIC or _vault_label(sample) == vault]
        yield {VAULT: vault}, group


def _vault_label(sample: MetricSample) -> str | None:
    labels = FAMILIES[sample.name].labels
    return sample.labels[labels.index(VAULT)] if VAULT in labels else None

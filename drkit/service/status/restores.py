"""Past restores in the status: how long they took, and what they have left to do."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.findings import Finding
from drkit.common.state_files import StateFile
from drkit.config.model import Config
from drkit.restore.engine.previous_runs import find_unadopted
from drkit.restore.engine.report import RestoreReport
from drkit.service.status.facts import RestoreFacts, StatusFacts
from drkit.service.status.findings import note, risk
from drkit.steps.policies import Operation


def read_restores(config: Config) -> tuple[RestoreFacts, ...]:
    """Return this machine's newest restore to each target, however it ended."""
    return read_latest_restores(state.state_dir() / "reports", config.cluster.name)


def read_full_restores(config: Config) -> tuple[RestoreFacts, ...]:
    """Return this machine's newest verified restore of everything to each target. Its duration is the RTO."""
    return read_latest_restores(state.state_dir() / "reports", config.cluster.name, partial(measures_rto, config))


def measures_rto(config: Config, report: RestoreReport) -> bool:
    """Return whether a restore has brought back everything: the cluster, or all databases if there is no cluster."""
    if not report.verified or report.request.only:
        return False

    return report.mode.is_rebuild or not config.cluster.is_configured


def read_latest_restores(
    reports: Path, cluster: str, counts: Callable[[RestoreReport], bool] = lambda _: True
) -> tuple[RestoreFacts, ...]:
    """Return the newest restore that ``counts`` for each target, newest first.

    Args:
        reports: has a directory for each target, in which the names of the reports sort by time.
    """
    restores = []
    for directory in sorted(reports.glob("*/")):
        for path in sorted(directory.glob("*.json"), reverse=True):
            report = StateFile[RestoreReport | None](path, RestoreReport, default=None).read()
            if report is None or report.request.expires:  # a rehearsal counts only once it is judged
                continue

            is_repair = report.request.operation is Operation.REPAIR  # an unfinished one shows in the nodes or the gate
            if report.cluster == cluster and counts(report) and not is_repair:
                restores.append(_describe_restore(report))
                break

    return newest_of_each_target(restores)


def newest_of_each_target(restores: Iterable[RestoreFacts]) -> tuple[RestoreFacts, ...]:
    """Return the newest restore to each target, newest first."""
    newest: dict[str, RestoreFacts] = {}
    for restore in sorted(restores, key=lambda restore: restore.started, reverse=True):
        newest.setdefault(restore.target, restore)

    return tuple(newest.values())


def _describe_restore(report: RestoreReport) -> RestoreFacts:
    return RestoreFacts(
        target=report.target,
        restore=report.restore,
        started=report.started,
        mode=report.mode,
        seconds=report.rto_seconds,
        rpo_seconds=max((source.age for source in report.sources), default=None),
        finished=report.verified,
        report=str(report.report),
        unrestored=len(report.partial) if report.finished else 0,
        unverified=len(report.unverified) if report.finished else 0,
    )


def read_unadopted_restore(config: Config) -> str:
    """Return the id of the restore whose cluster has replaced the configured one, or an empty string."""
    summary = find_unadopted(config)
    return summary.restore_id if summary else ""


def check_adoption(facts: StatusFacts) -> Iterator[Finding]:
    """Yield a risk while the configuration still names a cluster that a restore has replaced."""
    if facts.unadopted:
        yield risk(
            "protection", f"the cluster that restore {facts.unadopted} built is not backed up", "drkit restore protect"
        )


def check_restores(restores: Iterable[RestoreFacts]) -> Iterator[Finding]:
    """Yield a note for each restore that was partial or did not finish."""
    for restore in restores:
        subject = f"restore/{restore.target}"
        description = f"the last restore to {restore.target} ({format_timestamp(restore.started)})"

        if restore.unrestored:
            yield note(subject, f"{description} was partial", f"xdg-open {shlex.quote(restore.report)}")
        elif not (restore.finished or restore.unverified):
            yield note(subject, f"{description} did not finish", f"drkit restore --to {restore.target} --resume")

"""``drkit restore protect``: switch the configuration, publish it, back up, start the schedule, and verify.

After a restore, ``drkit.yaml`` still names the lost cluster, so nothing backs up the new one. Adoption changes that.

Adoption is not a step of the restore. It starts once the journal and the report say that the restore has finished, and
it changes nothing on the new nodes that a backup would not.

Each of its *parts*, such as the backup, can be repeated. A part that fails reports that as a finding, and
the parts that do not need it still run.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from drkit.backup.recovery_key.addresses import why_outdated
from drkit.backup.recovery_key.install import move_to_disk
from drkit.backup.recovery_key.key import read_record
from drkit.backup.recovery_key.publish import Effort
from drkit.backup.run import BackupReport, BackupRequest, backup
from drkit.backup.verify.run import VerifyRequest, describe_deep_verification, verify
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter, unexpected_error
from drkit.common.text_format import join_truncated
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.sections import source_names
from drkit.restore.engine.previous_runs import (
    find_adoptable,
    find_conflicting,
    find_database_restore,
    read_previous,
    read_restore,
)
from drkit.restore.engine.remaining_tasks import NOT_ADOPTED
from drkit.restore.engine.report import RestoreReport, build_report
from drkit.restore.engine.report_output import format_result, save_report
from drkit.service.monitor.notifier import Notifier
from drkit.service.schedule.job_records import adoption_time
from drkit.setup.adoption.real_rebuild import record_real_rebuild
from drkit.setup.adoption.stale_settings import find_stale_settings
from drkit.setup.adoption.switch_config import switch_config
from drkit.setup.bind_cluster import record_cluster_uid
from drkit.setup.lock import lock_setup
from drkit.setup.recovery_key import publish_everywhere
from drkit.setup.start_jobs import start_jobs
from drkit.steps.refill import REFILL_TARGET
from drkit.steps.restore_journal import RestoreHistory, open_journal, read_history
from drkit.target.providers.plugins import is_disposable
from drkit.vault.site import Site, open_site

_MIN_LOCK_WAIT_SECONDS = 600.0
"""A scheduled backup of the lost nodes holds the vaults until all its connections have timed out."""
_MAX_LISTED_FAILURES = 3
_RETRY_COMMAND = "drkit restore protect"

_log = logging.getLogger(__name__)


def adopt_cluster(file: Path, reporter: Reporter) -> tuple[Finding, ...]:
    """Adopt the last cluster or databases that this machine has restored, or else the configured ones.

    Returns:
        The outcome of each part, including the failures.

    Raises:
        PreflightFailed: the last rebuild is unfinished.
    """
    config = load_config(file)
    restores = read_previous(config)

    conflicting = find_conflicting(restores)
    if conflicting and not conflicting.finished:
        target = conflicting.plan.target
        option = "--kubeconfig FILE" if target == REFILL_TARGET else f"--to {target}"
        raise PreflightFailed(f"the restore to {target} is unfinished", f"drkit restore {option} --resume")

    restore = find_adoptable(config, restores) or find_database_restore(config, restores)
    if restore is None:
        _log.info("adopting what is configured: this machine has no restore to adopt")
        return tuple(_Adoption(file, history=None, reporter=reporter).run())

    _log.info("adopting the result of restore %s", restore.restore_id)
    history = read_restore(restore.path)
    findings = tuple(_Adoption(file, history, reporter).run())

    _update_report(build_report(history.plan, history), findings)
    return findings


def adopt_after_restore(file: Path, report: RestoreReport, reporter: Reporter) -> RestoreReport:
    """Adopt what a restore has just built, and return its report with the outcome of the adoption.

    Errors and signals become findings, because the user must get the report of the restore in any case.
    """

    def adopt() -> Iterator[Finding]:
        journal = open_journal(report.target, report.restore)
        return _Adoption(file, read_history(journal.path), reporter).run()

    findings: list[Finding] = []
    try:
        reporter.note(
            f"{format_result(report)}\nswitching your backups to the new cluster; Ctrl-C does not affect the restore"
        )
        # extend() appends one finding at a time, so those that precede a signal are kept.
        findings.extend(_run_part("configuration", adopt, consequence=NOT_ADOPTED.message))
    except KeyboardInterrupt:
        process.stop_all()
        findings.append(
            NOT_ADOPTED.replace(subject="backup", message="interrupted: the new cluster is not protected yet")
        )

    return _update_report(report, findings)


def protect_again(file: Path, reporter: Reporter) -> Iterator[Finding]:
    """Publish the configuration of a repaired cluster, and back that up. Its jobs have never stopped."""
    for finding in _Adoption(file, history=None, reporter=reporter).publish_and_back_up():
        yield finding.replace(hint=finding.hint.replace(_RETRY_COMMAND, "drkit backup"))


def _update_report(report: RestoreReport, findings: Iterable[Finding]) -> RestoreReport:
    report = report.replace(adoption=tuple(findings))
    with suppress(OSError):  # the caller prints the findings too
        save_report(report)
    return report


class _Adoption:
    """One run through the parts. Without the ``history`` of a restore, the configuration is adopted as it is."""

    def __init__(self, file: Path, history: RestoreHistory | None, reporter: Reporter) -> None:
        self._file = file
        self._history = history
        self._reporter = reporter

        self._is_configured = False
        self._has_backup = False  # a backup counts even if some of its sources have failed

    def run(self) -> Iterator[Finding]:
        with lock_setup(self._file, "drkit restore protect", self._reporter):
            yield from _run_part("configuration", self._configure, consequence=NOT_ADOPTED.message)
            if self._is_configured:
                yield from self._protect()

    def publish_and_back_up(self) -> Iterator[Finding]:
        yield from _run_part("recovery key", self._publish, consequence="a new machine would get the old settings")
        yield from _run_part("backup", self._back_up, consequence=NOT_ADOPTED.message)

    def _protect(self) -> Iterator[Finding]:
        yield from self.publish_and_back_up()

        config = load_config(self._file)
        start_schedule = partial(start_jobs, self._file, self._reporter)
        for finding in _run_part("schedule", start_schedule, consequence="no backup is scheduled"):
            is_expected = finding.is_failure and is_disposable(config.drills.provider)  # it is only for practice
            yield finding.replace(severity=Severity.WARNING) if is_expected else finding

        yield from _run_part("notification", self._test_notification, consequence="a failure would not reach you")

        if self._history:
            review_settings = partial(find_stale_settings, config, self._file, self._history)
            yield from _run_part("settings", review_settings, consequence="cannot check the settings")

        # The verification comes late, because it takes longest.
        if self._has_backup:
            yield from _run_part("verification", self._verify, consequence="the backup is not verified")

        # By now, the applications have had time to start.
        if self._history:
            record_proof = partial(record_real_rebuild, config, self._history, self._reporter)
            yield from _run_part("rehearsal", record_proof, consequence="the rebuild does not count as a rehearsal")

    def _configure(self) -> Iterator[Finding]:
        # If the configuration was opened in memory, this moves it and its keys to disk.
        self._file = move_to_disk(self._file)
        before = load_config(self._file)

        if self._history:
            with self._reporter.task("switching the configuration to the new cluster"):
                switch_config(self._file, self._history)
        record_cluster_uid(self._file)
        self._is_configured = True

        after = load_config(self._file)
        yield _done(f"{self._file} protects the cluster {after.cluster.name}")
        yield from _describe_switch(before, after)

    def _back_up(self) -> Iterator[Finding]:
        site = self._open_site()
        report = backup(site, BackupRequest(), self._reporter)
        self._has_backup = True

        if report.has_failures:
            names = join_truncated(_list_failures(report), _MAX_LISTED_FAILURES)
            yield Finding(
                message=f"the first backup failed for {names}", hint=f"drkit setup check; then: {_RETRY_COMMAND}"
            )
        else:
            if self._history:
                # From now on, the jobs that failed to reach the old cluster no longer count.
                adoption_time(site.config.cluster.name).write(SystemClock().now())
            yield _done(f"backed up as {report.id}")

        yield from report.shrinkage  # the sources that have lost much of their data, unless the user has accepted that

    def _publish(self) -> Iterator[Finding]:
        site = open_site(self._file)
        record = read_record(self._file)
        if record is None:
            yield Finding(severity=Severity.WARNING, message="there is no recovery key", hint="drkit init")
            return
        if reason := why_outdated(site.config, record):
            yield Finding(message=f"the recovery key {reason}", hint="drkit init")
            return

        effort = Effort.SUPERSEDE if self._history else Effort.TAKE_OVER
        sealed = publish_everywhere(site, self._reporter, effort=effort)
        if sealed.missing:
            message = f"the recovery key would not get {', '.join(sealed.missing)}"
            yield Finding(message=message, hint="drkit setup keys publish")
        else:
            yield _done(f"the recovery key {record.name} stays valid")

    def _test_notification(self) -> Iterator[Finding]:
        config = load_config(self._file)
        if self._has_backup and config.notify.urls:
            Notifier(config, SystemClock(), self._reporter).send_test()
            yield _done("a test message was delivered")

    def _verify(self) -> Iterator[Finding]:
        report = verify(self._open_site(), VerifyRequest(deep=True), self._reporter)
        if report.error:
            raise report.error

        if report.verified:
            yield _done(describe_deep_verification(report))
            return

        worst = max(report.findings, key=lambda finding: finding.severity.rank)
        yield Finding(
            severity=Severity.ERROR if report.failures else Severity.WARNING,
            message=f"the backup is not fully verified: {worst.subject}: {worst.message}",
            hint="drkit verify --deep",
        )

    def _open_site(self) -> Site:
        """Open the configuration with a long wait for locked vaults."""
        site = open_site(self._file, claim_name=True)
        return replace(site, lock_wait=max(site.lock_wait, _MIN_LOCK_WAIT_SECONDS))


def _run_part(subject: str, part: Callable[[], Iterable[Finding]], *, consequence: str) -> Iterator[Finding]:
    """Yield the findings of one part. If it raises, yield a failure that starts with its ``consequence``."""
    try:
        for finding in part():
            yield finding.replace(subject=finding.subject or subject)
    except Exception as cause:  # noqa: BLE001 - not even a bug may hide the restore
        process.check_interrupt()  # if Ctrl-C has caused the error, stop instead of going on with the next part

        error = _as_drkit_error(cause)
        hint = f"{error.hint}\nonce that is fixed: {_RETRY_COMMAND}".lstrip()
        yield Finding(subject=subject, message=f"{consequence}: {error.message}", hint=hint)


def _as_drkit_error(cause: Exception) -> DrkitError:
    if isinstance(cause, OSError | process.DeadlineExceeded):
        return DrkitError(str(cause))
    if isinstance(cause, DrkitError):
        return cause
    return unexpected_error(cause)


def _describe_switch(before: Config, after: Config) -> Iterator[Finding]:
    """Yield the changes of the configuration that the user needs to know of."""
    for entry in after.databases:
        if entry not in before.databases:
            message = f"point your applications at the restored {source_names(entry)[0]}: backups now read it there"
            yield Finding(severity=Severity.WARNING, message=message)

    kubeconfig = after.cluster.kubeconfig
    if kubeconfig == before.cluster.kubeconfig:
        return

    if kubeconfig == "ssh":
        yield _done("the old kubeconfig does not open the new cluster: drkit uses the admin account over SSH")
    else:
        yield _done(f"the kubeconfig of the new cluster is {kubeconfig}")


def _list_failures(report: BackupReport) -> list[str]:
    """Return the sources and WAL streams that failed, or else the vaults in which the point is incomplete."""
    failed = {f"the WAL of {name}" for name, stream in report.continuous.items() if stream.error}
    if report.point:
        failed |= {source.name for source in report.point.sources if not source.ok}

    if failed:
        return sorted(failed)
    return [f"vault {name}" for name in report.incomplete_in]


def _done(message: str) -> Finding:
    return Finding(severity=Severity.OK, message=message)

"""``drkit adopt``: switch the configuration, back up, export a bundle, start the schedule, and verify.

Adoption is not a step of the restore. It starts once the journal and the report say that the restore has finished, and
it changes nothing on the new servers that a backup would not. Each part can be repeated, and returns its failure.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from drkit.backup.run import BackupRequest, backup
from drkit.common import process, state
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter, unexpected_error
from drkit.common.text_format import join_truncated
from drkit.config.loader import load_config, read_config_text
from drkit.config.sections import source_names
from drkit.escrow.bundle import Identity
from drkit.escrow.check_bundle import verify_bundle
from drkit.escrow.export_bundle import compare_escrow, last_export
from drkit.escrow.install_bundle import keep_opened_bundle
from drkit.escrow.renew_bundle import renew_bundle
from drkit.restore.previous_runs import find_adoptable, find_conflicting, find_database_restore, read_previous
from drkit.restore.remaining_tasks import NOT_ADOPTED
from drkit.restore.report import RestoreReport, build_report
from drkit.restore.report_output import format_result, save_report
from drkit.service.monitor.notifier import Notifier
from drkit.service.schedule.job_records import adoption_time
from drkit.setup.adoption.stale_settings import find_stale_settings
from drkit.setup.adoption.switch_config import switch_config
from drkit.setup.lock import lock_setup
from drkit.setup.start_jobs import start_jobs
from drkit.steps.restore_journal import RestoreHistory, open_journal, read_history
from drkit.vault.points.archive_names import slug
from drkit.vault.site import Site, open_site
from drkit.verify.run import VerifyRequest, verify

_LOCK_SECONDS = 600.0
"""A scheduled backup of the lost servers holds the vaults until all its connections have timed out."""
_RETRY = "drkit adopt"


def adopt_cluster(file: Path, identity: Identity | None, reporter: Reporter) -> tuple[Finding, ...]:
    """Adopt the last cluster or databases that this machine has restored, or else the configured ones.

    Raises:
        PreflightFailed: the last rebuild is unfinished.
    """
    config = load_config(file)
    restores = read_previous(config)
    if (unfinished := find_conflicting(restores)) and not unfinished.finished:
        target = unfinished.plan.target
        raise PreflightFailed(f"the restore to {target} is unfinished", f"drkit restore --to {target} --resume")
    summary = find_adoptable(config, restores) or find_database_restore(config, restores)
    history = read_history(summary.path) if summary else None
    findings = tuple(_Adoption(file, history, identity, reporter).run())
    if history:
        _update_report(build_report(history.plan, history), findings)
    return findings


def adopt_after_restore(
    file: Path, report: RestoreReport, identity: Identity | None, reporter: Reporter
) -> RestoreReport:
    """Return the report with the outcome of the adoption. Neither an error nor a signal keeps it from the user."""
    findings: list[Finding] = []

    def adopt() -> Iterator[Finding]:
        history = read_history(open_journal(report.target, report.restore).path)
        return _Adoption(file, history, identity, reporter).run()

    try:
        reporter.note(f"{format_result(report)}\nadopting the new cluster; Ctrl-C does not affect the restore")
        findings.extend(_catching("adoption", NOT_ADOPTED.message, adopt))  # keeps what precedes a signal
    except KeyboardInterrupt:
        process.stop_all()
        findings.append(NOT_ADOPTED.replace(message="the adoption was interrupted: the new cluster is not protected"))
    return _update_report(report, findings)


def _update_report(report: RestoreReport, findings: Iterable[Finding]) -> RestoreReport:
    report = report.replace(adoption=tuple(findings))
    with suppress(OSError):  # the caller prints the findings too
        save_report(report)
    return report


def _catching(subject: str, consequence: str, part: Callable[[], Iterable[Finding]]) -> Iterator[Finding]:
    try:
        for finding in part():
            yield finding.replace(subject=finding.subject or subject)
    except Exception as cause:  # noqa: BLE001 - not even a bug may hide the restore
        process.check_interrupt()
        if isinstance(cause, OSError | process.DeadlineExceeded):
            error = DrkitError(str(cause))
        else:
            error = cause if isinstance(cause, DrkitError) else unexpected_error(cause)
        hint = f"{error.hint}\nonce that is fixed: {_RETRY}".lstrip()
        yield Finding(subject=subject, message=f"{consequence}: {error.message}", hint=hint)


def _done(message: str) -> Finding:
    return Finding(severity=Severity.OK, message=message)


class _Adoption:
    def __init__(
        self, file: Path, history: RestoreHistory | None, identity: Identity | None, reporter: Reporter
    ) -> None:
        self._file = file
        self._history = history
        self._identity = identity
        self._reporter = reporter
        self._is_configured = self._has_backup = False

    def run(self) -> Iterator[Finding]:
        with lock_setup(self._file, "drkit adopt", self._reporter):
            yield from self._run_parts()

    def _run_parts(self) -> Iterator[Finding]:
        yield from _catching("configuration", NOT_ADOPTED.message, self._configure)
        if not self._is_configured:
            return
        yield from _catching("backup", NOT_ADOPTED.message, self._back_up)
        # After the backup, from which the bundle takes the new token of k3s.
        yield from _catching("escrow", "there is no current escrow bundle", self._export_bundle)
        config = load_config(self._file)
        yield from _catching("schedule", "no backup is scheduled", lambda: start_jobs(self._file, self._reporter))
        yield from _catching("notification", "a failure would not reach you", self._test_notification)
        if history := self._history:
            yield from _catching(
                "settings", "cannot check the settings", lambda: find_stale_settings(config, self._file, history)
            )
        if self._has_backup:  # last, because it takes longest
            yield from _catching("verification", "the backup is not verified", self._verify)

    def _open_site(self) -> Site:
        site = open_site(self._file, claim_name=True)
        vaults = {
            name: vault.model_copy(update={"lock_wait": max(vault.lock_wait, _LOCK_SECONDS)})
            for name, vault in site.config.vaults.items()
        }
        return replace(site, config=site.config.model_copy(update={"vaults": vaults}))

    def _configure(self) -> Iterator[Finding]:
        self._file = keep_opened_bundle(self._file)
        before = load_config(self._file)
        if self._history:
            with self._reporter.task("switching the configuration to the new cluster"):
                switch_config(self._file, self._history)
        self._is_configured = True
        config = load_config(self._file)
        cluster = config.cluster
        names = ", ".join(server.name for server in cluster.servers) or cluster.name
        yield _done(f"{self._file} protects {names}")
        for entry in config.databases:
            if entry not in before.databases:
                message = f"point your applications at the restored {source_names(entry)[0]}: backups now read it there"
                yield Finding(severity=Severity.WARNING, message=message)
        if cluster.kubeconfig == "ssh" != before.cluster.kubeconfig:
            yield _done("the old kubeconfig does not open the new cluster: drkit uses the admin account over SSH")
        elif cluster.kubeconfig != before.cluster.kubeconfig:
            yield _done(f"the kubeconfig of the new cluster is {cluster.kubeconfig}")

    def _back_up(self) -> Iterator[Finding]:
        site = self._open_site()
        report = backup(site, BackupRequest(), lambda _: None, self._reporter)
        self._has_backup = True
        if report.has_failures:
            failed = {source.name for source in (report.point.sources if report.point else ()) if not source.ok}
            failed |= {f"the WAL of {name}" for name, stream in report.continuous.items() if stream.error}
            names = join_truncated(sorted(failed) or [f"vault {name}" for name in report.incomplete_in], 3)
            yield Finding(message=f"the first backup failed for {names}", hint=f"drkit check; then: {_RETRY}")
        else:
            if self._history:
                adoption_time(site.config.cluster.name).write(SystemClock().now())
            yield _done(f"backed up as recovery point {report.id}")
        yield from report.shrinkage

    def _export_bundle(self) -> Iterator[Finding]:
        """Write beside the last bundle, which may be on a drive for that purpose, but never over it."""
        config = load_config(self._file)
        record = last_export(config.cluster.name)
        last = record.read()
        bundle = Path(last.file) if last else self._file
        if compare_escrow(config, read_config_text(self._file)).is_failure:
            is_usable = os.access(bundle.parent, os.W_OK) and not state.is_in_memory(bundle.parent)
            name = f"{slug(config.cluster.name)}-{SystemClock().now():%Y%m%dT%H%M%SZ}.escrow.age"
            bundle = (bundle if is_usable else self._file).with_name(name)
            with self._reporter.task("exporting an escrow bundle"):
                renew_bundle(config, self._file, bundle, self._identity)
        elif self._identity and bundle.exists():
            verify_bundle(bundle, self._identity)
        if (last := record.read()) and last.missing:
            yield Finding(message=f"the escrow bundle is missing {', '.join(last.missing)}", hint="drkit keys export")
        elif last and not last.opened:
            yield Finding(
                severity=Severity.WARNING,
                message=f"test the escrow bundle {bundle}, then move it off this machine",
                hint=f"drkit keys check --bundle {shlex.quote(str(bundle))} --identity PRIVATE_KEY",
            )
        elif bundle.exists():
            message = f"move the escrow bundle {bundle} off this machine; it replaces the old one, with the same key"
            yield Finding(severity=Severity.WARNING, message=message, hint="drkit status")
        else:
            yield _done("the escrow bundle is up to date")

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
            yield _done("the backup was restored in a test")
            return
        worst = max(report.findings, key=lambda finding: finding.severity.rank)
        yield Finding(
            severity=Severity.ERROR if report.failures else Severity.WARNING,
            message=f"the backup is not fully verified: {worst.subject}: {worst.message}",
            hint="drkit verify --deep",
        )

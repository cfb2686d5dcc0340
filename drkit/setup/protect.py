"""The second half of ``drkit init``: complete the configuration, and do what ``drkit status`` still misses.

``run.py`` calls ``complete_config`` once ``drkit.yaml`` exists, ``ensure_backup`` once the vaults accept the login,
and ``protect`` once the configuration is final.
Most steps are generators. Calling one does nothing yet: it runs inside ``attempt``, which catches its errors.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from pathlib import Path

from drkit.backup.copies.run import CopyRequest, copy_backups
from drkit.backup.run import BackupRequest, backup
from drkit.backup.verify.run import VerifyRequest, describe_deep_verification, verify
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, VerificationFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.sections import WAL, Secret
from drkit.service.monitor.deliveries import assess_deliveries
from drkit.service.monitor.notifier import Notifier
from drkit.service.status.copies import read_copy_facts
from drkit.service.status.run import read_status
from drkit.setup.checks.hetzner import check_token_scope
from drkit.setup.complete_config import (
    SetupChoices,
    accept_chosen_risks,
    add_basics,
    add_dns_account,
    add_dns_read_token,
    add_notification,
    add_read_token,
    add_target,
)
from drkit.setup.discover import READ_TOKEN_VARIABLE, TOKEN_FILE
from drkit.setup.start_jobs import start_jobs
from drkit.setup.step_outcomes import attempt
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.kinds import report_inventory
from drkit.vault.points.applications import Application
from drkit.vault.site import Site, open_site

_log = logging.getLogger(__name__)

_FIXED_BY_A_BACKUP = (
    "points",
    "source/",
    "vault",
    "volume/",
    "outside/",
    "inventory",
    "deep-verification",
    "restore to ",
)
"""A verified backup can fix the failures in ``drkit status`` whose subject starts with one of these."""


def complete_config(file: Path, choices: SetupChoices) -> Iterator[Finding]:
    """Add what is missing to the configuration, and change nothing else. A part that fails does not stop the others."""
    add_basics(file, choices)
    yield from attempt("risks", accept_chosen_risks(file, choices))
    yield from attempt("notification", add_notification(file, choices))

    yield from attempt("dns", add_dns_account(file, choices.dns_token))
    yield from attempt("dns", add_dns_read_token(file, choices.dns_read_token))
    target_steps = list(attempt("target", add_target(file, choices)))
    yield from target_steps
    yield from attempt("token", add_read_token(file, choices.read_token))

    target_failed = any(step.is_failure for step in target_steps)
    if choices.token and not target_failed and file.with_name(TOKEN_FILE).exists():
        yield from _describe_stored_token(file, choices.token)


def _describe_stored_token(file: Path, token: str) -> Iterator[Finding]:
    config = load_config(file)
    yield check_token_scope(config, token, f"stored: {TOKEN_FILE}").replace(subject="token")

    if config.cluster.token == Secret(file=file.with_name(TOKEN_FILE)):
        message = "backups use it too, but need only a read-only one"
        hint = f"{READ_TOKEN_VARIABLE}=… drkit init"
        yield Finding(severity=Severity.NOTE, subject="token", message=message, hint=hint)


def ensure_backup(file: Path, reporter: Reporter) -> Iterator[Finding]:
    """Back up and test a restore, if that is due.

    Raises:
        DrkitError: nothing could be backed up.
    """
    site = open_site(file, claim_name=True)
    if site.config.kubernetes and site.config.wal_databases:
        # Its Borg key can then be published now, and not only after the next backup of the cluster.
        site.vaults[WAL].create()

    with reporter.task("status", step="checking whether a backup is due"):
        is_due = _needs_backup(site, reporter)

    if is_due:
        backed_up = _back_up(site, reporter)
        yield backed_up

        site = open_site(file)  # the first backup has created the signing key
        for outcome in attempt("verification", _verify(site, reporter)):
            if outcome.is_failure or not backed_up.is_failure:  # an incomplete backup is not called intact
                yield outcome
    else:
        _log.info("skipping the backup: no source is new, and the status has no problem that it would fix")


def protect(file: Path, reporter: Reporter) -> Iterator[Finding]:
    """Make the first copies, test the notification and start the schedule, each if it is due."""
    site = open_site(file)

    yield from attempt("copies", _make_first_copies(site, reporter))
    yield from attempt("notification", _send_test(site, reporter))

    for step in start_jobs(file, reporter, may_ask=False):
        if step.is_failure and not site.config.kubernetes:
            # A machine without systemd can still run the scheduler in another way.
            yield step.replace(severity=Severity.WARNING)
        else:
            yield step


def _needs_backup(site: Site, reporter: Reporter) -> bool:
    prefixes: tuple[str, ...] = _FIXED_BY_A_BACKUP
    if not site.config.kubernetes:  # with the chart, only the cluster archives WAL
        prefixes += ("wal/",)

    status, _ = read_status(site, reporter)
    is_down = status.health is not None and status.health.is_down
    if is_down and status.recovery_points:  # the user is naming the machines for a restore
        return False

    if any(finding.is_failure and finding.subject.startswith(prefixes) for finding in status.findings):
        return True

    return _protected_data(find_applications(site.config, reporter)) != _protected_data(status.applications)


def find_applications(config: Config, reporter: Reporter) -> tuple[Application, ...]:
    """Return the applications as a backup would find them now; none, with a warning, if the cluster does not answer."""
    try:
        return report_inventory(start_discovery(config)).applications
    except DrkitError as error:
        process.check_interrupt()
        reporter.warn(f"cannot list the applications: {error.message}")
        return ()


def _protected_data(applications: Iterable[Application]) -> set[str]:
    return {item.source for application in applications for item in application.data if item.source}


def _back_up(site: Site, reporter: Reporter) -> Finding:
    report = backup(site, BackupRequest(), reporter)
    if report.has_failures:
        return Finding(subject="backup", message="the backup is incomplete", hint="drkit setup check")

    return Finding(severity=Severity.OK, subject="backup", message=f"backed up as {report.id}")


def _verify(site: Site, reporter: Reporter) -> Iterator[str]:
    report = verify(site, VerifyRequest(deep=True), reporter)
    if report.error:
        raise report.error
    if report.failures:
        failure = report.failures[0]
        raise VerificationFailed(f"{failure.subject}: {failure.message}", "drkit verify --deep")

    if report.verified:
        yield describe_deep_verification(report)


def _make_first_copies(site: Site, reporter: Reporter) -> Iterator[str]:
    empty_copies = [copy.name for copy in read_copy_facts(site) if not copy.points]
    if not empty_copies:
        return

    report = copy_backups(site, CopyRequest(names=empty_copies), SystemClock(), reporter)
    if report.errors:
        raise report.errors[0]

    yield f"copied to {', '.join(empty_copies)}, under a lock"


def _send_test(site: Site, reporter: Reporter) -> Iterator[str]:
    """Send a test message, unless ``drkit status`` has no finding about notifications and pings."""
    config = site.config
    if not config.notify.urls:
        return

    clock = SystemClock()
    delivery_is_in_doubt = any(assess_deliveries(config, clock.now()))
    if delivery_is_in_doubt:
        Notifier(config, clock, reporter).send_test()
        yield "sent a test message: make sure that it has arrived"

"""The second half of ``drkit init``: complete the configuration, and do what ``drkit status`` still misses."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from drkit.backup.run import BackupRequest, backup
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, VerificationFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.config.loader import load_config, read_config_text
from drkit.config.sections import WAL, Secret
from drkit.copy.run import CopyRequest, copy_backups
from drkit.escrow.bundle import read_identity
from drkit.escrow.export_bundle import compare_escrow, default_bundle_path, generated_key_path, last_export
from drkit.escrow.renew_bundle import renew_bundle
from drkit.service.monitor.deliveries import assess_deliveries
from drkit.service.monitor.notifier import Notifier
from drkit.service.status.copies import read_copy_facts
from drkit.service.status.run import read_status
from drkit.setup.chart.values import add_chart_settings, link_values, require_dead_mans_switch
from drkit.setup.checks.hetzner import check_token_scope
from drkit.setup.complete_config import (
    Ask,
    SetupChoices,
    add_basics,
    add_notification,
    add_read_token,
    add_sources,
    add_target,
    install_programs,
)
from drkit.setup.discover import READ_TOKEN_VARIABLE, TOKEN_FILE
from drkit.setup.start_jobs import start_jobs
from drkit.vault.site import Site, open_site
from drkit.verify.run import VerifyRequest, verify

SOURCES = "sources"
"""The subject of the findings about added sources."""
_FIXED_BY_A_BACKUP = ("points", "source/", "vault", "volume/", "wal/", "deep-verification", "restore to ")


def complete_config(file: Path, choices: SetupChoices, ask: Ask) -> Iterator[Finding]:
    """Add what is missing to the configuration. A part that fails does not stop the others."""
    yield from _attempt("configuration", add_basics(file, choices))
    yield from _attempt("notification", add_notification(file, choices))
    yield from _attempt(SOURCES, add_sources(file, ask))
    yield from _attempt("nodes", install_programs(file, ask))
    target = list(_attempt("target", add_target(file, choices)))
    yield from target
    yield from _attempt("token", add_read_token(file, choices.read_token))
    if load_config(file).kubernetes:
        yield from _attempt("chart", add_chart_settings(file))
        yield from _attempt("chart", link_values(file, Path.cwd()))
    if choices.token and not any(step.is_failure for step in target) and file.with_name(TOKEN_FILE).exists():
        config = load_config(file)
        yield check_token_scope(config, choices.token, f"stored: {TOKEN_FILE}").replace(subject="token")
        if config.cluster.token == Secret(file=file.with_name(TOKEN_FILE)):
            message = "backups use it too, but need only a read-only one"
            hint = f"{READ_TOKEN_VARIABLE}=… drkit init"
            yield Finding(severity=Severity.NOTE, subject="token", message=message, hint=hint)


def protect(file: Path, reporter: Reporter, *, has_new_sources: bool, may_ask: bool) -> Iterator[Finding]:
    """Back up, test a restore, export a bundle, test the notification and start the schedule, each if it is due.

    Raises:
        ConfigurationError: the Helm chart would have no dead man's switch.
        DrkitError: nothing could be backed up.
    """
    site = open_site(file, claim_name=True)
    if site.config.kubernetes:
        require_dead_mans_switch(site.config)
        if site.config.wal_databases:  # the archiver would create it only after the bundle was exported without its key
            site.vaults[WAL].create()
    if has_new_sources or _needs_backup(site, reporter):
        report = backup(site, BackupRequest(), lambda _: None, reporter)
        if report.has_failures:
            yield Finding(subject="backup", message="the backup is incomplete", hint="drkit check")
        else:
            yield Finding(severity=Severity.OK, subject="backup", message=f"backed up as {report.id}")
        site = open_site(file)  # the first backup has created the signing key
        yield from _attempt("verification", _verify(site, reporter))
    yield from _attempt("escrow", _export_bundle(site))
    yield from _attempt("copies", _make_first_copies(site, reporter))
    yield from _attempt("notification", _send_test(site, reporter))
    for step in start_jobs(file, reporter, may_ask=may_ask):
        # A host without systemd can still run the scheduler in another way.
        yield step.replace(severity=Severity.WARNING) if step.is_failure and not site.config.kubernetes else step


def _needs_backup(site: Site, reporter: Reporter) -> bool:
    status, _ = read_status(site, reporter)
    # With the chart, only the cluster archives WAL.
    fixed = tuple(subject for subject in _FIXED_BY_A_BACKUP if subject != "wal/" or not site.config.kubernetes)
    return any(finding.is_failure and finding.subject.startswith(fixed) for finding in status.findings)


def _attempt(subject: str, messages: Iterator[str]) -> Iterator[Finding]:
    try:
        for message in messages:
            yield Finding(severity=Severity.OK, subject=subject, message=message)
    except DrkitError as error:
        process.check_interrupt()
        yield Finding.from_error(error, subject)
    except (OSError, process.DeadlineExceeded) as error:
        yield Finding(subject=subject, message=str(error))


def _verify(site: Site, reporter: Reporter) -> Iterator[str]:
    report = verify(site, VerifyRequest(deep=True), reporter)
    if report.error:
        raise report.error
    for failure in report.failures[:1]:
        raise VerificationFailed(f"{failure.subject}: {failure.message}", "drkit verify --deep")
    if report.verified:
        yield "the backup was restored in a test"


def _export_bundle(site: Site) -> Iterator[str]:
    config = site.config
    key = generated_key_path(site.config, site.file)
    identity = read_identity(key) if key.exists() else None
    last = last_export(config.cluster.name).read()
    if (identity and last and not last.opened) or compare_escrow(config, read_config_text(site.file)).is_failure:
        bundle = site.file.parent / default_bundle_path(config)
        renew_bundle(config, site.file, bundle, identity)
        yield f"escrow bundle{', opened in a test' if identity else ''}: {bundle}"


def _make_first_copies(site: Site, reporter: Reporter) -> Iterator[str]:
    if due := [copy.name for copy in read_copy_facts(site) if not copy.points]:
        for error in copy_backups(site, CopyRequest(names=due), SystemClock(), reporter).errors[:1]:
            raise error
        yield f"copied to {', '.join(due)}, under a lock"


def _send_test(site: Site, reporter: Reporter) -> Iterator[str]:
    config = site.config
    clock = SystemClock()
    if config.notify.urls and any(assess_deliveries(config, clock.now())):
        Notifier(config, clock, reporter).send_test()
        yield "sent a test message: make sure that it has arrived"

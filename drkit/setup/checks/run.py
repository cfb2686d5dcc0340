"""``drkit setup check``: collect the checks that apply to a configuration and run them concurrently.

A check fails by raising an error. Otherwise it returns a finding, or just the message of its success.
``CheckRunner`` runs each check in a thread with a timeout, and turns every outcome into a finding.
"""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path
from typing import Self

from pydantic import computed_field

from drkit.backup.recovery_key.check import check_recovery
from drkit.backup.recovery_key.key import read_record
from drkit.cluster import host_keys
from drkit.common import process
from drkit.common.check_runner import UNTRUSTED_HOST_KEY, CheckRunner, CheckSpec, RunningCheck, passed, skipped, warning
from drkit.common.errors import DrkitError, HostKeyError, NoRepository, PreflightFailed, UsageError
from drkit.common.findings import Finding, Severity
from drkit.common.progress import make_reporter
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.restore.engine.assess_plan import assess_targets
from drkit.restore.engine.open_backups import backups_of
from drkit.setup.checks import hetzner, service, vaults
from drkit.setup.checks.cluster import cluster_access_checks
from drkit.setup.checks.copies import copy_checks
from drkit.setup.checks.credentials import local_credential_checks
from drkit.setup.checks.dns import dns_checks
from drkit.setup.checks.ssh_keys import ssh_key_checks
from drkit.setup.checks.volume_access import volume_access_checks
from drkit.sources.postgres.checks import database_checks, replication_checks, scratch_checks
from drkit.vault.borg import BORG
from drkit.vault.borg_command import UNSUPPORTED_BORG_HINT
from drkit.vault.points import signing
from drkit.vault.site import open_site

_SELF_TEST_SECONDS = 60.0

_log = logging.getLogger(__name__)


class CheckReport(Value):
    """One finding for each check. ``ok`` is false if a check failed."""

    ok: bool
    checks: list[Finding]

    @classmethod
    def of(cls, checks: list[Finding]) -> Self:
        return cls(ok=not any(check.is_failure for check in checks), checks=checks)

    @property
    def exit_code(self) -> int:
        """The exit code of the first failed check, or 0."""
        return next((check.exit_code for check in self.checks if check.is_failure), 0)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        errors_first = sorted(self.checks, key=lambda check: check.severity is not Severity.ERROR)
        return "; ".join(f"{check.subject}: {check.message}" for check in errors_first)


def run_all_checks(config: Config, file: Path) -> CheckReport:
    """Run all checks and return the results in the order in which a backup depends on them.

    Args:
        file: the ``drkit.yaml`` that ``config`` was read from.
    """
    runner = CheckRunner()
    running_basic = runner.start(_basic_checks(config))
    running_other = runner.start(_other_checks(config, file))

    # This lists the nodes through the API while the other checks run.
    cluster_checks, cluster_findings = _collect_cluster_checks(config)
    running_cluster = runner.start(cluster_checks)

    results = _wait_for(running_basic)
    results += cluster_findings
    results += _wait_for(running_cluster)
    results += _wait_for(running_other)

    # These start only now, because a Storage Box accepts only ten connections at a time.
    running_security = runner.start(_security_checks(config, file))
    results += _wait_for(running_security)

    # These follow the other checks of the vaults, because they read the topology from a vault.
    running_availability = runner.start([*hetzner.availability_checks(config), *dns_checks(config)])
    results += _wait_for(running_availability)

    if config.targets or config.cluster.is_configured:
        if any(result.is_failure for result in _wait_for(running_basic)):
            _log.info("not checking the restores: the check of Borg, a vault or the signing key has failed")
        else:
            results += _check_restores(file)

    results.append(_check_recovery_key(file).replace(subject="recovery key"))

    checks = [running.check for running in (*running_basic, *running_other, *running_security)]
    return CheckReport.of(_without_repeated_causes(results, checks))


def run_target_checks(config: Config) -> CheckReport:
    """Check that the targets' machines can be ordered. Warnings become failures, so that the scheduler reports them."""
    running = CheckRunner().start(hetzner.availability_checks(config))

    results = []
    for result in _wait_for(running):
        if result.severity is Severity.WARNING:
            results.append(result.replace(severity=Severity.ERROR, exit_code=PreflightFailed.exit_code))
        else:
            results.append(result)

    return CheckReport.of(results)


def _basic_checks(config: Config) -> list[CheckSpec]:
    """Return the checks of what every backup and every restore needs."""
    return [
        CheckSpec("borg", _check_borg, timeout_exit_code=PreflightFailed.exit_code),
        *vaults.repository_checks(config),
        CheckSpec("signing key", partial(_check_signing_key, config)),
    ]


def _other_checks(config: Config, file: Path) -> list[CheckSpec]:
    return [
        *database_checks(config),
        *replication_checks(config),
        *scratch_checks(config),
        *vaults.storage_checks(config),
        *copy_checks(config, file),
        *hetzner.storage_box_checks(config),
        *hetzner.token_checks(config),
        *hetzner.target_checks(config),
        *service.drill_checks(config, file),
        *service.health_checks(config),
    ]


def _security_checks(config: Config, file: Path) -> list[CheckSpec]:
    return [*ssh_key_checks(config), *volume_access_checks(config), *local_credential_checks(config, file)]


def _collect_cluster_checks(config: Config) -> tuple[list[CheckSpec], list[Finding]]:
    """Return the checks of the cluster and no finding, or else no checks and a finding that explains why."""
    if config.cluster.kubeconfig is None and not config.cluster.servers:
        message = "no cluster.kubeconfig and no cluster.servers: only databases with a connection string are backed up"
        finding = skipped(message) if config.databases else warning(message, "add cluster: {kubeconfig: …}")
        return [], [finding.replace(subject="cluster")]

    try:
        return cluster_access_checks(config), []
    except DrkitError as error:
        return [], [Finding.from_error(error, "cluster")]


def _wait_for(running: list[RunningCheck]) -> list[Finding]:
    return [check.wait() for check in running]


def _without_repeated_causes(results: list[Finding], checks: list[CheckSpec]) -> list[Finding]:
    """Report an untrusted host key once, although every check that connects to its host runs into it.

    The hint names the key's fingerprint, so results with the same hint are about the same key, and the first one stays.
    A check that depends on an affected one, as ``storage of vault X`` does on ``vault X``, stays only if it has failed.
    """
    untrusted = [result for result in results if result.code == UNTRUSTED_HOST_KEY]
    untrusted_subjects = {result.subject for result in untrusted}
    dependents = {check.name for check in checks if check.depends_on in untrusted_subjects}

    first_with_hint: dict[str, Finding] = {}
    for result in untrusted:
        first_with_hint.setdefault(result.hint, result)

    reported = []
    for result in results:
        repeats_advice = result.hint in first_with_hint and first_with_hint[result.hint] is not result
        is_consequence = result.subject in dependents and not result.is_failure
        if not (repeats_advice or is_consequence):
            reported.append(result)

    return reported


def _check_borg() -> str:
    """Return Borg's version. This also runs Borg's self-test, which other commands skip to save 0.1 s."""
    result = process.run([*BORG, "--version"], deadline=_SELF_TEST_SECONDS, env=process.clean_environment())
    if result.status != 0:
        raise PreflightFailed(f"borg does not work: {process.tail(result.stderr)}", UNSUPPORTED_BORG_HINT)

    return result.stdout.decode().strip()


def _check_signing_key(config: Config) -> str:
    trusted_keys = signing.load_verifier(config).keys
    if not trusted_keys:
        return "none yet, the first backup creates it"
    return f"trusted: {', '.join(sorted(trusted_keys))}"


def _check_restores(file: Path) -> list[Finding]:
    """Assess a restore to each target. There is nothing to assess before the first backup."""
    try:
        site = open_site(file, lock_wait=1)
        backups = backups_of(site, site.list_backups(""), make_reporter())  # "" selects all vaults and copies
        return assess_targets(backups)
    except NoRepository:
        return []
    except DrkitError as error:
        return [warning(f"cannot be checked: {error.message}", error.hint).replace(subject="restore")]


def _check_recovery_key(file: Path) -> Finding:
    """Warn if a new machine would not get everything. Errors only warn too: another check reports their cause."""
    try:
        read_record(file)  # its error has a better hint than the finding
        recovery = check_recovery(open_site(file))
    except DrkitError as error:
        return warning(f"cannot be checked: {error.message}", error.hint)

    for finding in recovery.findings:
        if finding.is_failure:
            return warning(finding.message, finding.hint)
    return passed(f"{recovery.name} would get all current keys")


def trust_vault_host_keys(config: Config, fingerprint: str) -> list[str]:
    """Trust the host key with this fingerprint for every vault that offers it, and return the known_hosts lines.

    Raises:
        UsageError: no vault is reached over SSH.
        HostKeyError: no vault offers the key.
    """
    remote_vaults = [vault for vault in config.vaults.values() if vault.is_remote]
    if not remote_vaults:
        raise UsageError("no vault is reached over SSH, so there is no host key to accept")

    accepted_lines: list[str] = []
    last_error: HostKeyError | None = None
    for vault in remote_vaults:
        try:
            key = host_keys.trust_host_key(vault.url, vault.ssh, fingerprint)
        except HostKeyError as error:
            last_error = error  # the vaults may be on different machines
        else:
            accepted_lines.append(key.line)

    if not accepted_lines and last_error is not None:
        raise last_error
    return accepted_lines

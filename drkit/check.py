"""Collect the checks that apply to a configuration and run them concurrently."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from drkit import process
from drkit.checks import credentials, databases, hetzner, metrics, scratch, targets, tokens, vault_access, vaults
from drkit.checks.pages import looks
from drkit.checks.result import Look, Result
from drkit.checks.together import Together
from drkit.config.load import read_text
from drkit.errors import DrkitError, HostKeyError, PreflightFailed, UsageError
from drkit.points import signing
from drkit.vault import hostkeys
from drkit.vault.borg import find_borg

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.config.model import Config

_SELF_TEST_SECONDS = 60.0


def everything(config: Config, file: Path | None = None) -> list[Result]:
    """Run all checks and return the results in the order in which a backup depends on them."""
    check_runner = Together()
    basic_checks = [
        Look("borg", _borg, late_code=PreflightFailed.exit_code),
        *vaults.looks(config),
        Look("signing key", partial(_signing_key, config)),
    ]
    running_basic = check_runner.begin(basic_checks)
    running_other = check_runner.begin(
        [
            *databases.looks(config),
            *vaults.places(config),
            *hetzner.storage_boxes(config),
            *tokens.looks(config),
            *targets.looks(config),
            *_drills(config, file),
            *looks(config),
            *scratch.looks(config),
            *metrics.looks(config),
        ]
    )
    # This lists the nodes through the API while the other checks run.
    cluster, cluster_errors = _cluster(config)
    running_cluster = check_runner.begin(cluster)
    results = [*(check.end() for check in running_basic), *cluster_errors]
    results += [check.end() for check in [*running_cluster, *running_other]]
    # Last, because a Storage Box accepts only ten connections at a time.
    security = check_runner.begin([*vault_access.looks(config), *credentials.looks(config, file)])
    results += [check.end() for check in security]
    # After the other checks of the vaults, because it reads the topology from them.
    results += [check.end() for check in check_runner.begin(hetzner.offers(config))]
    return results if file is None else [*results, _escrow(config, read_text(file))]


def target_offers(config: Config) -> list[Result]:
    """Check that the targets' servers can be ordered. Warnings are failures, so that the scheduler reports them."""
    results = [check.end() for check in Together().begin(hetzner.offers(config))]
    return [
        replace(result, ok=False, exit_code=PreflightFailed.exit_code) if result.warning else result
        for result in results
    ]


def _escrow(config: Config, text: str) -> Result:
    """Check the key escrow. Errors become warnings, because another check reports the same cause."""
    from drkit.keys.standing import stand  # noqa: PLC0415 - slow to import

    try:
        status = stand(config, text)
    except DrkitError as error:
        return Result("escrow", ok=True, said=f"cannot be checked: {error.message}", hint=error.hint, warning=True)
    return Result("escrow", ok=True, said=status.said, hint=status.hint, warning=not status.ok)


def _cluster(config: Config) -> tuple[list[Look], list[Result]]:
    """Return the cluster checks, or a result that explains why there are none."""
    if config.cluster.kubeconfig is None and not config.cluster.servers:
        message = "no cluster.kubeconfig and no cluster.servers: only databases with a connection string are backed up"
        return [], [Result("cluster", ok=True, said=message, hint="add cluster: {kubeconfig: …}", warning=True)]
    from drkit.checks import cluster  # noqa: PLC0415 - slow to import, and only needed with a cluster

    try:
        return cluster.looks(config), []
    except DrkitError as error:
        return [], [Result("cluster", ok=False, said=error.message, hint=error.hint, exit_code=error.exit_code)]


def _drills(config: Config, file: Path | None) -> list[Look]:
    from drkit.checks import drills  # noqa: PLC0415 - see above

    return drills.looks(config, file)


def _borg() -> str:
    """Return Borg's version. This also runs Borg's self-test, which other commands skip to save 0.1 s."""
    result = process.run([find_borg(), "--version"], deadline=_SELF_TEST_SECONDS, env=process.clean_environment())
    if result.status != 0:
        raise PreflightFailed(f"borg does not work: {process.tail(result.stderr)}", "reinstall borgbackup")
    return result.stdout.decode().strip()


def _signing_key(config: Config) -> str:
    trusted = signing.verifier(config).keys
    if not trusted:
        return "none yet, the first backup creates it"
    return f"trusted: {', '.join(sorted(trusted))}"


def accept(config: Config, fingerprint: str) -> list[str]:
    """Pin the host key with this fingerprint for every vault that offers it, and return the known_hosts lines.

    Raises:
        HostKeyError: no vault offers the key.
    """
    remote = [vault for vault in config.vaults.values() if vault.is_remote]
    if not remote:
        raise UsageError("no vault is reached over SSH, so there is no host key to accept")
    accepted: list[str] = []
    last_error: HostKeyError | None = None
    for vault in remote:
        try:
            accepted.append(hostkeys.accept(vault.url, vault.ssh, fingerprint).line)
        except HostKeyError as error:
            last_error = error
    if not accepted and last_error is not None:
        raise last_error
    return accepted

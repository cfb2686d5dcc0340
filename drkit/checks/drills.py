"""What drills need: scenarios of the names that are allowed, and a watchdog that can undo what befell a machine."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from drkit.checks.result import Look, Seen
from drkit.cluster.reach import reach
from drkit.cluster.ssh import SshNode
from drkit.config.model import LOCAL
from drkit.drill.faults import armed
from drkit.drill.faults.watchdog import lacking
from drkit.drill.scenario.listing import listed, loaded
from drkit.errors import ConfigurationError, PreflightFailed
from drkit.sources.cluster import machines_of
from drkit.topology.hetzner import endpoint

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.config.model import Config


def looks(config: Config, file: Path | None) -> list[Look]:
    """Return the checks for drills. Custom scenarios are looked up next to the configuration ``file``."""
    if not config.drills.allow:
        return [Look("drills", lambda: Seen("no scenario is allowed (drills: allow)", skipped=True))]
    code = PreflightFailed.exit_code
    return [
        Look("allowed drills", partial(_allowed, config, file)),
        Look("drill watchdog", partial(_watchdog, config), late_code=code),
    ]


def _allowed(config: Config, file: Path | None) -> str:
    available = {entry.name: entry for entry in listed(file)}
    unknown = [name for name in config.drills.allow if name not in available]
    if unknown:
        raise ConfigurationError(
            f"drills.allow: unknown scenario {', '.join(unknown)}", f"choose from: {', '.join(sorted(available))}"
        )
    for entry, scenario in loaded(available[name] for name in config.drills.allow):
        if scenario.lab_only and not config.drills.in_lab:
            raise ConfigurationError(f"drills.allow: {entry.name} can only run in a lab", "remove it from the list")
    return ", ".join(config.drills.allow)


def _watchdog(config: Config) -> Seen:
    host, uses_provider = config.drills.watchdog, config.drills.provider == "hetzner"
    if host is None:
        if not uses_provider:
            return Seen("not configured, and not needed without a provider", skipped=True)
        message = "not configured: drills that power off a node are refused"
        return Seen(message, warning=True, hint="set drills.watchdog to a host with curl and systemd, or to `local`")
    if host == LOCAL:
        return Seen("this machine")
    # If the watchdog is a cluster node, use its configured address.
    addresses = {machine.name: machine.address for machine in machines_of(config.cluster, None)}
    node = reach(host, addresses.get(host, host), config.cluster.ssh)
    try:
        problem = lacking(node, endpoint()) if uses_provider else armed.missing(node)
    finally:
        if isinstance(node, SshNode):
            node.close()
    if problem:
        raise PreflightFailed(f"watchdog {host}: {problem}", "fix this on the host, or choose another host")
    return Seen(f"{host}: reachable and able to revert faults")

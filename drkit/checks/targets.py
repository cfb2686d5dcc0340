"""Whether a restore could make the machines of each target: what only an emergency would find out otherwise."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from drkit.checks.result import Look, Seen
from drkit.errors import ConfigurationError
from drkit.restore.machines import public_key, way

if TYPE_CHECKING:
    from drkit.config.model import Config, Target

_AS_IT_WAS = ("server_type", "location", "image")
"""Target settings that default to the backed-up values. Backups record them only with ``cluster.token``."""


def looks(config: Config) -> list[Look]:
    """Return a check for each target whose servers drkit creates."""
    return [
        Look(f"target {name}", partial(_see, config, name, target), late_code=ConfigurationError.exit_code)
        for name, target in config.clusters.items()
        if target.makes_machines
    ]


def _see(config: Config, name: str, target: Target) -> Seen:
    public_key(f"clusters.{name}", way(target.ssh, config.cluster.ssh, makes=True))
    unknown = [key for key in _AS_IT_WAS if getattr(target, key) is None]
    if target.provider == "hetzner" and unknown and config.cluster.token is None:
        message = f"{', '.join(unknown)}: not set, and backups record the current values only with cluster.token"
        return Seen(
            message, warning=True, hint=f"add them to clusters.{name}, or set cluster: {{token: …}} before the next backup"
        )
    return Seen("an SSH key for new servers is configured")

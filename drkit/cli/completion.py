"""Shell completion of targets, vaults, jobs, modes, runbooks and scenarios.

Pressing Tab never opens a vault or fetches a secret.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from drkit.common.errors import DrkitError

if TYPE_CHECKING:
    from drkit.config.model import Config


_SAFE_NAME = re.compile(r"\w[\w./-]*")
"""Shells evaluate what they complete, so a name with any other character is not offered."""


def complete_targets(ctx: typer.Context) -> list[str]:
    """Return the configured restore targets."""
    config = _load_config(ctx)
    return _safe_names(config.targets) if config else []


def complete_vaults(ctx: typer.Context) -> list[str]:
    """Return the configured vaults."""
    config = _load_config(ctx)
    return _safe_names(config.vaults) if config else []


def complete_copies(ctx: typer.Context) -> list[str]:
    """Return the configured locked copies."""
    config = _load_config(ctx)
    return _safe_names(config.copies) if config else []


def complete_vaults_and_copies(ctx: typer.Context) -> list[str]:
    """Return all that a restore can read from."""
    return [*complete_vaults(ctx), *complete_copies(ctx)]


def complete_jobs(ctx: typer.Context) -> list[str]:
    """Return the jobs that ``schedule once`` can run."""
    from drkit.service.schedule.jobs import configured_jobs

    config = _load_config(ctx)
    if config is None:
        return []

    any_file = Path()  # the jobs' names do not depend on the path of the configuration
    return _safe_names(job.name for job in configured_jobs(config, any_file))


def complete_modes() -> list[str]:
    """Return the modes of a cluster's restore."""
    return ["etcd", "manifests"]


def complete_scenarios(ctx: typer.Context) -> list[str]:
    """Return the built-in scenarios and the user's own."""
    from drkit.availability.drill.scenario_files import find_scenarios

    with suppress(DrkitError):
        return _safe_names(scenario.name for scenario in find_scenarios(_config_file(ctx)))
    return []


def complete_runbooks() -> list[str]:
    """Return the names of the runbooks."""
    from drkit.availability.audit.runbook_pages import load_pages

    return _safe_names(page.situation for page in load_pages())


def _safe_names(names: Iterable[str]) -> list[str]:
    return sorted({name for name in names if _SAFE_NAME.fullmatch(name)})


def _config_file(ctx: typer.Context) -> Path | None:
    from drkit.common.config_location import find_config

    option = ctx.params.get("config_file")
    named_file = Path(option).expanduser() if option else None

    with suppress(DrkitError):
        return find_config(named_file)
    return None


def _load_config(ctx: typer.Context) -> Config | None:
    """Return the configuration for the command line so far, or None if it is missing or invalid."""
    from drkit.config.loader import load_config

    with suppress(DrkitError):
        if file := _config_file(ctx):
            return load_config(file)
    return None

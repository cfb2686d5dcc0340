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
"""Shells evaluate completions."""


def complete_targets(ctx: typer.Context) -> list[str]:
    """Return the configured restore targets."""
    config = _load_config(ctx)
    return _safe_names(config.targets if config else ())


def complete_vaults(ctx: typer.Context) -> list[str]:
    """Return the configured vaults."""
    config = _load_config(ctx)
    return _safe_names(config.vaults if config else ())


def complete_copies(ctx: typer.Context) -> list[str]:
    """Return the configured locked copies."""
    config = _load_config(ctx)
    return _safe_names(config.copies if config else ())


def complete_vaults_and_copies(ctx: typer.Context) -> list[str]:
    """Return all that a restore can read from."""
    return [*complete_vaults(ctx), *complete_copies(ctx)]


def complete_jobs(ctx: typer.Context) -> list[str]:
    """Return the jobs that ``schedule once`` can run."""
    from drkit.service.schedule.jobs import configured_jobs, find_job

    config = _load_config(ctx)
    if config is None:
        return []
    jobs = (*configured_jobs(config, Path()), find_job(config, Path(), "backup"))
    return _safe_names(job.name for job in jobs if job)


def complete_modes() -> list[str]:
    """Return the modes of a cluster's restore."""
    return ["etcd", "manifests"]


def complete_scenarios(ctx: typer.Context) -> list[str]:
    """Return the built-in scenarios and the user's own."""
    from drkit.drill.scenario_files import find_scenarios

    with suppress(DrkitError):
        return _safe_names(scenario.name for scenario in find_scenarios(_config_file(ctx)))
    return []


def complete_runbooks() -> list[str]:
    """Return the names of the runbooks."""
    from drkit.audit.runbook_pages import load_pages, runbook_directory

    return _safe_names(page.situation for page in load_pages(runbook_directory()))


def _safe_names(names: Iterable[str]) -> list[str]:
    return sorted(set(filter(_SAFE_NAME.fullmatch, names)))


def _config_file(ctx: typer.Context) -> Path | None:
    from drkit.common.config_location import find_config

    option = ctx.params.get("config_file")
    with suppress(DrkitError):
        return find_config(Path(option).expanduser() if option else None)
    return None


def _load_config(ctx: typer.Context) -> Config | None:
    from drkit.config.loader import load_config

    with suppress(DrkitError):
        if file := _config_file(ctx):
            return load_config(file)
    return None

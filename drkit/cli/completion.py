"""Shell completion of recovery points, sources, targets, vaults, jobs, modes, runbooks and scenarios.

Pressing Tab never opens a vault or fetches a secret. Points and sources are those that the last command saw.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from drkit.common.errors import DrkitError

if TYPE_CHECKING:
    from drkit.common.config.model import Config


_SAFE_NAME = re.compile(r"\w[\w./-]*")
"""Shells evaluate completions, and an attacker can choose a database's name."""


def cache_names(config: Config, sources_by_point: Mapping[str, Iterable[str]], *, add: bool = False) -> None:
    """Replace or extend the points and sources that are completed. A cache that cannot be written is ignored."""
    from drkit.common import state

    with suppress(OSError):
        cached = state.read_strings(_cache_file(config))
        names = {point: " ".join(_safe_names(sources)) for point, sources in sources_by_point.items()}
        if names != cached:
            state.write_durably(_cache_file(config), json.dumps(cached | names if add else names))


def complete_points(ctx: typer.Context) -> list[str]:
    """Return ``latest`` and the known point ids."""
    return ["latest", *_safe_names(_cached_names(ctx))]


def complete_sources(ctx: typer.Context) -> list[str]:
    """Return the sources of the known points, and their kinds."""
    names = " ".join(_cached_names(ctx).values()).split()
    return _safe_names([*names, *(name.partition("/")[0] for name in names)])


def complete_targets(ctx: typer.Context) -> list[str]:
    """Return the configured restore targets."""
    config = _load_config(ctx)
    return _safe_names(config.targets if config else ())


def complete_vaults(ctx: typer.Context) -> list[str]:
    """Return the configured vaults."""
    config = _load_config(ctx)
    return _safe_names(config.vaults if config else ())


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
    from drkit.common.config.loader import find_config

    option = ctx.params.get("config_file")
    with suppress(DrkitError):
        return find_config(Path(option).expanduser() if option else None)
    return None


def _load_config(ctx: typer.Context) -> Config | None:
    from drkit.common.config.loader import load_config

    with suppress(DrkitError):
        if file := _config_file(ctx):
            return load_config(file)
    return None


def _cached_names(ctx: typer.Context) -> dict[str, str]:
    from drkit.common import state

    config = _load_config(ctx)
    return state.read_strings(_cache_file(config)) if config else {}


def _cache_file(config: Config) -> Path:
    from drkit.common import state
    from drkit.vault.points.archive_names import slug

    return state.cache_dir() / f"completion-{slug(config.cluster.name)}.json"

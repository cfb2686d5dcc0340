"""Whether a scratch PostgreSQL can be had, without which ``verify --deep`` opens no dump."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.checks.result import Look, Seen
from drkit.errors import PreflightFailed
from drkit.postgres import programs
from drkit.postgres.scratch import container
from drkit.sandbox import command

if TYPE_CHECKING:
    from drkit.config.model import Config

_HINT = "for verify --deep: install postgresql-VERSION (no service is needed), or a Docker engine for this user"


def looks(config: Config) -> list[Look]:
    """Return the check that ``verify --deep`` can start a scratch PostgreSQL server."""
    return [Look("scratch PostgreSQL", lambda: _see(config))]


def _see(config: Config) -> Seen:
    majors = programs.servers(tuple(config.postgresql.bin_dirs))
    engine = container.engine_version()
    if not majors:
        if engine:
            return Seen(f"no server programs; all versions in containers (Docker {engine})")
        return Seen("no server programs, and no container engine", warning=True, hint=_HINT)
    try:
        sandbox = command.find()
    except PreflightFailed as error:
        if engine:
            return Seen(f"all versions in containers (Docker {engine}), because {error.message}")
        return Seen(f"verify --deep will refuse to run: {error.message}", warning=True, hint=error.hint)
    installed = f"server programs of {', '.join(map(str, majors))}, sandboxed with {sandbox.mechanism} and seccomp"
    if not sandbox.contains_signals:
        return Seen(
            f"{installed}; code in a dump could kill other processes of this user",
            warning=True,
            hint="install bubblewrap and allow user namespaces, or upgrade to Linux 6.12 or newer",
        )
    others = f"other versions in containers (Docker {engine})" if engine else "no container engine for other versions"
    return Seen(f"{installed}; {others}")

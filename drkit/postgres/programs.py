"""Find PostgreSQL's programs by version, and help start a local server."""

from __future__ import annotations

import functools
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import process
from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

_PLACES = (
    "/usr/lib/postgresql/*/bin",
    "/usr/pgsql-*/bin",
    "/opt/homebrew/opt/postgresql@*/bin",
    "/usr/local/pgsql/bin",
)
_VERSION = re.compile(r"\(PostgreSQL\) (\d+)")


def client(program: str, server_major: int, extra: Iterable[Path] = ()) -> str:
    """Return the path of ``program`` in the lowest major version that is at least the server's.

    pg_dump refuses servers newer than itself (pg_dump, "Notes").

    Raises:
        PreflightFailed: no compatible version is installed.
    """
    compatible = {version: path for version, path in _installed(program, tuple(extra)) if version >= server_major}
    if not compatible:
        available = ", ".join(str(version) for version, _ in _installed(program, tuple(extra))) or "none"
        raise PreflightFailed(
            f"{program} of PostgreSQL {server_major} or newer is missing (found: {available})",
            f"install it (Debian: postgresql-client-{server_major}) or add its directory to postgresql.bin_dirs",
        )
    return compatible[min(compatible)]


def server(major: int, extra: Iterable[Path] = ()) -> Path | None:
    """Return the directory with the server programs of exactly this major version, if installed."""
    for version, path in _installed("initdb", tuple(extra)):
        directory = Path(path).parent
        if version == major and (directory / "postgres").exists():
            return directory
    return None


def servers(extra: Iterable[Path] = ()) -> list[int]:
    """Return the major versions whose server programs are installed."""
    bin_dirs = tuple(extra)
    return sorted({major for major, _ in _installed("initdb", bin_dirs) if server(major, bin_dirs) is not None})


@functools.cache
def _installed(program: str, extra: tuple[Path, ...]) -> Sequence[tuple[int, str]]:
    """Return the preferred path of ``program`` for each installed major version."""
    candidates = [directory / program for directory in extra]
    for pattern in _PLACES:
        candidates += sorted(Path("/").glob(f"{pattern.lstrip('/')}/{program}"))
    candidates += [Path(part) / program for part in os.environ.get("PATH", "").split(os.pathsep) if part]
    by_version: dict[int, str] = {}
    for path in candidates:
        if os.access(path, os.X_OK) and path.is_file():  # is_file() raises in a directory that cannot be entered
            version = _major(path)
            if version is not None:
                by_version.setdefault(version, str(path))
    return sorted(by_version.items())


def _major(path: Path) -> int | None:
    directory = re.fullmatch(r"/usr/lib/postgresql/(\d+)/bin/[^/]+", str(path))
    if directory:  # Debian's path contains the version, which saves 0.1 s
        return int(directory[1])
    if path.resolve().name == "pg_wrapper":  # Debian's wrapper for the same programs
        return None
    try:
        result = process.run([str(path), "--version"], deadline=10, env=process.clean_environment())
    except (OSError, process.DeadlineExceeded):
        return None
    match = _VERSION.search(result.stdout.decode(errors="replace"))
    return int(match[1]) if match else None

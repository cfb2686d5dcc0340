"""Find PostgreSQL's programs by version, and help start a local server."""

from __future__ import annotations

import functools
import os
import pwd
import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path

from drkit.cluster.sql.connection import Dsn
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.waiting import poll
from drkit.sources.postgres.details import DumpDetails

_BIN_DIR_PATTERNS = (
    "/usr/lib/postgresql/*/bin",
    "/usr/pgsql-*/bin",
    "/opt/homebrew/opt/postgresql@*/bin",
    "/usr/local/pgsql/bin",
)
_VERSION = re.compile(r"\(PostgreSQL\) (\d+)")

START_SECONDS = 60.0


def major_version(version: str) -> int:
    """Return the major version of ``17.2`` or ``18beta1``."""
    return int(re.split(r"\D", version)[0] or 0)


def describe_outdated_dump(client: str, server: str) -> str:
    """Return a warning if pg_dump is an older minor release than the server, given texts such as ``17.2 (Debian)``."""
    ours, theirs = (re.search(r"(\d+)\.(\d+)", version) for version in (client, server))
    if not ours or not theirs or ours[1] != theirs[1] or int(ours[2]) >= int(theirs[2]):
        return ""
    return f"pg_dump {ours[0]} is older than the server ({theirs[0]}); update it (Debian: postgresql-client-{ours[1]})"


def client_major(details: DumpDetails) -> int:
    """Return the oldest version of pg_restore that reads a dump, given the dump's details from the descriptor."""
    return major_version(details.versions.pg_dump or details.versions.postgresql)


def find_client(program: str, server_major: int, extra: Iterable[Path] = ()) -> str:
    """Return the path of ``program`` in the lowest major version that is at least the server's.

    pg_dump refuses servers newer than itself (pg_dump, "Notes").

    Raises:
        PreflightFailed: no compatible version is installed.
    """
    compatible = {version: path for version, path in _find_installed(program, tuple(extra)) if version >= server_major}
    if not compatible:
        available = ", ".join(str(version) for version, _ in _find_installed(program, tuple(extra))) or "none"
        raise PreflightFailed(
            f"{program} of PostgreSQL {server_major} or newer is missing (found: {available})",
            f"install it (Debian: postgresql-client-{server_major}) or add its directory to postgresql.bin_dirs",
        )
    return compatible[min(compatible)]


def missing_clients(major: int, extra: Iterable[Path] = ()) -> list[str]:
    """Return the programs for backup and restore that are not installed in exactly this major version."""
    return [name for name in ("pg_dump", "pg_restore") if major not in dict(_find_installed(name, tuple(extra)))]


def find_server_bin_dir(major: int, extra: Iterable[Path] = ()) -> Path | None:
    """Return the directory with the server programs of exactly this major version, if installed."""
    for version, path in _find_installed("initdb", tuple(extra)):
        directory = Path(path).parent
        if version == major and (directory / "postgres").exists():
            return directory
    return None


def installed_server_versions(extra: Iterable[Path] = ()) -> list[int]:
    """Return the major versions whose server programs are installed."""
    bin_dirs = tuple(extra)
    return sorted(
        {major for major, _ in _find_installed("initdb", bin_dirs) if find_server_bin_dir(major, bin_dirs) is not None}
    )


def _find_installed(program: str, extra: tuple[Path, ...]) -> Sequence[tuple[int, str]]:
    """Return the preferred path of ``program`` for each installed major version."""
    candidates = [directory / program for directory in extra]
    for pattern in _BIN_DIR_PATTERNS:
        candidates += sorted(Path("/").glob(f"{pattern.lstrip('/')}/{program}"))
    candidates += [Path(part) / program for part in os.environ.get("PATH", "").split(os.pathsep) if part]
    by_version: dict[int, str] = {}
    for path in candidates:
        if os.access(path, os.X_OK) and path.is_file():  # is_file() raises in a directory that cannot be entered
            version = _installed_version(path)
            if version is not None:
                by_version.setdefault(version, str(path))
    return sorted(by_version.items())


@functools.cache
def _installed_version(path: Path) -> int | None:
    directory = re.fullmatch(r"/usr/lib/postgresql/(\d+)/bin/[^/]+", str(path))
    if directory:  # Debian's path contains the version, which saves 0.1 s
        return int(directory[1])
    if path.resolve().name == "pg_wrapper":  # Debian's wrapper for the same programs
        return None
    match = _VERSION.search(version_output(path))
    return int(match[1]) if match else None


def version_output(path: Path) -> str:
    """Return what a program prints for ``--version``, or an empty string if it does not run."""
    try:
        result = process.run([str(path), "--version"], deadline=10, env=process.clean_environment())
    except (OSError, process.DeadlineExceeded):
        return ""
    return result.stdout.decode(errors="replace")


def unprivileged_user() -> str | None:
    """Return the user to run PostgreSQL as if drkit is root, which PostgreSQL refuses; otherwise ``None``."""
    if os.geteuid() != 0:
        return None
    try:
        return pwd.getpwnam("postgres").pw_name
    except KeyError:
        return "nobody"


def wait_until_ready(dsn: Dsn, server: subprocess.Popen[bytes], log: Path) -> None:
    """Wait until the server accepts connections.

    Raises:
        DrkitError: the server exited or timed out. The message includes the end of its log.
    """
    import psycopg  # noqa: PLC0415 - slow import

    def connection_error() -> Exception | None:  # a successful connection is the only sign of readiness
        try:
            dsn.connect().close()
        except psycopg.OperationalError as error:
            return error
        return None

    last = poll(
        connection_error,
        until=lambda error: error is None or server.poll() is not None,
        seconds=START_SECONDS,
        interval=0.05,
    )
    if last is not None:
        raise DrkitError(f"PostgreSQL did not start\n{process.tail(log.read_text(errors='replace'))}") from last

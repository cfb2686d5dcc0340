"""Find PostgreSQL's programs by version, and help start a PostgreSQL server on this machine.

Programs are searched in the ``extra`` directories (``postgresql.bin_dirs`` in ``drkit.yaml``), then where packages
usually install them, on ``PATH``, and among drkit's downloads. For each major version, the first match is used.
"""

from __future__ import annotations

import functools
import os
import re
import subprocess
from collections.abc import Collection, Iterable
from pathlib import Path

from drkit.cluster.sql.connection import Dsn
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.waiting import poll
from drkit.sources.downloads.catalog import POSTGRESQL_EXTENSIONS, postgresql_download
from drkit.sources.downloads.consent import may_download, with_download_hint
from drkit.sources.downloads.store import downloaded_bin_dirs, ensure_download
from drkit.sources.postgres.details import DumpDetails

_BIN_DIR_PATTERNS = (
    "/usr/lib/postgresql/*/bin",
    "/usr/pgsql-*/bin",
    "/usr/local/pgsql/bin",
)
_DEBIAN_PROGRAM = re.compile(r"/usr/lib/postgresql/(?P<major>\d+)/bin/[^/]+")
_VERSION_OUTPUT = re.compile(r"\(PostgreSQL\) (?P<major>\d+)")
_RELEASE = re.compile(r"(?P<major>\d+)\.(?P<minor>\d+)")

START_SECONDS = 60.0
"""How long an empty PostgreSQL server may take to accept connections."""


def major_version(version: str) -> int:
    """Return the major version of ``17.2`` or ``18beta1``, or 0 if the text does not start with a digit."""
    leading_digits = re.split(r"\D", version)[0]
    return int(leading_digits or 0)


def describe_outdated_dump(client: str, server: str) -> str:
    """Return a warning if pg_dump is an older minor release than the PostgreSQL server, or else an empty string.

    Both arguments are texts that contain a version, such as ``17.2 (Debian)``.
    """
    client_release = _RELEASE.search(client)
    server_release = _RELEASE.search(server)
    if client_release is None or server_release is None:
        return ""

    major = client_release["major"]
    is_outdated = major == server_release["major"] and int(client_release["minor"]) < int(server_release["minor"])
    if not is_outdated:
        return ""

    return (
        f"pg_dump {client_release.group()} is older than the server ({server_release.group()});"
        f" update it (Debian: postgresql-client-{major})"
    )


def client_major(details: DumpDetails) -> int:
    """Return the oldest version of pg_restore that reads a dump, given the dump's details from the descriptor."""
    return major_version(details.versions.pg_dump or details.versions.postgresql)


def find_client(program: str, server_major: int, extra: Iterable[Path] = ()) -> str:
    """Return the path of ``program`` in the lowest major version that is at least the server's.

    pg_dump refuses servers newer than itself (pg_dump, "Notes"). If the program is missing, drkit downloads it
    with the user's consent.

    Raises:
        PreflightFailed: no compatible version is installed, or its download has failed.
    """
    installed = _find_installed(program, tuple(extra))
    compatible = [major for major in installed if major >= server_major]
    if compatible:
        return installed[min(compatible)]

    download = postgresql_download(server_major)
    if bin_dir := ensure_download(download):
        return str(bin_dir / program)

    hint = f"install it (Debian: postgresql-client-{server_major}) or add its directory to postgresql.bin_dirs"
    available = ", ".join(map(str, installed)) or "none"
    raise PreflightFailed(
        f"{program} of PostgreSQL {server_major} or newer is missing (found: {available})",
        with_download_hint(download, hint),
    )


def awaits_download(program: str, server_major: int, extra: Iterable[Path] = ()) -> bool:
    """Return whether ``find_client`` would start a download. A check must not wait for that."""
    is_installed = any(major >= server_major for major in _find_installed(program, tuple(extra)))
    return not is_installed and may_download(postgresql_download(server_major))


def missing_clients(major: int, extra: Iterable[Path] = ()) -> list[str]:
    """Return the programs for backup and restore that are not installed in exactly this major version."""
    return [name for name in ("pg_dump", "pg_restore") if major not in _find_installed(name, tuple(extra))]


def find_server_bin_dir(major: int, extra: Iterable[Path] = ()) -> Path | None:
    """Return the directory with the server programs of exactly this major version, if installed."""
    initdb = _find_installed("initdb", tuple(extra)).get(major)
    if initdb is None:
        return None

    directory = Path(initdb).parent
    return directory if (directory / "postgres").exists() else None


def ensure_server_bin_dir(major: int, extra: Iterable[Path], extensions: Collection[str]) -> Path | None:
    """Do what ``find_server_bin_dir`` does, but download the version if it, or one of the extensions, is missing.

    Raises:
        PreflightFailed: the download has failed.
    """
    installed = find_server_bin_dir(major, extra)
    available = POSTGRESQL_EXTENSIONS.keys() & extensions
    if installed is not None and all(_has_extension(installed, major, name) for name in available):
        return installed

    return ensure_download(postgresql_download(major, extensions)) or installed


def likely_extensions(major: int, extra: Iterable[Path]) -> list[str]:
    """Return the extensions to download for a base backup, which does not record the ones that it uses.

    Those are all that are available. But the machine's own installation gives way only where it did so for a dump.
    """
    installed = find_server_bin_dir(major, extra)
    downloads = downloaded_bin_dirs(f"postgresql-{major}*")
    if installed is None or installed in downloads:
        return list(POSTGRESQL_EXTENSIONS)

    return [name for name in POSTGRESQL_EXTENSIONS if any(_has_extension(path, major, name) for path in downloads)]


def _has_extension(bin_dir: Path, major: int, name: str) -> bool:
    if _DEBIAN_PROGRAM.fullmatch(str(bin_dir / "postgres")):
        share = Path(f"/usr/share/postgresql/{major}")
    else:
        share = bin_dir.resolve().with_name("share")

    control = f"extension/{name}.control"
    return (share / control).exists() or any(share.glob(f"p*sql*/{control}"))  # postgresql or pgsql


def installed_server_versions(extra: Iterable[Path] = ()) -> list[int]:
    """Return the major versions whose server programs are installed, oldest first."""
    bin_dirs = tuple(extra)
    return [major for major in _find_installed("initdb", bin_dirs) if find_server_bin_dir(major, bin_dirs) is not None]


def _find_installed(program: str, extra: tuple[Path, ...]) -> dict[int, str]:
    """Return the preferred path of ``program`` for each installed major version, oldest first."""
    candidates = [directory / program for directory in extra]
    for pattern in _BIN_DIR_PATTERNS:
        candidates += sorted(Path("/").glob(f"{pattern.lstrip('/')}/{program}"))
    candidates += [Path(part) / program for part in os.environ.get("PATH", "").split(os.pathsep) if part]
    candidates += [directory / program for directory in downloaded_bin_dirs("postgresql-*")]

    by_version: dict[int, str] = {}
    for path in candidates:
        if os.access(path, os.X_OK) and path.is_file():  # is_file() raises in a directory that cannot be entered
            version = _installed_version(path)
            if version is not None:
                by_version.setdefault(version, str(path))

    return dict(sorted(by_version.items()))


@functools.cache
def _installed_version(path: Path) -> int | None:
    """Return a program's major version, or None if the program is to be ignored."""
    # Debian's path contains the version. Not running the program saves 0.1 s.
    if debian := _DEBIAN_PROGRAM.fullmatch(str(path)):
        return int(debian["major"])

    # Debian's wrapper only starts one of those same programs.
    if path.resolve().name == "pg_wrapper":
        return None

    printed = _VERSION_OUTPUT.search(version_output(path))
    return int(printed["major"]) if printed else None


def version_output(path: Path) -> str:
    """Return what a program prints for ``--version``, or an empty string if it does not run."""
    try:
        result = process.run([str(path), "--version"], deadline=10, env=process.clean_environment())
    except (OSError, process.DeadlineExceeded):
        return ""

    return result.stdout.decode(errors="replace")


def wait_until_ready(dsn: Dsn, server: subprocess.Popen[bytes], log: Path) -> None:
    """Wait up to ``START_SECONDS`` until the PostgreSQL server accepts connections.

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

    def is_ready_or_exited(error: Exception | None) -> bool:
        return error is None or server.poll() is not None

    last_error = poll(connection_error, until=is_ready_or_exited, seconds=START_SECONDS, interval=0.05)
    if last_error is not None:
        end_of_log = process.tail(log.read_text(errors="replace"))
        raise DrkitError(f"PostgreSQL did not start\n{end_of_log}") from last_error

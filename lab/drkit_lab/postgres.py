"""A temporary PostgreSQL server on loopback with password authentication."""

from __future__ import annotations

import os
import pwd
import secrets
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

from drkit.cluster.sql.connection import Dsn
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.programs import START_SECONDS, wait_until_ready
from drkit_lab.packages import POSTGRESQL_MAJOR
from drkit_lab.ports import free_port

_SUPERUSER = "postgres"
_SETTINGS = {"fsync": "off", "shared_buffers": "256MB", "max_wal_size": "2GB"}


@dataclass(frozen=True)
class LabPostgres:
    """A running PostgreSQL server. ``password`` is the superuser's."""

    major: int
    bin_dir: Path
    port: int
    password: str

    def dsn(self, database: str, *, user: str = _SUPERUSER, password: str | None = None) -> Dsn:
        """Return the connection parameters for a database, by default as the superuser."""
        parameters = {"host": "127.0.0.1", "port": str(self.port), "user": user, "dbname": database}
        return Dsn(parameters, self.password if password is None else password, trust_settings=True)

    def address(self, database: str, *, user: str = _SUPERUSER, password: str | None = None) -> str:
        """Return the connection URI for a database, including the password."""
        if password is None:
            password = self.password

        credentials = f"{quote(user, safe='')}:{quote(password, safe='')}"
        return f"postgresql://{credentials}@127.0.0.1:{self.port}/{quote(database, safe='')}"


def default_major() -> int:
    """Return the reference cluster's major version if its server is installed, and otherwise the newest one.

    Raises:
        PreflightFailed: no PostgreSQL server is installed.
    """
    installed = programs.installed_server_versions()
    if POSTGRESQL_MAJOR in installed:
        return POSTGRESQL_MAJOR
    if installed:
        return max(installed)

    raise PreflightFailed(
        "PostgreSQL server programs not found", "install them (Debian: postgresql), or run: make setup"
    )


@contextmanager
def server(
    directory: Path,
    major: int | None = None,
    settings: Mapping[str, str] | None = None,
    *,
    bin_dirs: Sequence[Path] = (),
) -> Iterator[LabPostgres]:
    """Run a new PostgreSQL server for the duration of the context.

    Args:
        directory: an existing directory for the data. The caller removes it.
        major: the major version. Defaults to ``default_major``.
        settings: additional settings for ``postgresql.conf``.
        bin_dirs: where to look for the programs first.

    Raises:
        PreflightFailed: this version is not installed.
        DrkitError: initdb failed.
    """
    version = default_major() if major is None else major
    bin_dir = programs.find_server_bin_dir(version, bin_dirs)
    if bin_dir is None:
        raise PreflightFailed(f"PostgreSQL {version} is not installed", f"install it (Debian: postgresql-{version})")

    # PostgreSQL refuses to run as root.
    user = unprivileged_user()
    home = directory / "postgres"
    home.mkdir()
    if user is not None:
        shutil.chown(home, user)

    instance = LabPostgres(version, bin_dir, free_port(), secrets.token_urlsafe(12))
    _initdb(instance, home, user)

    argv = [str(bin_dir / "postgres"), "-D", str(home / "data"), "-k", str(home)]
    all_settings = {**_SETTINGS, **(settings or {}), "listen_addresses": "127.0.0.1", "port": str(instance.port)}
    for name, value in all_settings.items():
        argv += ["-c", f"{name}={value}"]

    log = home / "log"
    with log.open("wb") as output:
        postgres = process.spawn(
            argv,
            env=process.clean_environment(),
            stdout=output,
            stderr=output,
            user=user,
            cwd=str(home),
        )

    try:
        wait_until_ready(instance.dsn("postgres"), postgres, log)
        yield instance
    finally:
        process.stop(postgres, grace_period=5.0)


def unprivileged_user() -> str | None:
    """Return the user to run PostgreSQL as if this process is root, which PostgreSQL refuses; otherwise ``None``."""
    if os.geteuid() != 0:
        return None

    try:
        return pwd.getpwnam("postgres").pw_name
    except KeyError:
        return "nobody"


def _initdb(instance: LabPostgres, home: Path, user: str | None) -> None:
    password_file = home / "password"
    password_file.write_text(instance.password)
    password_file.chmod(0o600)
    if user is not None:
        shutil.chown(password_file, user)

    argv = [str(instance.bin_dir / "initdb"), "-D", str(home / "data"), "-U", _SUPERUSER, "-A", "scram-sha-256"]
    argv += ["--pwfile", str(password_file), "-E", "UTF8", "--locale=C.UTF-8", "--no-sync"]
    result = process.run(argv, deadline=START_SECONDS, env=process.clean_environment(), user=user)
    password_file.unlink()

    if result.status != 0:
        raise DrkitError(f"initdb failed for the lab's PostgreSQL\n{process.tail(result.stderr)}")

"""The database programs that can be downloaded.

A version comes from a database server, which is untrusted. So it can only choose among the packages named here.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

POSTGRESQL_EXTENSIONS = {"postgis": "postgis", "vector": "pgvector"}
"""The package of each extension that can be added to PostgreSQL's own."""

_OLDEST_POSTGRESQL = 12
_SERIES = re.compile(r"[0-9]{1,3}\.[0-9]{1,3}")
_CONDA_SERVERS = {
    "mysqld": ("MySQL", ("mysql-server {series}.*", "mysql-client {series}.*")),
    "mongod": ("MongoDB", ("mongodb {series}.*", "mongo-tools")),
    "redis-server": ("Redis", ("redis-server {series}.*",)),
    "valkey-server": ("Valkey", ("valkey-server {series}.*",)),
}

_MARIADB_SUITES = {"10.11": "bookworm", "11.8": "trixie"}
"""conda-forge has no MariaDB, and each release of Debian has one series."""
_MARIADB_PACKAGES = ("mariadb-server", "mariadb-server-core", "mariadb-client", "mariadb-client-core")


class Download(NamedTuple):
    """A database server with its clients."""

    title: str
    """Such as ``MySQL 8.4``."""
    packages: tuple[str, ...]
    debian_suite: str = ""
    """Empty if the packages are conda-forge's."""

    @property
    def name(self) -> str:
        """The name of its directory, such as ``mysql-8.4``."""
        return self.title.lower().replace(" ", "-")

    @property
    def origin(self) -> str:
        return "Debian" if self.debian_suite else "conda-forge"


def postgresql_download(major: int, extensions: Collection[str] = ()) -> Download | None:
    """Return a version of PostgreSQL with those of the extensions that are available, or None if it is too old."""
    if major < _OLDEST_POSTGRESQL:
        return None

    added = [package for extension, package in POSTGRESQL_EXTENSIONS.items() if extension in extensions]
    title = f"PostgreSQL {major}"
    if added:
        title += f" with {' and '.join(added)}"

    return Download(title, (f"postgresql {major}.*", *added))


def server_download(server: str, series: str) -> Download | None:
    """Return a release series, such as ``8.4``, of a program such as ``mysqld``. Return None if no origin is known."""
    if server == "mariadbd" and series in _MARIADB_SUITES:
        return Download(f"MariaDB {series}", _MARIADB_PACKAGES, _MARIADB_SUITES[series])

    if server in _CONDA_SERVERS and _SERIES.fullmatch(series):
        product, packages = _CONDA_SERVERS[server]
        return Download(f"{product} {series}", tuple(package.format(series=series) for package in packages))

    return None

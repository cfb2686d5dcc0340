"""The databases that drkit dumps with a command.

To add one, write ``NAME.sh`` with the functions that ``common.sh`` lists, and add a line to ``PRESETS``. With a reader
in ``dump_readers.py``, drkit also notices a truncated dump and counts its records.
A server also needs a line in ``SERVERS``.
"""

from __future__ import annotations

import io
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from importlib import resources

from drkit.common.errors import ConfigurationError
from drkit.sources.commands.dump_readers import (
    DumpFormat,
    count_redis_keys,
    read_mongodb,
    read_mysql,
    read_postgres,
    read_redis,
    read_sqlite,
)
from drkit.sources.commands.mongodb_oplog import skip_view_changes

_POSTGRES_IMAGES = (
    *("postgres", "postgresql", "pgautoupgrade", "postgis", "timescaledb", "timescaledb-ha"),
    *("pgvector", "pgvecto-rs", "vchord-postgres"),
)
_MONGODB_IMAGES = ("mongo", "mongodb", "mongodb-community-server", "percona-server-mongodb")


@dataclass(frozen=True, kw_only=True)
class Preset:
    """The settings of the script that dumps and restores one kind of database.

    Attributes:
        name: empty for the user's own commands.
        unit: what the database's records are called in counts and messages.
        images: the names of the images that run such a database, without registry, owner and tag.
        is_server: the container is only a database server, so the dump replaces a backup of its volumes.
        exact: a restore yields at least the counted records. Otherwise they expire, or are not counted atomically.
        files_are_useless: a copy of the running server's files does not count as a backup.
        socket: the name of a scratch server's socket.
        rewrite: changes a dump before it is stored.
        count_in_server: takes the counts from the output of ``probe``, if ``read`` cannot count.
    """

    name: str
    file_name: str
    unit: str = "rows"
    images: tuple[str, ...] = ()
    is_server: bool = True
    exact: bool = True
    files_are_useless: bool = False
    socket: str = "s.sock"
    read: DumpFormat = field(default=lambda _: {})
    rewrite: Callable[[io.BufferedReader], Iterator[bytes]] | None = None
    count_in_server: Callable[[bytes], dict[str, int]] | None = None

    def command(self, function: str, *arguments: str, variables: Mapping[str, object] | None = None) -> list[str]:
        """Return the command that calls a function of the preset's script. No variable may hold a secret."""
        names = ["common", *(["login"] if self.is_server else []), self.name]
        if function in {"replace", "serve", "test_restore"}:
            names += [f"{self.name}_load", *(["replace"] if function == "replace" else [])]
        files = [resources.files(__package__) / f"{name}.sh" for name in names]
        lines = [f"{name}={shlex.quote(str(value or ''))}" for name, value in (variables or {}).items()]
        for file in (file for file in files if file.is_file()):
            text = file.read_text(encoding="utf-8")  # it travels in a URL, so without comments
            lines += [line for line in text.splitlines() if line and not line.lstrip().startswith("#")]
        lines += ["scratch" if function == "serve" else "log_in </dev/null", '"$@"']
        return ["sh", "-c", "\n".join(lines), "drkit", function, *arguments]


@dataclass(frozen=True)
class ServerProgram:
    """The programs that a scratch server needs besides itself, and how to get them all into ``DIR``."""

    clients: tuple[str, ...]
    installation: str


_CONDA = "run micromamba create -p DIR -c conda-forge"
SERVERS = {
    "postgres": ServerProgram(
        ("initdb", "psql", "pg_dump", "pg_dumpall"),
        "install postgresql-{series} and the extensions from apt.postgresql.org",
    ),
    "mariadbd": ServerProgram(
        ("mariadb", "mariadb-dump"), "install mariadb-server {series}, or unpack its release from mariadb.org into DIR"
    ),
    "mysqld": ServerProgram(("mysql", "mysqldump"), _CONDA + " mysql-server={series} mysql-client={series}"),
    "mongod": ServerProgram(("mongodump", "mongorestore"), _CONDA + " mongodb={series} mongo-tools"),
    "redis-server": ServerProgram(("redis-cli",), _CONDA + " redis-server={series}"),
    "valkey-server": ServerProgram(("valkey-cli",), _CONDA + " valkey-server={series}"),
}


_MYSQL = Preset(
    name="mysql", file_name="dump.sql", images=("mariadb", "mysql", "mysql-server", "percona-server"), read=read_mysql
)
_REDIS = Preset(
    name="redis",
    file_name="dump.rdb",
    unit="keys",
    images=("redis", "valkey"),
    exact=False,
    read=read_redis,
    count_in_server=count_redis_keys,
)
PRESETS = {
    "postgres": Preset(
        name="postgres",
        file_name="dump.sql",
        images=_POSTGRES_IMAGES,
        files_are_useless=True,
        socket=".s.PGSQL.5432",
        read=read_postgres,
    ),
    "mysql": _MYSQL,
    "mariadb": _MYSQL,
    "redis": _REDIS,
    "valkey": _REDIS,
    "mongodb": Preset(
        name="mongodb",
        file_name="dump.archive",
        unit="documents",
        images=_MONGODB_IMAGES,
        exact=False,
        read=read_mongodb,
        rewrite=skip_view_changes,
    ),
    "sqlite": Preset(name="sqlite", file_name="dump.sqlite", is_server=False, read=read_sqlite),
    None: Preset(name="", file_name="dump", is_server=False),
}


def find_preset(name: str | None) -> Preset:
    """Return the preset that ``command_sources`` names, or raise ``ConfigurationError``."""
    if name not in PRESETS:
        known = ", ".join(sorted(filter(None, PRESETS)))
        raise ConfigurationError(f"command_sources: there is no preset {name}", f"choose one of: {known}")
    return PRESETS[name]


def repository(image: str) -> str:
    """Return an image reference without its tag and digest."""
    owner, slash, name = image.partition("@")[0].rpartition("/")
    return owner + slash + name.partition(":")[0]


def preset_for_image(image: str) -> str | None:
    """Return the name of the preset for a database server's image."""
    name = repository(image).rpartition("/")[2]
    matches = [key for key, preset in PRESETS.items() if name in preset.images]
    return name if name in matches else next(iter(matches), None)

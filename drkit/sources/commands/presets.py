"""The databases that drkit dumps with a command.

A *preset* is a shell script that runs in the database's container, and the settings that go with it. The same script
runs a *scratch server*: a temporary database server on this machine, into which a deep verification loads the dump.

To add one, write ``NAME.sh`` with the functions that ``common.sh`` lists, and add a line to ``PRESETS``. With a reader
in ``dump_readers.py``, drkit also notices a truncated dump and counts its records.
A database server also needs a line in ``SERVERS``.
"""

from __future__ import annotations

import io
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from importlib import resources

from drkit.common.errors import ConfigurationError
from drkit.sources.commands.dump_readers import (
    DumpContents,
    DumpFormat,
    count_redis_keys,
    list_collections,
    read_mongodb,
    read_mysql,
    read_redis,
)
from drkit.sources.commands.mongodb_oplog import skip_view_changes


@dataclass(frozen=True, kw_only=True)
class Preset:
    """The settings of the script that dumps and restores one kind of database.

    Attributes:
        name: the name of the script, without ``.sh``. It is empty for the user's own commands.
        file_name: the name under which the dump is stored.
        unit: what the database's records are called in counts and messages.
        is_server: the script logs in to a database server, instead of running the user's own commands.
        exact: fewer records after a restore than at the backup mean a loss. It is false where records can expire, or
            cannot be counted at the moment of the dump.
        read: checks a dump, and counts its records.
        rewrite: changes a dump before it is stored.
        count_in_server: takes the counts from the output of ``probe``, if ``read`` cannot count.
        password_variables: those from which the usual images take the passwords of the accounts that they create.
        stores_passwords: the server keeps those with its data, instead of reading the variables at each start.
        dataset: what a load replaces one by one, and the script's ``drop`` deletes. Empty if a load replaces all data.
        list_in_dump: takes the datasets from the start of a dump, if the script's ``describe`` cannot list them.
    """

    name: str
    file_name: str
    unit: str = "rows"
    is_server: bool = True
    exact: bool = True
    read: DumpFormat = field(default=lambda _: DumpContents())
    rewrite: Callable[[io.BufferedReader], Iterator[bytes]] | None = None
    count_in_server: Callable[[bytes], dict[str, int]] | None = None
    password_variables: tuple[str, ...] = ()
    stores_passwords: bool = True
    dataset: str = ""
    list_in_dump: Callable[[io.BufferedReader], set[str]] | None = None

    @property
    def is_custom(self) -> bool:
        """Whether the script runs the user's own commands."""
        return not self.name

    def command(self, function: str, *arguments: str, variables: Mapping[str, object] | None = None) -> list[str]:
        """Return the command that calls a function of the preset's script.

        Args:
            variables: are set before the script. They become part of the command line, so none may hold a secret.
        """
        lines = []
        for name, value in (variables or {}).items():
            quoted_value = shlex.quote(str(value or ""))
            lines.append(f"{name}={quoted_value}")

        for script in self._scripts_for(function):
            lines += _read_script(script)

        if function == "serve":
            lines.append("scratch")  # it needs a temporary directory, and has no database server to log in to yet
        else:
            lines.append("log_in </dev/null")
        lines.append('"$@"')

        shell_name = "drkit"  # becomes $0
        return ["sh", "-c", "\n".join(lines), shell_name, function, *arguments]

    def _scripts_for(self, function: str) -> list[str]:
        """Return the scripts that a function needs. Later ones override the functions of earlier ones."""
        scripts = ["common"]
        if self.is_server:
            scripts.append("login")
        scripts.append(self.name)

        if function in {"replace", "serve", "test_restore"}:
            scripts.append(f"{self.name}_load")
        if function == "replace":
            scripts.append("replace")
        return scripts


def _read_script(name: str) -> list[str]:
    """Return the lines of ``NAME.sh``, if it exists. They travel in a URL, so comments and empty lines are left out."""
    file = resources.files(__package__) / f"{name}.sh"
    if not file.is_file():
        return []

    lines = file.read_text(encoding="utf-8").splitlines()
    return [line for line in lines if line and not line.lstrip().startswith("#")]


SERVERS = {
    "mariadbd": ("mariadb", "mariadb-dump"),
    "mysqld": ("mysql", "mysqldump"),
    "mongod": ("mongodump", "mongorestore"),
    "redis-server": ("redis-cli",),
    "valkey-server": ("valkey-cli",),
}
"""The program of each database server, and the clients that its script calls."""

CUSTOM_COMMANDS = Preset(name="", file_name="dump", is_server=False)
_MYSQL = Preset(
    name="mysql",
    file_name="dump.sql",
    read=read_mysql,
    password_variables=("MARIADB_PASSWORD", "MARIADB_ROOT_PASSWORD", "MYSQL_PASSWORD", "MYSQL_ROOT_PASSWORD"),
    dataset="database",
)
_REDIS = Preset(
    name="redis",
    file_name="dump.rdb",
    unit="keys",
    exact=False,
    read=read_redis,
    count_in_server=count_redis_keys,
    password_variables=("REDIS_PASSWORD", "VALKEY_PASSWORD"),
    stores_passwords=False,
)
PRESETS = {
    "mysql": _MYSQL,
    "mariadb": _MYSQL,
    "redis": _REDIS,
    "valkey": _REDIS,
    "mongodb": Preset(
        name="mongodb",
        file_name="dump.archive",
        unit="documents",
        exact=False,
        read=read_mongodb,
        rewrite=skip_view_changes,
        password_variables=(
            "MONGO_INITDB_ROOT_PASSWORD",
            "MONGODB_INITDB_ROOT_PASSWORD",
            "MONGODB_BACKUP_PASSWORD",
            "MONGODB_PASSWORD",
            "MONGODB_ROOT_PASSWORD",
        ),
        dataset="collection",
        list_in_dump=list_collections,
    ),
    None: CUSTOM_COMMANDS,
}
"""The presets by the value of ``preset`` in ``drkit.yaml``."""


def find_preset(name: str | None) -> Preset:
    """Return the preset that ``command_sources`` names, or raise ``ConfigurationError``."""
    if name not in PRESETS:
        choices = ", ".join(sorted(key for key in PRESETS if key))
        raise ConfigurationError(f"command_sources: there is no preset {name}", f"choose one of: {choices}")

    return PRESETS[name]

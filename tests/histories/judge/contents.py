"""Read the values in a directory or a Kubernetes object, whether it is live or comes from a backup."""

from __future__ import annotations

import os
import re
import shutil
import sqlite3
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Object = dict[str, Any]
Values = frozenset[str]

VALUE = re.compile(r"\b(?:written|streamed)-[a-z0-9]+-\d+\b")
"""Matches what a write stores, such as ``written-app1-7``. A *streamed* value was written during a command."""
SERVER_DIRECTORY = "server"
"""The data directory of a database server, in its volume. It counts as one file, whose values are the rows."""

CONTROL_FILE = "global/pg_control"
LOST_CONTROL_FILE = "global/pg_control.lost"
"""A broken PostgreSQL server has this in the place of the other. It does not start, but an expert can read its rows."""
DAMAGED = "damaged-database"
"""The only value of an SQLite database whose rows cannot be read."""
_SQLITE_LOGS = ("-wal", "-shm", "-journal")
_WORK_IN_PROGRESS = (".drkit-restore", "drkit-saved-")
_SCRATCH_USER = 65534
_SECONDS = 120


@dataclass(kw_only=True)
class DatabasePrograms:
    """Runs the programs of PostgreSQL and MariaDB that ``environment`` leads to."""

    environment: Mapping[str, str]
    _rows_by_version: dict[tuple[Path, int], Values] = field(default_factory=dict)

    def run(self, *argv: str, stdin: bytes = b"", user: int | None = None) -> str:
        done = subprocess.run(
            argv,
            input=stdin,
            env=self.environment,
            cwd="/",
            user=user,
            capture_output=True,
            timeout=_SECONDS,
            check=False,
        )
        assert done.returncode == 0, f"{argv}: {done.stderr.decode(errors='replace')}"
        return done.stdout.decode(errors="replace")

    def query_postgres(self, sockets: Path, database: str, query: str) -> list[str]:
        options = (f"--host={sockets}", "--username=postgres", "--no-align", "--tuples-only")
        return self.run("psql", *options, f"--command={query}", database).split()

    def read_server(self, directory: Path, sockets: Path | None = None) -> Values:
        """Return the rows of a server's data directory.

        Args:
            sockets: where the server listens, if it is running. Otherwise a server is started on a copy of the files.
        """
        if not any(directory.iterdir()):
            return frozenset()

        is_postgres = (directory / "PG_VERSION").exists()

        if sockets is None:
            return self._read_stopped_server(directory, is_postgres=is_postgres)
        if is_postgres:
            return frozenset(self.query_postgres(sockets, "app", "select value from notes"))

        options = ("--no-defaults", f"--socket={sockets}/mariadb", "--user=root", "--skip-column-names")
        return frozenset(self.run("mariadb", *options, "--execute=select value from app.notes").split())

    def _read_stopped_server(self, directory: Path, *, is_postgres: bool) -> Values:
        last_change = max(file.lstat().st_ctime_ns for file in directory.rglob("*"))
        version = (directory, last_change)

        if version not in self._rows_by_version:
            with tempfile.TemporaryDirectory() as scratch:
                self.run("cp", "--recursive", str(directory), f"{scratch}/copy")
                self.run("chown", "--recursive", str(_SCRATCH_USER), scratch)

                dump = self._dump_postgres if is_postgres else self._dump_mariadb
                self._rows_by_version[version] = frozenset(VALUE.findall(dump(Path(scratch, "copy"))))

        return self._rows_by_version[version]

    def _dump_postgres(self, copy: Path) -> str:
        (copy / "postmaster.pid").unlink(missing_ok=True)
        if (copy / LOST_CONTROL_FILE).exists():
            (copy / LOST_CONTROL_FILE).rename(copy / CONTROL_FILE)

        query = b"select value from notes\n"

        return self.run("postgres", "--single", "-F", "-D", str(copy), "app", stdin=query, user=_SCRATCH_USER)

    def _dump_mariadb(self, copy: Path) -> str:
        output = copy.with_name("rows")
        query = f"select value into outfile '{output}' from app.notes;\n"
        options = ("--innodb-log-file-size=4M", "--innodb-data-file-path=ibdata1:3M:autoextend", "--bootstrap")

        # The server's user may be unable to enter the directory of the programs, so root starts it.
        self.run("mariadbd", "--no-defaults", "--user=root", f"--datadir={copy}", *options, stdin=query.encode())
        return output.read_text()


def read_files(root: Path, read_server: Callable[[Path], Values]) -> Iterator[tuple[Path, Values]]:
    """Yield each file below a directory, with its values. Those of a database are its rows."""
    for parent, directories, files in os.walk(root):
        directories[:] = [name for name in directories if not name.startswith(_WORK_IN_PROGRESS)]

        if SERVER_DIRECTORY in directories:
            directories.remove(SERVER_DIRECTORY)
            yield Path(parent, SERVER_DIRECTORY), read_server(Path(parent, SERVER_DIRECTORY))

        for name in files:
            file = Path(parent, name)
            if file.suffix == ".db":
                yield file, _read_sqlite(file)
            elif not name.endswith(_SQLITE_LOGS) and not name.startswith(_WORK_IN_PROGRESS):
                yield file, frozenset(file.read_text(errors="replace").split())


def _read_sqlite(file: Path) -> Values:
    """Read a copy, because opening the original would move the commits out of its log."""
    with tempfile.TemporaryDirectory() as scratch:
        for part in (file, Path(f"{file}-wal")):
            if part.exists():
                shutil.copy(part, scratch)

        try:
            with closing(sqlite3.connect(Path(scratch, file.name))) as database:
                return frozenset(value for (value,) in database.execute("select value from notes"))
        except sqlite3.DatabaseError as error:
            return frozenset({DAMAGED}) if error.sqlite_errorcode == sqlite3.SQLITE_CORRUPT else frozenset()


KINDS = {
    "Namespace": "/api/v1/namespaces",
    "ConfigMap": "/api/v1/configmaps",
    "Secret": "/api/v1/secrets",
    "Service": "/api/v1/services",
    "PersistentVolumeClaim": "/api/v1/persistentvolumeclaims",
    "PersistentVolume": "/api/v1/persistentvolumes",
    "Deployment": "/apis/apps/v1/deployments",
    "StatefulSet": "/apis/apps/v1/statefulsets",
}
"""The collection of each kind that the owner creates."""


def name_object(kind: str, item: Object) -> str:
    """Return a name such as ``Deployment app1/web`` or ``Namespace app1``."""
    metadata = item["metadata"]
    if "namespace" in metadata:
        return f"{kind} {metadata['namespace']}/{metadata['name']}"
    return f"{kind} {metadata['name']}"


def read_object(kind: str, item: Object) -> Values:
    """Return what the owner has set in an object. Each value starts with the object's name, which makes it unique."""
    settings = {"exists": "yes", **item.get("data", {})}

    for key, value in item["metadata"].get("annotations", {}).items():
        if key in {"note", "drkit.dev/backup", "drkit.dev/exclude"}:
            settings[key] = value

    if "template" in item.get("spec", {}):
        settings["replicas"] = item["spec"]["replicas"]
        settings["image"] = item["spec"]["template"]["spec"]["containers"][0]["image"]

    return frozenset(f"{name_object(kind, item)} {key}={value}" for key, value in settings.items())

"""The databases that drkit dumps with a command, and the readers that check each dump and count its records.

Each preset has a shell script of the same name in this package. Dumps are untrusted input.
"""

from __future__ import annotations

import io
import re
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from tempfile import gettempdir
from typing import Any

from drkit.common.errors import VerificationFailed
from drkit.common.sqlite_sandbox import count_sqlite_rows
from drkit.common.tar import TarInput

_MONGODB_IMAGES = ("mongo", "mongodb", "mongodb-community-server", "percona-server-mongodb")


OPLOG = ".oplog"
"""The collection of a MongoDB archive that holds the writes from the time of the dump."""
_BLOCK = 1024 * 1024
_MAX_TABLES, _MAX_NAME = 20_000, 255
_MAX_DOCUMENT_BYTES = 17 * 1024 * 1024
_IDENTIFIER = rb"`(?:[^`]|``)++`"
_INSERT = re.compile(rb"INSERT INTO %b (?:\((?:%b|, )++\) )?VALUES" % (_IDENTIFIER, _IDENTIFIER))
_NAMESPACE = re.compile(rb"\x02db\0.{4}([^\0]*)\0\x02collection\0.{4}([^\0]*)\0\x08EOF\0(.)", re.DOTALL)


@dataclass(frozen=True, kw_only=True)
class Preset:
    """The settings of the script that dumps and restores one kind of database.

    Attributes:
        name: empty for the user's own commands.
        unit: what the database's records are called in counts and messages.
        images: the names of the images that run such a database, without registry, owner and tag.
        is_server: the container is only a database server, so the dump replaces a backup of its volumes.
        exact: a restore yields at least the counted records. Otherwise they expire, or are not counted atomically.
    """

    name: str
    file_name: str
    unit: str = "rows"
    images: tuple[str, ...] = ()
    is_server: bool = True
    exact: bool = True

    def command(self, function: str, *arguments: str) -> list[str]:
        """Return the command that calls a function of the preset's script."""
        names = ["common", self.name, "replace" if function == "replace" else ""]
        files = [resources.files(__package__) / f"{name}.sh" for name in names if name]
        lines = [line for file in files for line in file.read_text(encoding="utf-8").splitlines()]
        script = "\n".join(line for line in lines if line and not line.lstrip().startswith("#"))  # it travels in a URL
        return ["sh", "-c", f'{script}\n"$@"', "drkit", function, *arguments]


_MYSQL = Preset(name="mysql", file_name="dump.sql", images=("mariadb", "mysql", "mysql-server", "percona-server"))
_REDIS = Preset(name="redis", file_name="dump.rdb", unit="keys", images=("redis", "valkey"), exact=False)
PRESETS = {
    "mysql": _MYSQL,
    "mariadb": _MYSQL,
    "redis": _REDIS,
    "valkey": _REDIS,
    "mongodb": Preset(name="mongodb", file_name="dump.archive", unit="documents", images=_MONGODB_IMAGES, exact=False),
    "sqlite": Preset(name="sqlite", file_name="dump.sqlite", is_server=False),
    None: Preset(name="", file_name="dump", is_server=False),
}


def repository(image: str) -> str:
    """Return an image reference without its tag and digest."""
    owner, slash, name = image.partition("@")[0].rpartition("/")
    return owner + slash + name.partition(":")[0]


def preset_for_image(image: str) -> str | None:
    """Return the name of the preset for a database server's image."""
    name = repository(image).rpartition("/")[2]
    matches = [key for key, preset in PRESETS.items() if name in preset.images]
    return name if name in matches else next(iter(matches), None)


class _RawReader(io.RawIOBase):
    def __init__(self, source: TarInput) -> None:
        self._source = source

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        block = self._source.read(len(buffer))
        buffer[: len(block)] = block
        return len(block)


def count_records(preset: str, source: TarInput) -> dict[str, int]:
    """Read a dump to its end and return the records by table. Redis and custom dumps have no tables.

    Raises:
        VerificationFailed: the dump is empty, truncated or damaged.
    """
    readers = {"mysql": _read_mysql, "mongodb": _read_mongodb, "redis": _read_redis, "sqlite": _read_sqlite}
    dump: io.BufferedReader = io.BufferedReader(_RawReader(source), _BLOCK)
    try:
        if not dump.peek(1):
            raise VerificationFailed("the dump is empty")
        return readers[preset](dump) if preset else {}
    finally:
        while dump.read(_BLOCK):  # the producer reports its exit status only after its output
            pass


def _add_table(counts: dict[str, int], name: bytes) -> str:
    if len(counts) > _MAX_TABLES:
        raise VerificationFailed(f"the dump has more than {_MAX_TABLES} tables", "use commands instead of a preset")
    table = name[:_MAX_NAME].decode(errors="replace")
    counts.setdefault(table, 0)
    return table


def _read_mysql(dump: io.BufferedReader) -> dict[str, int]:
    counts: dict[str, int] = {}
    database, table, last = b"", "", b""
    while line := dump.readline(_BLOCK):
        last = line
        if table and (insert := _INSERT.match(line)):
            counts[table] += _count_rows(line[insert.end() :], dump)
        elif match := re.fullmatch(rb"USE `(.+)`;\n", line):
            database = match[1]
        elif match := re.fullmatch(rb"LOCK TABLES `(.+)` WRITE;\n", line):
            table = _add_table(counts, database + b"." + match[1])
        elif line == b"UNLOCK TABLES;\n":
            table = ""
    if last != b"-- end of dump\n":
        raise VerificationFailed("the SQL dump is truncated")
    return counts


def _count_rows(text: bytes, dump: io.BufferedReader) -> int:
    """Count the opening parentheses outside of strings, up to the end of an INSERT statement."""
    rows, in_string, escape = 0, 0, b""
    while text:
        plain = (escape + text).replace(b"\\\\", b"").replace(b"\\'", b"")
        parts = plain.split(b"'")
        outside = b"".join(parts[in_string::2])
        rows += outside.count(b"(")
        if b";" in outside:
            break
        in_string = (in_string + len(parts) - 1) % 2
        escape = b"\\" if plain.endswith(b"\\") else b""
        text = dump.readline(_BLOCK)
    return rows


def _read_mongodb(dump: io.BufferedReader) -> dict[str, int]:
    """Read a prelude, then blocks of documents (github.com/mongodb/mongo-tools, common/archive/spec.md)."""
    if dump.read(4) != b"\x6d\xe2\x99\x81":
        raise VerificationFailed("not a mongodump archive")
    while _next_document(dump):
        pass
    counts: dict[str, int] = {}
    finished = set()
    while dump.peek(1):
        header = _NAMESPACE.match(_next_document(dump))
        if header is None:
            raise VerificationFailed("the mongodump archive has an invalid block")
        collection = _add_table(counts, header[1] + b"." + header[2])
        if header[3] == b"\1":
            finished.add(collection)
        while _next_document(dump):
            counts[collection] += 1
    if not counts or finished != counts.keys():
        raise VerificationFailed("the mongodump archive is truncated")
    return {name: count for name, count in counts.items() if not name.startswith(("admin.system.", "config."))}


def _next_document(dump: io.BufferedReader) -> bytes:
    """Return a BSON document without its length, or no bytes at the end of a block."""
    prefix = dump.read(4)
    if prefix == b"\xff\xff\xff\xff":
        return b""
    size = int.from_bytes(prefix, "little") - 4
    if not 0 < size <= _MAX_DOCUMENT_BYTES or len(document := dump.read(size)) != size:
        raise VerificationFailed("the mongodump archive is truncated")
    return document


def _read_redis(dump: io.BufferedReader) -> dict[str, int]:
    magic, tail = dump.read(6), b""
    while block := dump.read(_BLOCK):
        tail = (tail + block)[-9:]  # the end marker and a checksum
    if not (magic.startswith((b"REDIS", b"VALKEY")) and tail.startswith(b"\xff")):
        raise VerificationFailed("not an RDB snapshot, or a truncated one")
    return {}


def count_redis_keys(keyspace: bytes) -> dict[str, int]:
    """Return the number of keys that never expire in each database, from ``INFO keyspace``."""
    rows = re.findall(rb"^(db\d{1,9}):keys=(\d{1,18}),expires=(\d{1,18})", keyspace, re.MULTILINE)
    return {name.decode(): int(keys) - int(expiring) for name, keys, expiring in rows if keys != expiring}


def _read_sqlite(dump: io.BufferedReader) -> dict[str, int]:
    counts: dict[str, int] = {}
    for name, rows in count_sqlite_rows(dump, Path(gettempdir())).items():
        counts[_add_table(counts, name.encode(errors="replace"))] += rows
    return counts

"""Find out whether the embedded datastore of a k3s server is damaged, by reading its files over SSH.

k3s may be running, or failing and starting again. A read that overlaps with a write can look like damage. So damage
counts only if the *version* of the files, a checksum from the node, is the same before and after the read. Files that
change during every attempt count as intact, because k3s is evidently working with them.
"""

from __future__ import annotations

import io
import logging
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import BinaryIO

from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.k3s_settings import read_output
from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.common.state import workspace
from drkit.sources.k3s.datastore.bbolt import CorruptDatabase
from drkit.sources.k3s.datastore.embedded import fingerprint_sqlite
from drkit.sources.k3s.datastore.etcd_snapshot import check_database
from drkit.sources.k3s.datastore.etcd_wal import check_wal_file
from drkit.sources.volumes.agent.sqlite_wal import WAL_HEADER_BYTES, write_committed_pages

_ATTEMPTS = 3

# Paths below the database directory.
_ETCD_MEMBER = "etcd/member"
_ETCD_DATABASE = "etcd/member/snap/db"
_ETCD_WAL = "etcd/member/wal"
_SQLITE_DATABASE = "state.db"

# Arguments: DIRECTORY PATTERNS. A file in a directory that the user may not enter must not count as missing.
_LIST_SCRIPT = """
parent=$1
until [ -e "$parent" ]; do parent=$(dirname "$parent"); done
cd "$parent" || exit 1
[ "$parent" = "$1" ] || exit 0
for path in $2; do
    if [ -e "$path" ]; then echo "$path"; fi
done
"""

# Each commit of bbolt changes one of the first two pages, which have at most 64 KiB each.
_BBOLT_VERSION_SCRIPT = 'head -c 131072 -- "$1" | cksum'
# etcd writes only to the last file.
_WAL_VERSION_SCRIPT = 'cd "$1" && for last in *.wal; do echo "$last"; done && cksum <"$last"'
# While the WAL has one header, SQLite only appends to it, and writes only pages from it to the database. A copy of the
# database is then consistent with a later copy of the WAL.
_SQLITE_VERSION_SCRIPT = f'if [ -s "$1-wal" ]; then head -c {WAL_HEADER_BYTES} -- "$1-wal"; else cksum <"$1"; fi'

_log = logging.getLogger(__name__)


def find_damage(node: Node, settings: K3sSettings) -> str:
    """Return why the node's embedded datastore is damaged or missing. Empty if it is intact, or if it is external.

    This changes nothing on the node, and k3s may be running.

    Raises:
        SourceFailed: the files cannot be read, so they may be intact.
    """
    if settings.endpoint:
        return ""

    directory = settings.database_directory
    present = _list_files(node, directory, [_ETCD_MEMBER, _ETCD_DATABASE, _SQLITE_DATABASE])

    if _ETCD_DATABASE in present:
        database = f"{directory}/{_ETCD_DATABASE}"
        damage = _judge(node, database, _check_bbolt, _BBOLT_VERSION_SCRIPT)
        return damage or _judge_wal(node, f"{directory}/{_ETCD_WAL}")

    if _ETCD_MEMBER in present:
        return f"{directory}/{_ETCD_DATABASE} is missing"

    if _SQLITE_DATABASE in present:
        return _judge(node, f"{directory}/{_SQLITE_DATABASE}", _check_sqlite, _SQLITE_VERSION_SCRIPT)

    return f"{directory} has no datastore"


def _judge_wal(node: Node, directory: str) -> str:
    if not _list_files(node, directory, ["*.wal"]):
        return f"{directory} has no write-ahead log"

    return _judge(node, directory, _check_wal, _WAL_VERSION_SCRIPT)


def _judge(node: Node, path: str, check: Callable[[Node, str], None], version_script: str) -> str:
    """Return the damage that ``check`` finds in an attempt during which the files do not change."""
    read_version = partial(read_output, node, ["sh", "-c", version_script, "sh", path])

    for _ in range(_ATTEMPTS):
        version = read_version()
        try:
            check(node, path)
        except (CorruptDatabase, VerificationFailed) as error:
            if read_version() == version:
                return f"{path}: {error}"
        except SourceFailed:
            if read_version() == version:  # otherwise k3s may have deleted a file that it no longer needs
                raise
        else:
            return ""

        _log.info("%s on %s has changed while it was read", path, node.name)

    return ""


def _check_bbolt(node: Node, path: str) -> None:
    with _reading(node, path) as source:
        check_database(source)


def _check_wal(node: Node, directory: str) -> None:
    names = sorted(_list_files(node, directory, ["*.wal"]))
    checksum = 0

    for name in names:
        try:
            with _reading(node, f"{directory}/{name}") as source:
                checksum = check_wal_file(source, checksum, is_last=name == names[-1])
        except CorruptDatabase as error:
            raise CorruptDatabase(f"{name}: {error}") from error


def _check_sqlite(node: Node, path: str) -> None:
    parent = Path(gettempdir())

    try:
        with (
            workspace(parent) as directory,
            (directory / "database").open("w+b") as database,
            (directory / "wal").open("w+b") as wal,
        ):
            _download(node, path, database)
            _download(node, f"{path}-wal", wal)

            if wal.tell() >= WAL_HEADER_BYTES:
                with suppress(ValueError):  # SQLite ignores a WAL whose header is invalid
                    write_committed_pages(wal.fileno(), database.fileno())

            database.seek(0)
            fingerprint_sqlite(database, parent)
    except OSError as error:
        raise SourceFailed(f"cannot copy {path} to {parent}: {error}", "set TMPDIR to a larger disk") from error


def _download(node: Node, path: str, file: BinaryIO) -> None:
    with _reading(node, path) as source:
        shutil.copyfileobj(source, file)

    file.flush()


def _list_files(node: Node, directory: str, patterns: Sequence[str]) -> list[str]:
    listing = read_output(node, ["sh", "-c", _LIST_SCRIPT, "sh", directory, " ".join(patterns)])
    return listing.decode(errors="replace").splitlines()


@contextmanager
def _reading(node: Node, path: str) -> Iterator[BinaryIO]:
    """Stream a file, which is empty if it is missing. A failed transfer raises ``SourceFailed``, and is no damage."""
    argv = ["sh", "-c", 'if [ -e "$1" ]; then exec cat -- "$1"; fi', "sh", path]

    with node.open(argv) as output, io.BufferedReader(io.FileIO(output.fileno(), closefd=False)) as source:
        try:
            yield source
        finally:
            has_ended = not source.peek()
            if has_ended:
                output.finish()

"""SQLite, as k3s's kine keeps it: its online backup on the node, checked there, streamed out, and removed."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit.datastore import header
from drkit.datastore.embedded import see_identity
from drkit.errors import SourceFailed, VerificationFailed
from drkit.sources.passing import Copied, Incoming, passing
from drkit.workspace import workspace

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from drkit.cluster.node import Node, Output
    from drkit.datastore.bolt import Source
    from drkit.datastore.look import Seen
    from drkit.sources.passing import Passing, Prepared, Write

_BACKUP_SECONDS = 1800.0
_BLOCK = 256 * 1024

QUERIES = (
    "pragma integrity_check(1)",
    "select count(*) from kine",
    "select coalesce(max(id), 0) from kine",
    (
        "select coalesce(group_concat(name, ' '), '') from"
        " (select name, max(id), deleted from kine where name glob '/bootstrap/*' group by name) where deleted = 0"
    ),
)
"""The fingerprint queries, one output line each. Each row is a revision (github.com/k3s-io/kine, pkg/drivers)."""

_BACKUP = """
import sqlite3, sys
source = sqlite3.connect("file:state.db?mode=ro", uri=True, timeout=60)
copy = sqlite3.connect(sys.argv[1])
source.backup(copy)
copy.execute("pragma journal_mode = delete")
for query in sys.argv[2:]:
    print(copy.execute(query).fetchone()[0])
copy.close()
"""

# The file name contains the PID of its creator, so that the next run can recognize leftovers.
_SCRIPT = """
backup=$1 point=$2
cd "$3" || exit 1
shift 3
umask 077
for path in state.db.drkit-[0-9]*-*; do
    number=${path#state.db.drkit-}
    number=${number%%-*}
    if [ -e "$path" ] && ! grep -q state.db.drkit "/proc/$number/cmdline" 2>/dev/null; then rm -f -- "$path"; fi
done
require_space state.db .
copy=state.db.drkit-$$-$point
remove() {
    trap "" TERM HUP INT PIPE
    rm -f -- "$copy" "$copy-journal" "$copy-wal" "$copy-shm"
}
trap remove EXIT
# A signal may arrive during the EXIT trap, and a plain "exit" would abort the cleanup.
trap 'remove; exit 143' TERM HUP INT PIPE
if command -v python3 >/dev/null && python3 -c 'import sqlite3' 2>/dev/null; then
    facts=$(python3 -c "$backup" "$copy" "$@") || exit 1
elif command -v sqlite3 >/dev/null; then
    sqlite3 -bail state.db '.timeout 60000' ".backup $copy" || exit 1
    sqlite3 -bail "$copy" 'pragma journal_mode = delete' >/dev/null || exit 1
    facts=$(for query; do sqlite3 -bail "$copy" "$query" || exit 1; done) || exit 1
else
    echo 'neither python3 with its module sqlite3 nor the command sqlite3 is installed' >&2
    exit 1
fi
printf '%s\\n%s\\n' "$facts" "$(wc -c <"$copy")"
cat -- "$copy"
"""


@dataclass(frozen=True)
class SqliteFacts:
    """The newest revision, row count and bootstrap keys of a SQLite datastore."""

    revision: int
    rows: int
    bootstrap: tuple[str, ...]


def understood(lines: Sequence[str]) -> SqliteFacts:
    """Parse the output of ``SQLITE_QUERIES``.

    Raises:
        VerificationFailed: the database is damaged, or is not kine's.
    """
    integrity, rows, revision, names = lines
    if integrity != "ok" or not rows.isdecimal() or not revision.isdecimal():
        raise VerificationFailed(f"the SQLite database is damaged: {integrity}")
    return SqliteFacts(int(revision), int(rows), tuple(sorted(names.split())))


def facts(source: Source, parent: Path) -> SqliteFacts:
    """Return the fingerprint of a database, using a private temporary directory under ``parent``.

    Raises:
        VerificationFailed: the database is damaged, or is not kine's.
    """
    with workspace(parent) as directory:
        path = directory / "state.db"
        with path.open("wb") as file:
            while block := source.read(_BLOCK):
                file.write(block)
        try:
            with closing(sqlite3.connect(f"file:{path}?mode=ro&immutable=1", uri=True)) as database:
                return understood([str(database.execute(query).fetchone()[0]) for query in QUERIES])
        except sqlite3.Error as error:
            raise VerificationFailed(f"the SQLite database is damaged: {error}") from error


@contextmanager
def copied(node: Node, seen: Seen, label: str) -> Iterator[Passing]:
    """Stream an online backup of the server's database. ``label`` becomes part of the temporary file name.

    Raises:
        SourceFailed: the database cannot be copied, or is damaged.
    """
    script, directory = header.SEE_ROOM + _SCRIPT, seen.settings.database_directory
    argv = ["sh", "-c", script, "sh", _BACKUP, header.plain(label), directory, *QUERIES]

    def prepare(output: Output) -> Prepared:
        *results, size = header.lines(output, len(QUERIES) + 1, _BACKUP_SECONDS, node.name)
        try:
            fingerprint = understood(results)
        except VerificationFailed as error:
            raise SourceFailed(error.message) from error
        see_identity(fingerprint.bootstrap, seen)

        def work(incoming: Incoming, write: Write) -> dict[str, Any]:
            reader, received = Copied(incoming, write), 0
            while block := reader.read(_BLOCK):
                received += len(block)
            if str(received) != size.strip():
                raise SourceFailed(f"the copy has {size} bytes on the node, but {received} were received")
            return {**asdict(fingerprint), "bootstrap": list(fingerprint.bootstrap)}

        return work

    with passing(node.open(argv), prepare) as stream:
        yield stream

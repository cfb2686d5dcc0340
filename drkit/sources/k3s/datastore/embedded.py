"""Backup of the datastores that live on a k3s server: embedded etcd and SQLite.

A shell script on the node takes a consistent snapshot, prints a header, streams the snapshot and removes it. For etcd,
the header is one line with the size in bytes. For SQLite, the results of ``SQLITE_QUERIES`` come before that line.

A script that is killed leaves its snapshot behind. So each one holds a shared lock on the database directory while it
runs. A script that can get the lock exclusively knows that no other is running, and removes what they have left.

Each ``snapshot_*`` function has two stages. ``prepare`` reads the header before the stream is handed out, so after a
failure there the caller can still try another k3s server. ``transfer`` then runs in a thread, and returns the
fingerprint for the recovery point.

k3s keeps its CAs in the datastore as *bootstrap* data, encrypted with the cluster's token, under a key that is named
after the token's hash. A snapshot without the key for the k3s server's token could not be restored, and is refused.
"""

from __future__ import annotations

import os
import re
import select
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from drkit.cluster.k3s import API_PORT, K3sSettings
from drkit.cluster.kube.api import FULL_ETCD_HINT
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.datastore_type import K3sServerInspection, require_bootstrap_key
from drkit.cluster.nodes.runtime import ensure_python
from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.common.sqlite_sandbox import query_sqlite
from drkit.common.streams import FilteredStream, PipeReader, Prepared, ProcessOutput, TeeReader, Write, filter_output
from drkit.common.text_format import join_host_port
from drkit.sources.k3s.datastore import etcd_snapshot
from drkit.sources.k3s.datastore.bbolt import DatabaseInput

_SNAPSHOT_SECONDS = 600.0
"""Long enough for k3s to write a few gigabytes at low priority."""
BUSY = "snapshot save already in progress"
"""From k3s (pkg/etcd/snapshot.go), which takes one snapshot at a time, by default at noon and midnight."""
_UNHEALTHY_HEADER = "unhealthy"
"""The header that the script prints instead of a size, before it fails because etcd is not healthy."""

UNKNOWN_SIZE = -1

# The arguments after the first five are options for "k3s etcd-snapshot".
# etcd counts as healthy if the API server says so, or else if etcd's own metrics port does.
# The save command is shielded from signals (setsid, command substitution): k3s would keep writing anyway, and
# only a finished snapshot can be removed reliably.
# --etcd-s3=false overrides config.yaml, and the server takes S3 settings only from the request (k3s: withRequest in
# pkg/etcd/snapshot_handler.go), so the snapshot is not uploaded.
_ETCD_SCRIPT = """
directory=$1 metadata=$2 point=$3 unhealthy_header=$4 database=$5
shift 5
umask 077
name=drkit-$$-$point
remove() {
    old=$1
    shift
    k3s etcd-snapshot delete --etcd-s3=false "$@" "$old" >/dev/null 2>&1 </dev/null
    rm -f -- "$directory/$old" "$metadata/$old"
}
remove_all() {
    trap "" TERM HUP INT PIPE
    for path in "$directory/$name"-*; do
        if [ -e "$path" ]; then remove "${path##*/}" "$@"; fi
    done
}
command exec 9<"${database%/etcd/*}"
if flock -n 9; then
    for path in "$directory"/drkit-[0-9]*-*; do
        if [ -e "$path" ]; then remove "${path##*/}" "$@"; fi
    done
fi
flock -s 9
if ! log=$(k3s kubectl --request-timeout=10s get --raw=/readyz/etcd 2>&1 </dev/null); then
    health=$(curl -fsS -m 10 http://127.0.0.1:2381/health 2>&1 || wget -q -T 10 -O - http://127.0.0.1:2381/health 2>&1)
    case $health in
    *'"health":"true"'*) ;;
    *)
        printf 'etcd is not healthy on this node: %s\\n' "$log" >&2
        echo "$unhealthy_header"
        exit 1 ;;
    esac
fi
require_space "$database" "$directory"
trap 'remove_all "$@"' EXIT
# A signal may arrive during the EXIT trap, and a plain "exit" would abort the cleanup.
trap 'remove_all "$@"; exit 143' TERM HUP INT PIPE
log=$(setsid k3s etcd-snapshot save --name "$name" --etcd-s3=false --etcd-snapshot-compress=false "$@" 2>&1 </dev/null)
status=$?
case $log in *"deadline exceeded"* | *Client.Timeout*)
    # The command gives up after 2 minutes. The k3s server may still be writing.
    while find "$directory" -name "$name-*.part" -mmin -1 | grep -q .; do sleep 1; done
    status=0 log="$log (k3s waits 2 minutes for a snapshot: check the disk, or defragment etcd)"
esac
file=
for path in "$directory/$name"-*; do
    case $path in *.part) ;; *) if [ -f "$path" ]; then file=$path; fi ;; esac
done
if [ "$status" -ne 0 ] || [ -z "$file" ]; then
    printf 'k3s failed to take a snapshot: %s\\n' "$log" >&2
    if id=$(printf '%s' "$log" | grep -o 'etcd-snapshot error ID [0-9]*'); then
        journalctl --unit 'k3s*' --since=-5min --output=cat --no-pager 2>/dev/null | grep -F "$id: " | tail -n 1 >&2
    fi
    exit 1
fi
chmod 600 "$file"
printf '%s\\n' "$(wc -c <"$file")"
cat -- "$file"
"""

_MAX_HEADER_LINE_BYTES = 64 * 1024

# After "set", $5 is the free space in KiB, and size / 512 is twice the size of the file in KiB.
REQUIRE_SPACE = """
require_space() {
    if ! [ -f "$1" ]; then return; fi
    size=$(wc -c <"$1")
    set -- "$1" $(df -Pk -- "$2" 2>/dev/null | tail -n 1)
    if [ "${5:-$size}" -lt $((size / 512)) ]; then
        printf 'a snapshot of %s (%s MiB) would fill the disk: %s MiB are free\\n' \
            "$1" $((size / 1048576)) $(($5 / 1024)) >&2
        exit 1
    fi
}
"""
"""Shell function ``require_space FILE DIRECTORY``: exits if a snapshot would use over half of the free space."""

_SQLITE_BACKUP_SECONDS = 1800.0
_BLOCK_BYTES = 256 * 1024

SQLITE_QUERIES = (
    "pragma integrity_check(1)",
    "select count(*) from kine",
    "select coalesce(max(id), 0) from kine",
    (
        "select coalesce(group_concat(name, ' '), '') from"
        " (select name, max(id), deleted from kine where name glob '/bootstrap/*' group by name) where deleted = 0"
    ),
)
"""The fingerprint queries, one output line each.

k3s uses SQLite through kine, which emulates etcd with one row for each revision (github.com/k3s-io/kine, pkg/drivers).
"""

_SQLITE_BACKUP_PROGRAM = """
import sqlite3, sys
source = sqlite3.connect("file:state.db?mode=ro", uri=True, timeout=60)
copy = sqlite3.connect(sys.argv[1])
source.backup(copy)
copy.execute("pragma journal_mode = delete")
for query in sys.argv[2:]:
    print(copy.execute(query).fetchone()[0])
copy.close()
"""

# Arguments: the interpreter, the Python program above, the label, the database directory, and then the queries.
_SQLITE_SCRIPT = """
python=$1 backup=$2 point=$3
cd "$4" || exit 1
shift 4
umask 077
exec 9<.
if flock -n 9; then rm -f -- state.db.drkit-[0-9]*-*; fi
flock -s 9
require_space state.db .
copy=state.db.drkit-$$-$point
remove() {
    trap "" TERM HUP INT PIPE
    rm -f -- "$copy" "$copy-journal" "$copy-wal" "$copy-shm"
}
trap remove EXIT
# A signal may arrive during the EXIT trap, and a plain "exit" would abort the cleanup.
trap 'remove; exit 143' TERM HUP INT PIPE
facts=$("$python" -I -c "$backup" "$copy" "$@") || exit 1
printf '%s\\n%s\\n' "$facts" "$(wc -c <"$copy")"
cat -- "$copy"
"""


class EtcdUnhealthy(SourceFailed):
    """etcd is not healthy on a k3s server. That may be transient: after losing a member, etcd elects a new leader."""


def is_busy(message: str) -> bool:
    """Return whether a snapshot may have failed only because k3s was taking another one.

    k3s answers only "etcd-snapshot error ID 123", and logs "error ID 123: REASON" (pkg/util/apierrors.go). The script
    adds that line to the message if it finds it. Without the line the reason is unknown, so k3s may have been busy.
    """
    if BUSY in message:
        return True

    has_error_id = "etcd-snapshot error ID" in message
    has_logged_reason = re.search(r"error ID \d+: ", message) is not None

    return has_error_id and not has_logged_reason


def _server_option(settings: K3sSettings) -> list[str]:
    """Return ``--etcd-server`` unless its default fits: old versions do not know the option."""
    host = settings.bind_address
    if host in {"", "0.0.0.0", "::"}:  # noqa: S104 - nothing is bound
        host = "127.0.0.1"

    if (host, settings.supervisor_port) == ("127.0.0.1", API_PORT):
        return []

    return [f"--etcd-server=https://{join_host_port(host, settings.supervisor_port)}"]


@contextmanager
def snapshot_embedded_etcd(node: Node, server: K3sServerInspection, label: str) -> Iterator[FilteredStream]:
    """Stream a snapshot of the k3s server's etcd. ``label`` becomes part of the temporary file name.

    Raises:
        EtcdUnhealthy: no snapshot was attempted, because etcd is not healthy.
        SourceFailed: k3s failed to take the snapshot.
    """

    def prepare(output: ProcessOutput) -> Prepared:
        (size_line,) = read_header(output, count=1, timeout=_SNAPSHOT_SECONDS, node_name=node.name)
        if size_line == _UNHEALTHY_HEADER:
            try:
                output.finish()  # raises the script's error, which has the reason
            except SourceFailed as error:
                raise EtcdUnhealthy(error.message, error.hint, transient=error.transient, final=error.final) from error

        def transfer(incoming: PipeReader, write: Write) -> dict[str, Any]:
            size = int(size_line) if size_line.isdigit() else UNKNOWN_SIZE
            return copy_etcd_snapshot(incoming, write, size, server)

        return transfer

    with filter_output(node.open(_etcd_snapshot_command(server.settings, label)), prepare) as stream:
        yield stream


def _etcd_snapshot_command(settings: K3sSettings, label: str) -> list[str]:
    directory = settings.snapshot_directory or f"{settings.database_directory}/snapshots"
    metadata = f"{directory}/../.metadata"
    database = f"{settings.database_directory}/etcd/member/snap/db"

    options = []
    if settings.has_custom_data_directory:
        options.append(f"--data-dir={settings.data_directory}")
    if settings.snapshot_directory:
        options.append(f"--etcd-snapshot-dir={directory}")
    options += _server_option(settings)

    script = REQUIRE_SPACE + _ETCD_SCRIPT
    return ["sh", "-c", script, "sh", directory, metadata, sanitize_label(label), _UNHEALTHY_HEADER, database, *options]


def copy_etcd_snapshot(incoming: DatabaseInput, write: Write, size: int, server: K3sServerInspection) -> dict[str, Any]:
    """Copy a snapshot of ``size`` bytes (or ``UNKNOWN_SIZE``) to ``write`` and return its fingerprint.

    Raises:
        SourceFailed: the snapshot is damaged, or cannot be restored with the cluster's token.
    """
    reader = _CountingReader(TeeReader(incoming, write))
    try:
        fingerprint = etcd_snapshot.fingerprint_snapshot(reader)
    except VerificationFailed as error:
        raise SourceFailed(error.message) from error

    if size >= 0 and reader.size != size:
        raise SourceFailed(f"the snapshot has {size} bytes on the node, but {reader.size} were received")
    require_bootstrap_key(fingerprint.bootstrap, server)

    details = {**asdict(fingerprint), "bootstrap": list(fingerprint.bootstrap)}
    if details.pop("has_alarm"):
        details["gaps"] = {"alarm": f"etcd has an alarm such as NOSPACE, and refuses all writes; {FULL_ETCD_HINT}"}

    return details


class _CountingReader:
    def __init__(self, source: TeeReader) -> None:
        self._source = source
        self.size = 0

    def read(self, size: int) -> bytes:
        block = self._source.read(size)
        self.size += len(block)
        return block


def sanitize_label(label: str) -> str:
    """Return the label in a form that is safe in file names."""
    return re.sub(r"[^a-z0-9]+", "-", label.lower()).strip("-") or "backup"


def read_header(output: ProcessOutput, count: int, timeout: float, node_name: str) -> list[str]:
    """Read the first ``count`` lines within ``timeout`` seconds, leaving the rest unread.

    Raises:
        SourceFailed: the program exited early or timed out.
    """
    deadline = time.monotonic() + timeout
    header: list[str] = []
    line = b""

    while len(header) < count:
        seconds_left = max(0.0, deadline - time.monotonic())
        readable, _, _ = select.select([output.fileno()], [], [], seconds_left)
        if not readable:
            raise SourceFailed(
                f"{node_name}: no output within {timeout:.0f} s", "check whether the datastore is overloaded"
            )

        # A larger read could take the start of the snapshot out of the pipe.
        byte = os.read(output.fileno(), 1)
        if not byte:
            output.finish()  # raises the script's own error, if it has failed
            raise SourceFailed(f"{node_name}: the datastore snapshot has no header")

        if byte == b"\n":
            header.append(line.decode(errors="replace"))
            line = b""
        elif len(line) < _MAX_HEADER_LINE_BYTES:
            line += byte
        else:
            raise SourceFailed(f"{node_name}: the header of the datastore snapshot is too long")

    return header


@dataclass(frozen=True)
class SqliteFingerprint:
    """The newest revision, row count and bootstrap keys of a SQLite datastore."""

    revision: int
    rows: int
    bootstrap: tuple[str, ...]


def parse_sqlite_fingerprint(lines: Sequence[str]) -> SqliteFingerprint:
    """Parse the output of ``SQLITE_QUERIES``.

    Raises:
        VerificationFailed: the database is damaged, or is not kine's.
    """
    integrity, rows, revision, bootstrap_keys = lines
    if integrity != "ok" or not rows.isdecimal() or not revision.isdecimal():
        raise VerificationFailed(f"the SQLite database is damaged: {integrity}")

    return SqliteFingerprint(revision=int(revision), rows=int(rows), bootstrap=tuple(sorted(bootstrap_keys.split())))


def fingerprint_sqlite(source: DatabaseInput, parent: Path) -> SqliteFingerprint:
    """Return the fingerprint of a database, using a private temporary directory under ``parent``.

    Raises:
        VerificationFailed: the database is damaged, or is not kine's.
    """
    return parse_sqlite_fingerprint(query_sqlite(source, parent, SQLITE_QUERIES))


@contextmanager
def snapshot_sqlite(node: Node, server: K3sServerInspection, label: str) -> Iterator[FilteredStream]:
    """Stream an online backup of the k3s server's database. ``label`` becomes part of the temporary file name.

    Raises:
        SourceFailed: the database cannot be copied, or is damaged.
    """
    script = REQUIRE_SPACE + _SQLITE_SCRIPT
    directory = server.settings.database_directory
    python = ensure_python(node)
    argv = ["sh", "-c", script, "sh", python, _SQLITE_BACKUP_PROGRAM, sanitize_label(label), directory, *SQLITE_QUERIES]

    def prepare(output: ProcessOutput) -> Prepared:
        *results, size = read_header(output, len(SQLITE_QUERIES) + 1, _SQLITE_BACKUP_SECONDS, node.name)
        try:
            fingerprint = parse_sqlite_fingerprint(results)
        except VerificationFailed as error:
            raise SourceFailed(error.message) from error
        require_bootstrap_key(fingerprint.bootstrap, server)

        def transfer(incoming: PipeReader, write: Write) -> dict[str, Any]:
            reader = TeeReader(incoming, write)
            received = 0
            while block := reader.read(_BLOCK_BYTES):
                received += len(block)

            if str(received) != size.strip():
                raise SourceFailed(f"the snapshot has {size} bytes on the node, but {received} were received")

            return {**asdict(fingerprint), "bootstrap": list(fingerprint.bootstrap)}

        return transfer

    with filter_output(node.open(argv), prepare) as stream:
        yield stream

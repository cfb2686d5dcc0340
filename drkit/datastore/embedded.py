"""Backup of the datastores that live on a k3s server: embedded etcd and SQLite.

A shell script on the node makes a consistent copy, prints a few header lines, streams the copy and removes it.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from drkit.cluster.k3s import API_PORT
from drkit.datastore import header, status
from drkit.errors import SourceFailed, VerificationFailed
from drkit.sources.passing import Copied, passing

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.k3s import Settings
    from drkit.cluster.node import Node, Output
    from drkit.datastore.bolt import Source
    from drkit.datastore.look import Seen
    from drkit.sources.passing import Passing, Prepared, Write

_SNAPSHOT_SECONDS = 600.0
"""Long enough for k3s to write a few gigabytes at low priority."""
BUSY = "snapshot save already in progress"
"""From k3s (pkg/etcd/snapshot.go), which takes one snapshot at a time, by default at noon and midnight."""
NOT_HEALTHY = "etcd is not healthy on this server"
"""Marks an error that may be transient: after losing a member, etcd elects a new leader."""

# The snapshot name contains the PID of its creator, so that the next run can recognize leftovers.
# The save command is shielded from signals (setsid, command substitution): the server would keep writing anyway, and
# only a finished snapshot can be removed reliably.
_SCRIPT = """
directory=$1 metadata=$2 point=$3 unhealthy=$4 database=$5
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
for path in "$directory"/drkit-[0-9]*-*; do
    base=${path##*/}
    number=${base#drkit-}
    number=${number%%-*}
    if [ -e "$path" ] && ! grep -q etcd-snapshot "/proc/$number/cmdline" 2>/dev/null; then remove "$base" "$@"; fi
done
if ! log=$(k3s kubectl --request-timeout=10s get --raw=/readyz/etcd 2>&1 </dev/null); then
    health=$(curl -fsS -m 10 http://127.0.0.1:2381/health 2>&1 || wget -q -T 10 -O - http://127.0.0.1:2381/health 2>&1)
    case $health in
    *'"health":"true"'*) ;;
    *) printf '%s: %s\\n' "$unhealthy" "$log" >&2; exit 1 ;;
    esac
fi
require_space "$database" "$directory"
trap 'remove_all "$@"' EXIT
# A signal may arrive during the EXIT trap, and a plain "exit" would abort the cleanup.
trap 'remove_all "$@"; exit 143' TERM HUP INT PIPE
log=$(setsid k3s etcd-snapshot save --name "$name" --etcd-s3=false --etcd-snapshot-compress=false "$@" 2>&1 </dev/null)
status=$?
case $log in *"deadline exceeded"* | *Client.Timeout*)
    # The command gives up after 2 minutes. The server may still be writing, or uploading a complete file to S3.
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


def is_busy(message: str) -> bool:
    """Return whether a snapshot may have failed only because k3s was taking another one.

    k3s answers with an error ID and logs the reason (pkg/util/apierrors.go). An ID whose reason is unknown counts.
    """
    return BUSY in message or ("etcd-snapshot error ID" in message and not re.search(r"error ID \d+: ", message))


def _server_option(settings: Settings) -> list[str]:
    """Return ``--etcd-server`` unless its default fits: old versions do not know the option."""
    host = settings.bind_address
    if host in {"", "0.0.0.0", "::"}:  # noqa: S104 - nothing is bound
        host = "127.0.0.1"
    if (host, settings.supervisor_port) == ("127.0.0.1", API_PORT):
        return []
    host = f"[{host}]" if ":" in host else host
    return [f"--etcd-server=https://{host}:{settings.supervisor_port}"]


@contextmanager
def snapshot(node: Node, seen: Seen, label: str) -> Iterator[Passing]:
    """Stream a snapshot of the server's etcd. ``label`` becomes part of the temporary file name.

    Raises:
        SourceFailed: etcd is not healthy, or k3s failed to take the snapshot.
    """
    settings = seen.settings
    directory = settings.snapshot_directory or f"{settings.database_directory}/snapshots"
    options = [f"--data-dir={settings.data_directory}"] if settings.moved else []
    options += [f"--etcd-snapshot-dir={directory}"] if settings.snapshot_directory else []
    options += _server_option(settings)
    metadata = f"{directory}/../.metadata"
    database = f"{settings.database_directory}/etcd/member/snap/db"
    script = header.SEE_ROOM + _SCRIPT
    argv = ["sh", "-c", script, "sh", directory, metadata, header.plain(label), NOT_HEALTHY, database, *options]

    def prepare(output: Output) -> Prepared:
        (size,) = header.lines(output, 1, _SNAPSHOT_SECONDS, node.name)
        return lambda incoming, write: examined(incoming, write, int(size) if size.isdigit() else -1, seen)

    with passing(node.open(argv), prepare) as stream:
        yield stream


def examined(incoming: Source, write: Write, size: int, seen: Seen) -> dict[str, Any]:
    """Copy a snapshot of ``size`` bytes (negative if unknown) to ``write`` and return its fingerprint.

    Raises:
        SourceFailed: the snapshot is damaged, or cannot be restored with the cluster's token.
    """
    reader = _Counting(Copied(incoming, write))
    try:
        fingerprint = asdict(status.facts(reader))
    except VerificationFailed as error:
        raise SourceFailed(error.message) from error
    if size >= 0 and reader.size != size:
        raise SourceFailed(f"the snapshot has {size} bytes on the node, but {reader.size} were received")
    see_identity(fingerprint["bootstrap"], seen)
    return {**fingerprint, "bootstrap": list(fingerprint["bootstrap"])}


def see_identity(found: tuple[str, ...], seen: Seen) -> None:
    """Raise ``SourceFailed`` unless a datastore copy has the bootstrap data for the server's token."""
    if seen.bootstrap_key not in found:
        raise SourceFailed(
            "the datastore has no bootstrap data for the server's token, so the backup could not be restored",
            f"compare {seen.settings.server_directory}/token with the token that k3s runs with",
        )


class _Counting:
    def __init__(self, source: Copied) -> None:
        self._source = source
        self.size = 0

    def read(self, size: int) -> bytes:
        block = self._source.read(size)
        self.size += len(block)
        return block

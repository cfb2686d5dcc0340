"""The data on one node, whatever its role: finding it and stopping its writers over SSH, without the API server."""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import itemgetter
from pathlib import PurePosixPath
from typing import Final

from drkit.cluster.k3s import DATA_DIRECTORY
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.restore.rebuild import install_k3s
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.source import OpenedVolume
from drkit.steps.base import RestoreContext
from drkit.steps.plan_contents import Role
from drkit.steps.repair import DataDirectory
from drkit.vault.points.descriptor import SourceEntry

LOCAL_PATH: Final = re.compile(r"(?P<volume>pvc-[0-9a-f-]{36})_(?P<namespace>[a-z0-9-]+)_(?P<claim>[a-z0-9.-]+)")
"""How the local-path provisioner names a directory."""

GRACE_SECONDS: Final = 30
"""How long a container may take to write what it has in memory."""
_END_SECONDS: Final = 600.0

# The arguments are directories. Prints the time of the last change and the path of each directory in them.
_LIST_SCRIPT: Final = """
for parent; do
    [ ! -d "$parent" ] || find "$parent/" -mindepth 1 -maxdepth 1 -xtype d -printf '%C@ %p\\n'
done
"""

# Prints a file that has changed since the time $1. The other arguments are directories, which may be missing.
_FIND_NEWER_SCRIPT: Final = """
since=$1
shift
for path; do
    [ ! -e "$path" ] || find "$path/" -newerct "@$since" -print -quit || exit 1
done
"""

# Prints the processes of the pods with the given UIDs, which have a cgroup each. systemd writes "-" as "_".
_PROCESSES_SCRIPT: Final = """
for uid; do
    find /sys/fs/cgroup -name cgroup.procs \\( -path "*pod$uid*" -o -path "*pod$(echo "$uid" | tr - _)*" \\) \\
        -exec cat {} + 2>/dev/null
done
exit 0
"""

# Gives each PostgreSQL primary among the processes a fast shutdown, in which it sends all its WAL to the standbys.
_STOP_PRIMARIES_SCRIPT: Final = """
for pid; do
    data=/proc/$pid/cwd
    [ -f "$data/postmaster.pid" ] && ! [ -e "$data/standby.signal" ] || continue
    pid_in_pod=$(awk '$1 == "NSpid:" { print $NF }' "/proc/$pid/status")
    [ "$(head -n 1 "$data/postmaster.pid")" = "$pid_in_pod" ] || continue

    kill -INT "$pid"
    for tenth in $(seq 600); do
        [ -f "$data/postmaster.pid" ] || break
        sleep 0.1
    done
done
"""

# The pause container stays, and with it the pod's address. $1: the grace period in seconds; then the processes.
_END_PROCESSES_SCRIPT: Final = """
running() {
    for pid; do
        grep -qvE '^[0-9]+ \\((pause\\)|.*\\) Z)' "/proc/$pid/stat" 2>/dev/null && echo "$pid"
    done
}

deadline=$(($(date +%s) + $1))
shift
left=$(running "$@")
[ -z "$left" ] || kill -TERM $left 2>/dev/null

while left=$(running $left); [ "$left" ]; do
    overdue=$(($(date +%s) - deadline))
    [ "$overdue" -lt 0 ] || kill -KILL $left 2>/dev/null
    [ "$overdue" -lt 30 ] || { echo 'some pods do not stop' >&2; exit 1; }
    sleep 0.2
done
"""


def backed_up_directories(sources: Iterable[SourceEntry]) -> Iterator[DataDirectory]:
    """Yield the place from which each volume among the sources was read."""
    for source in sources:
        if source.kind == "volumes":
            volume = VolumeDetails.of(source)
            yield DataDirectory(
                node=volume.node, claim=Ref.parse(source.name.removeprefix("volumes/")), path=volume.path
            )


def find_directories(node: Node, known: Sequence[DataDirectory]) -> list[DataDirectory]:
    """Return the directories of volumes that a node has now: those of the ``known`` ones, and all of local-path.

    A claim that was created again may have several. All but the known or else the newest one get another name.
    """
    claims = {directory.path: directory.claim for directory in known if directory.node == node.name}
    parents = {f"{DATA_DIRECTORY}/storage", *(str(PurePosixPath(path).parent) for path in claims)}
    changed = _list_directories(node, sorted(parents))

    found = {claim: path for path, claim in claims.items() if path in changed}
    for path, _changed_at in sorted(changed.items(), key=itemgetter(1), reverse=True):
        match = LOCAL_PATH.fullmatch(PurePosixPath(path).name)
        if match is None or path in found.values():
            continue

        claim = Ref(match["namespace"], match["claim"])
        found[Ref(claim.namespace, f"{claim.name}@{match['volume']}") if claim in found else claim] = path

    return [
        DataDirectory(node=node.name, claim=claim, path=path, changed_at=changed[path])
        for claim, path in sorted(found.items())
    ]


def _list_directories(node: Node, parents: Sequence[str]) -> dict[str, float]:
    lines = install_k3s.run_script(node, _LIST_SCRIPT, *parents).splitlines()
    times_and_paths = (line.split(" ", maxsplit=1) for line in lines)

    return {str(PurePosixPath(path)): float(time) for time, path in times_and_paths}


def open_directories(config: Config, node: Node, directories: Iterable[DataDirectory]) -> list[OpenedVolume]:
    """Return the sources that read all files of these directories, also those that a backup leaves out."""
    return [
        OpenedVolume.of(directory.claim, VolumeDirectory(node=node, path=directory.path), config.default_data_vaults)
        for directory in directories
    ]


def open_node_volumes(context: RestoreContext, node: Node, planned: Iterable[DataDirectory]) -> list[OpenedVolume]:
    """Return the sources that read each volume which a node has now, given those that the plan expects there."""
    return open_directories(context.config, node, find_directories(node, [*planned, *context.directories]))


def read_clock(node: Node) -> str:
    """Return a node's time, in seconds since 1970 with a fraction."""
    return install_k3s.run_script(node, "date +%s.%N").strip()


def has_changed_since(node: Node, paths: Sequence[str], node_time: str) -> bool:
    """Return whether anything in these directories is newer than a result of ``read_clock``. Empty means ever."""
    return bool(install_k3s.run_script(node, _FIND_NEWER_SCRIPT, node_time or "0", *paths, deadline=_END_SECONDS))


def list_pods(node: Node) -> set[str]:
    """Return the UIDs of the pods that a node's kubelet has started, without the static pods."""
    names = (PurePosixPath(path).name for path in _list_directories(node, ["/var/lib/kubelet/pods"]))

    return {name for name in names if re.fullmatch("[0-9a-f-]{36}", name)}


def end_pods(pods: Sequence[tuple[Node, Collection[str]]], *, grace_seconds: int = GRACE_SECONDS) -> None:
    """End the containers of the pods with these UIDs, on all their nodes at once."""

    def run_on_each(script: str, arguments: Iterable[Sequence[str]]) -> list[str]:
        with process.thread_pool(max(len(pods), 1), "end-pods") as pool:
            runs = [
                pool.submit(install_k3s.run_script, node, script, *words, deadline=_END_SECONDS)
                for (node, _uids), words in zip(pods, arguments, strict=True)
            ]
            return [run.result() for run in runs]

    # A running kubelet starts the containers again at once, so their processes are listed only once.
    processes = [listing.split() for listing in run_on_each(_PROCESSES_SCRIPT, (sorted(uids) for _node, uids in pods))]

    # The primaries go first. If an operator promotes a standby afterwards, that one has every row.
    run_on_each(_STOP_PRIMARIES_SCRIPT, processes)
    run_on_each(_END_PROCESSES_SCRIPT, ([str(grace_seconds), *pids] for pids in processes))


def stop_node(node: Node, role: Role) -> None:
    """Stop k3s for good, and end its pods in such a way that their files have all that they have acknowledged."""
    install_k3s.stop_k3s(node, role)
    end_pods([(node, list_pods(node))])
    install_k3s.disable_k3s(node, role)

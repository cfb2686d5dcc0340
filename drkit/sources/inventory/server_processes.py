"""Recognize database servers by their processes, and find the files that each one keeps its data in.

The name of an image says nothing. A node sees the processes of all its containers, so it is asked once, and needs no
program in any image. The control group of a process has the id of its container. Its working directory and its open
files show where the data is, as paths inside the container (proc(5)).

A sandboxed runtime such as gVisor hides its processes from the node. Such a container runs the script itself.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import PurePosixPath
from typing import NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.nodes.base import Node
from drkit.common.errors import SourceFailed
from drkit.common.streams import PipeReader
from drkit.sources.inventory.ask_nodes import ask_nodes
from drkit.sources.inventory.time_limit import run_with_time_limit

_log = logging.getLogger(__name__)

POSTGRES = "postgres"
_MAX_OUTPUT_BYTES = 1024 * 1024
_CONTAINER_SECONDS = 20.0

ContainerKey = tuple[str, str, str]
"""The namespace, the pod and the container."""


@dataclass(frozen=True, kw_only=True)
class Engine:
    """A database server that drkit can dump, or SQLite."""

    title: str
    preset: str
    """The preset that dumps it, or ``POSTGRES``."""
    works_in_data_directory: bool = True
    files: tuple[str, ...] = ()
    """What belongs to it in that directory, if it shares the directory with other programs."""


SQLITE = Engine(title="SQLite", preset="")
"""It runs inside any program, and is backed up with the files of its volume."""

_POSTGRESQL = Engine(title="PostgreSQL", preset=POSTGRES)
_REDIS_FILES = ("dump.rdb", "appendonly.aof", "appendonlydir")
_ENGINES = {
    "postgres": _POSTGRESQL,
    "postmaster": _POSTGRESQL,
    "mariadbd": Engine(title="MariaDB", preset="mariadb"),
    "mysqld": Engine(title="MySQL", preset="mysql"),
    "mongod": Engine(title="MongoDB", preset="mongodb", works_in_data_directory=False),
    "redis-server": Engine(title="Redis", preset="redis", files=_REDIS_FILES),
    "valkey-server": Engine(title="Valkey", preset="valkey", files=_REDIS_FILES),
}
"""By the name of the server's process."""

# The argument is a pattern for the names of processes. A child of such a process is passed over, because PostgreSQL has
# one for each connection. The open files are MongoDB's lock, and InnoDB's redo log, which may be in another volume.
# The second loop finds the SQLite databases that a process has open for writing.
# A pod chooses the names of its processes and directories, and the echo of dash would make a new line of their "\n".
_SCRIPT = r"""
for comm in $(grep -lxE "$1" /proc/[0-9]*/comm 2>/dev/null); do
    process=${comm%/comm}
    { read -r name <"$comm" && read -r _ _ _ parent _ <"$process/stat"; } 2>/dev/null || continue
    if grep -qxF -e "$name" "/proc/$parent/comm" 2>/dev/null; then continue; fi

    printf 'process %s %s\n' "$name" "$(tr '\n' ' ' <"$process/cgroup")"
    printf 'directory %s\n' "$(readlink "$process/cwd" | head -n 1)"
    printf 'part %s\n' "$(readlink "$process/cwd/pg_wal" | head -n 1)"
    ls -l "$process/fd" | sed -nE 's,.* -> (/.*)/(mongod\.lock|ib_logfile0|#innodb_redo/.*)$,part \1,p'
done 2>/dev/null

ls -lq /proc/[0-9]*/fd 2>/dev/null | awk '
    /^\/proc\/[0-9]+\/fd:$/ { directory = substr($0, 1, length($0) - 1) }
    /^l.w.* -> \/.*\.(db3?|sqlite3?)$/ { sub(/ -> .*/, ""); print directory "/" $NF }
' | while read -r file; do
    [ -f "$file" ] && [ "$(timeout 2 head -c 15 "$file")" = 'SQLite format 3' ] || continue
    printf 'process SQLite %s\n' "$(tr '\n' ' ' <"${file%/fd/*}/cgroup")"
    printf 'part %s\n' "$(readlink "$file" | head -n 1)"
done 2>/dev/null
exit 0
"""
_CONTAINER_ID = re.compile(r"[0-9a-f]{64}")


class Container(NamedTuple):
    """A container of a pod."""

    pod: Object
    name: str

    @property
    def key(self) -> ContainerKey:
        return fields.namespace(self.pod), fields.name(self.pod), self.name

    @property
    def status(self) -> Object:
        statuses = [
            *fields.items(self.pod, "status", "containerStatuses"),
            *fields.items(self.pod, "status", "initContainerStatuses"),
        ]
        return next((status for status in statuses if status.get("name") == self.name), {})

    @property
    def is_running(self) -> bool:
        is_terminating = bool(fields.text(self.pod, "metadata", "deletionTimestamp"))
        return "running" in fields.mapping(self.status, "state") and not is_terminating

    @property
    def is_ready(self) -> bool:
        return self.is_running and bool(self.status.get("ready"))

    @property
    def id(self) -> str:
        """The runtime's id, if the node can see the container's processes; otherwise empty."""
        if fields.text(self.pod, "spec", "runtimeClassName"):
            return ""

        _, _, container_id = fields.text(self.status, "containerID").rpartition("/")
        return container_id


@dataclass(frozen=True, kw_only=True)
class ServerProcess:
    """A database server. Its node and the owner of its pod have reported this, so it is untrusted."""

    engine: Engine
    container_ids: frozenset[str]
    paths: tuple[PurePosixPath, ...]
    """The directories or files with its data, as its container sees them."""


ServersByContainer = dict[ContainerKey, list[ServerProcess]]
"""A container that could not be examined is missing."""


def find_server_processes(
    containers: Sequence[Container], api: KubeClient, nodes: Mapping[str, Node]
) -> ServersByContainer:
    """Return the database servers in each of these containers."""
    pattern = "|".join(_ENGINES)
    node_names = {fields.text(container.pod, "spec", "nodeName") for container in containers if container.id}
    outputs = ask_nodes([node for name, node in nodes.items() if name in node_names], _SCRIPT, [pattern])

    # A node reports only on its own containers.
    by_node_and_id = defaultdict(list)
    for node, output in outputs.items():
        for server in parse_processes(output):
            for container_id in server.container_ids:
                by_node_and_id[node, container_id].append(server)

    found: ServersByContainer = {}
    for container in containers:
        node = fields.text(container.pod, "spec", "nodeName")
        if container.id and node in outputs:
            found[container.key] = by_node_and_id[node, container.id]
        elif not container.id and (inside := _ask_container(api, container, pattern)) is not None:
            found[container.key] = list(parse_processes(inside))

    return found


def _ask_container(api: KubeClient, container: Container, pattern: str) -> str | None:
    try:
        return run_with_time_limit(_CONTAINER_SECONDS, partial(_run_script, api, container, pattern))
    except SourceFailed as error:
        _log.info("cannot look for a database server in %s: %s", "/".join(container.key), error.message)
        return None


def _run_script(api: KubeClient, container: Container, pattern: str) -> str:
    with api.execute(*container.key, ["sh", "-c", _SCRIPT, "sh", pattern]) as running:
        reader = PipeReader(running.fileno())
        output = b""
        while len(output) < _MAX_OUTPUT_BYTES and (block := reader.read(_MAX_OUTPUT_BYTES)):
            output += block

        if len(output) < _MAX_OUTPUT_BYTES:
            running.finish()

    return output.decode(errors="replace")


def parse_processes(output: str) -> Iterator[ServerProcess]:
    """Yield the servers in the script's output."""
    for section in f"\n{output}".split("\nprocess ")[1:]:
        first_line, *lines = section.split("\n")
        name, _, control_groups = first_line.partition(" ")
        engine = SQLITE if name == SQLITE.title else _ENGINES.get(name)
        if engine is None:
            continue

        paths: list[PurePosixPath] = []
        for line in lines:
            label, _, text = line.partition(" ")
            path = PurePosixPath(text)
            if not path.is_absolute() or ".." in path.parts:
                continue

            if label == "part":
                paths.append(path)
            elif engine.works_in_data_directory:
                paths += [path / file for file in engine.files] or [path]

        container_ids = frozenset(_CONTAINER_ID.findall(control_groups))
        yield ServerProcess(engine=engine, container_ids=container_ids, paths=tuple(dict.fromkeys(paths)))

"""Find the directories in which pods keep data on their nodes without a claim: volumes of the type ``hostPath``.

A ``hostPath`` is an application's data even if its pods only read it, because the user may upload files over SSH.
The exceptions are:

- a part of the node's system, which a new node has by itself;
- a socket, a device, or a directory in memory. The node reports that.

``volumes.py`` then leaves out the directories of claims, and skips those of storage drivers and of agents of the node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePosixPath
from urllib.parse import quote

from drkit.cluster.kube import fields
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import HOSTNAME_LABEL, hostnames_in, required_node_terms
from drkit.cluster.workloads.claims import HOST_PATH_PREFIX, HostDirectory
from drkit.cluster.workloads.cluster_pods import is_expected
from drkit.cluster.workloads.pod_specs import controller_identity
from drkit.common.values import Ref
from drkit.sources.inventory.ask_nodes import ask_nodes
from drkit.sources.inventory.storage import ClusterStorage, Mount

# From the Filesystem Hierarchy Standard 3.0, and the directories of Kubernetes, k3s and CNI.
# A directory above one of these belongs to the system too, such as / or /var/lib. One beside them does not.
_SYSTEM_DIRECTORIES = tuple(
    PurePosixPath(path)
    for group in (
        "/bin /boot /dev /lib /lib64 /proc /run /sbin /sys /var/lock /var/log /var/run",
        "/usr/bin /usr/lib /usr/lib64 /usr/libexec /usr/local/bin /usr/sbin /usr/src /usr/share/ca-certificates",
        "/etc/cni /etc/iscsi /etc/kubernetes /etc/pki /etc/rancher /etc/ssl /etc/sysctl.d /etc/systemd",
        "/opt/cni /var/lib/cni /var/lib/containerd /var/lib/docker /var/lib/kubelet /var/lib/rancher/k3s",
        "/usr/share/zoneinfo /var/lib/dbus",
    )
    for path in group.split()
)
_DATA_DIRECTORIES = frozenset(
    map(PurePosixPath, ("/run/media", "/var/lib/docker/volumes", "/var/lib/rancher/k3s/storage"))
)
"""They are inside the system's directories, but what is below them is data."""
_PACKAGE_DIRECTORIES = frozenset(map(PurePosixPath, ("/etc", "/usr")))
_AGENT_DIRECTORIES = frozenset(map(PurePosixPath, ("/etc", "/opt", "/usr", "/var")))
"""Where an agent of the node keeps its state. What it has in /mnt or /srv is the user's."""
_LOG_DIRECTORY = PurePosixPath("/var/log")
_POD_SECURITY_LABEL = "pod-security.kubernetes.io/enforce"
_LEVELS_WITHOUT_HOST_PATHS = frozenset({"baseline", "restricted"})
_SHARED_DIRECTORIES = frozenset(map(PurePosixPath, ("/tmp", "/var/tmp")))  # noqa: S108 - only compared
_MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs", "devtmpfs", "proc", "sysfs", "bpf", "bpf_fs", "cgroup2fs"})
_SPECIAL_TYPES = frozenset({"Socket", "CharDevice", "BlockDevice"})

# Prints one line for each argument: the file system of a directory, or what else the path is.
_SCRIPT = """for path; do
    if [ -d "$path" ]; then echo "directory $(stat -f -c %T -- "$path")"
    elif [ -f "$path" ]; then echo file
    elif [ -e "$path" ]; then echo special
    else echo missing; fi
done"""


class PathType(StrEnum):
    """What a node has at a path."""

    DIRECTORY = "directory"
    FILE = "file"
    SPECIAL = "special"
    """A socket, a device, or a directory that does not outlive a reboot."""
    MISSING = "missing"


@dataclass(frozen=True, kw_only=True)
class HostData:
    """A directory or a single file with an application's data, on one node."""

    ref: Ref
    """The namespace, and the name that takes the place of a claim's, such as ``hostpath_srv_uploads``."""
    directory: HostDirectory
    is_file: bool
    is_of_node_agent: bool
    """Whether only DaemonSets use it that also write to the node's system, or read its logs."""
    is_of_storage_driver: bool
    """Whether a pod makes mounts in it that the node must see, or it has the state of such a driver's servers."""
    mounts: Sequence[Mount]
    """The mounts of this path, or of a part of it, in that namespace."""

    @property
    def may_be_installed(self) -> bool:
        """Whether it is only read, in a place that packages fill. A restore must not overwrite the files of those."""
        is_written = any(mount.is_writable for mount in self.mounts)
        return not is_written and _is_within(PurePosixPath(self.directory.path), _PACKAGE_DIRECTORIES)


def find_host_data(storage: ClusterStorage, nodes: Mapping[str, Node]) -> list[HostData]:
    """Return the data of each namespace, after one command on each node. Two namespaces may share a path."""
    mounts_by_path = _group_by_outermost_path(application_mounts(storage))
    paths = sorted({path for _, path in mounts_by_path})
    if not paths:
        return []

    types_by_node = _read_types(nodes.values(), paths)
    node_agents = _find_node_agents(storage)
    system_readers = _find_system_readers(storage)
    storage_servers = _find_storage_servers(storage)

    found = []
    for (namespace, path), mounts in sorted(mounts_by_path.items()):
        types = _types_where_used(path, mounts, types_by_node)
        is_on_every_node = any(mount.workload_kind == "DaemonSet" for mount in mounts)
        has_driver_mounts = any(_is_of_driver(mount) and mount.host_path == path for mount in mounts)
        has_driver_state = all(mount.workload in storage_servers for mount in mounts)
        agents = node_agents if any(mount.is_writable for mount in mounts) else system_readers
        is_agents_state = _is_within(path, _AGENT_DIRECTORIES) and all(mount.workload in agents for mount in mounts)

        for node, path_type in sorted(types.items()):
            name = _source_name(path, node if is_on_every_node or len(types) > 1 else "")
            directory = HostDirectory(node=node, path=str(path), is_pinned=all(map(_is_pinned, mounts)))
            found.append(
                HostData(
                    ref=Ref(namespace, name),
                    directory=directory,
                    is_file=path_type is PathType.FILE,
                    is_of_node_agent=is_agents_state,
                    is_of_storage_driver=has_driver_mounts or has_driver_state,
                    mounts=mounts,
                )
            )

    return found


def application_mounts(storage: ClusterStorage) -> Iterator[tuple[PurePosixPath, Mount]]:
    """Yield the mounts whose objects do not show that they are something else than data."""
    for mount in storage.mounts:
        is_special = fields.text(mount.volume, "hostPath", "type") in _SPECIAL_TYPES
        is_data = not is_special and not _is_forbidden(mount, storage)
        if mount.host_path and is_data and not _is_system(mount.host_path):
            yield mount.host_path, mount


def _is_forbidden(mount: Mount, storage: ClusterStorage) -> bool:
    """Return whether Pod Security would refuse a template's pods with a ``hostPath``. It accepts any template."""
    namespace = storage.namespaces.get(mount.workload.namespace, {})
    return is_expected(mount.pod) and fields.labels(namespace).get(_POD_SECURITY_LABEL) in _LEVELS_WITHOUT_HOST_PATHS


def _propagates_mounts(mount: Mount) -> bool:
    return mount.settings.get("mountPropagation") == "Bidirectional"


def _is_of_driver(mount: Mount) -> bool:
    """Tell a driver, which runs on every node, from an application that has copied its setting."""
    return _propagates_mounts(mount) and mount.workload_kind not in {"Deployment", "StatefulSet"}


def _find_storage_servers(storage: ClusterStorage) -> set[Ref]:
    """Return the workloads that an operator runs beside a storage driver. Their state describes the old disks."""
    namespaces = {mount.workload.namespace for mount in storage.mounts if _propagates_mounts(mount)}
    return {
        ref
        for ref, workload in storage.workloads.items()
        if ref.namespace in namespaces and controller_identity(workload)
    }


def _find_node_agents(storage: ClusterStorage) -> set[Ref]:
    agents = set()
    for mount in storage.mounts:
        if mount.host_path is None or mount.workload_kind != "DaemonSet":
            continue

        is_device = mount.host_path.is_relative_to("/dev")  # a video recorder needs one too
        writes_to_system = mount.is_writable and _is_system(mount.host_path) and not is_device
        if writes_to_system or mount.host_path.is_relative_to(_LOG_DIRECTORY):
            agents.add(mount.workload)

    return agents


def _find_system_readers(storage: ClusterStorage) -> set[Ref]:
    """Return the DaemonSets that look at the node's system. What else they only read is not theirs."""
    return {
        mount.workload
        for mount in storage.mounts
        if mount.workload_kind == "DaemonSet" and mount.host_path and _is_system(mount.host_path)
    }


def _is_system(path: PurePosixPath) -> bool:
    if not _DATA_DIRECTORIES.isdisjoint(path.parents):
        return False

    is_above_system = any(directory.is_relative_to(path) for directory in _SYSTEM_DIRECTORIES)
    return is_above_system or _is_within(path, _SYSTEM_DIRECTORIES) or path in _SHARED_DIRECTORIES


def _is_within(path: PurePosixPath, directories: Collection[PurePosixPath]) -> bool:
    return any(ancestor in directories for ancestor in (path, *path.parents))


def _group_by_outermost_path(
    mounts: Iterable[tuple[PurePosixPath, Mount]],
) -> dict[tuple[str, PurePosixPath], list[Mount]]:
    """Return the mounts by namespace and path. A mount of ``/srv/app/uploads`` joins those of ``/srv/app``."""
    groups: dict[tuple[str, PurePosixPath], list[Mount]] = {}
    for path, mount in sorted(mounts, key=lambda item: item[0]):  # a directory sorts before its contents
        namespace = mount.workload.namespace
        outermost = next((parent for parent in path.parents if (namespace, parent) in groups), path)
        groups.setdefault((namespace, outermost), []).append(mount)

    return groups


def _read_types(nodes: Iterable[Node], paths: Sequence[PurePosixPath]) -> dict[str, dict[PurePosixPath, PathType]]:
    """Return what each path is, for each node that answers."""
    types_by_node = {}
    for node, output in ask_nodes(nodes, _SCRIPT, [str(path) for path in paths]).items():
        types = [_parse_type(line) for line in output.splitlines()]
        if len(types) == len(paths):
            types_by_node[node] = dict(zip(paths, types, strict=True))

    return types_by_node


def _parse_type(line: str) -> PathType:
    """Return the type in a line of the script. Anything unexpected counts as a directory, which is backed up."""
    word, _, file_system = line.partition(" ")
    if file_system in _MEMORY_FILE_SYSTEMS:
        return PathType.SPECIAL
    return PathType(word) if word in set(PathType) else PathType.DIRECTORY


def _types_where_used(
    path: PurePosixPath, mounts: Sequence[Mount], types_by_node: Mapping[str, Mapping[PurePosixPath, PathType]]
) -> dict[str, PathType]:
    """Return the nodes that have data at a path: those of its pods or, without any pod, all on which it exists."""
    nodes = {mount.node for mount in mounts if mount.node} or set(types_by_node)

    # A node that does not answer is taken to have a directory. Its backup then fails, and says why.
    types = {node: types_by_node.get(node, {}).get(path, PathType.DIRECTORY) for node in nodes}

    data_types = {PathType.DIRECTORY}
    if not path.is_relative_to("/etc"):  # pods often mount files such as /etc/localtime, and forget readOnly
        data_types.add(PathType.FILE)
    return {node: path_type for node, path_type in types.items() if path_type in data_types}


def _is_pinned(mount: Mount) -> bool:
    """Return whether a new pod of this workload comes to the same node. Only its template can say so."""
    spec = fields.mapping(mount.pod, "spec")
    if mount.workload_kind == "DaemonSet" or not is_expected(mount.pod):
        return True

    has_one_hostname = len(hostnames_in(required_node_terms(spec))) == 1
    return bool(mount.node) or HOSTNAME_LABEL in fields.mapping(spec, "nodeSelector") or has_one_hostname


def _source_name(path: PurePosixPath, node: str) -> str:
    """Return a name that no claim and no other path can have, such as ``hostpath_srv_uploads@worker-1``."""
    segments = (quote(segment, safe="").replace("_", "%5F") for segment in path.parts[1:])
    name = HOST_PATH_PREFIX + "_".join(segments)
    return f"{name}@{node}" if node else name

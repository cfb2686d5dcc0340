"""Find out why the only k3s server has no API.

An older datastore loses changes, and helps only if the present one is at fault.
"""

from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.k3s_settings import read_k3s_settings, read_output
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.text_format import shorten
from drkit.config.sections import ClusterConfig
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.disk import measure_free_bytes, require_disk
from drkit.steps.repair import ExaminedNode
from drkit.target.machines import connect_examined

_MIN_FREE_BYTES = 64 * 1024**2
"""The size of one file of etcd's write-ahead log, which it allocates in advance."""
_MAX_ERROR_CHARACTERS = 300
_LAST_ERROR_SCRIPT = """
journalctl --unit k3s --lines 1000 --no-pager --output=cat | grep -E 'level=fatal|^Error: |^panic: ' | tail -n 1
"""


def examine_failing_server(cluster: ClusterConfig, server: ExaminedNode) -> str:
    """Return the last fatal error in the log of k3s, or an empty string.

    Raises:
        PreflightFailed: its configuration, its disk or its address keeps k3s from running.
    """
    try:
        with connect_examined(cluster, server) as node:
            settings = read_k3s_settings(node)
            _require_usable_disk(node, settings.data_directory)
            _require_same_address(node, server)

            last_error = read_output(node, ["sh", "-c", _LAST_ERROR_SCRIPT])
    except SourceFailed as error:
        raise PreflightFailed(
            f"the datastore of {server.name} may be intact, so nothing was changed: {error.message}",
            "fix that on the machine, restart k3s, and run this command again\n"
            f"to get its configuration from the backup: drkit extract server-files/{server.name}\n"
            f"to give up that machine and its newer data: drkit restore --node {server.name}",
        ) from error

    return shorten(last_error.decode(errors="replace").strip(), _MAX_ERROR_CHARACTERS)


def _require_usable_disk(node: Node, data_directory: str) -> None:
    directory = VolumeDirectory(node=node, path=f"{data_directory}/")  # with the slash, a symbolic link is followed
    require_disk(directory)

    free_bytes = measure_free_bytes(directory)
    if free_bytes is not None and free_bytes < _MIN_FREE_BYTES:
        raise SourceFailed(f"the disk with {data_directory} is full")


def _require_same_address(node: Node, server: ExaminedNode) -> None:
    """Refuse a new address, because etcd knows its member by the old one, and the other nodes join through that."""
    if not server.ips:
        return

    internal, *_others = server.ips
    interfaces = read_output(node, ["ip", "-brief", "address"]).decode(errors="replace")
    addresses = {word.partition("/")[0] for word in interfaces.split()}

    if internal not in addresses:
        raise SourceFailed(f"the machine no longer has the address {internal}, with which k3s was set up")

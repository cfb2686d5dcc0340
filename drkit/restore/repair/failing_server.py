"""Find out whether the datastore is at fault if a k3s server has no API.

Many faults keep k3s from running, such as an expired certificate or another token. An older datastore loses changes,
and fixes none of them. So drkit replaces a datastore only if it has read that and found damage, or if the user
asks for it with ``--roll-back-datastore``.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.k3s_settings import read_k3s_settings, read_output
from drkit.common.errors import DrkitError, OtherCluster, PreflightFailed, SourceFailed
from drkit.common.text_format import shorten
from drkit.config.sections import ClusterConfig
from drkit.sources.k3s.datastore.damage import find_damage
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.disk import measure_free_bytes, require_disk
from drkit.steps.repair import ExaminedNode
from drkit.target.machines import connect_examined

_MIN_FREE_BYTES = 64 * 1024**2
"""The size of one file of etcd's write-ahead log, which it allocates in advance."""
_MAX_LINE_CHARACTERS = 300

# systemd starts k3s again every five seconds, so an error that still matters is recent. It is only shown to the user.
_LAST_ERROR_SCRIPT = """
journalctl --unit k3s --since=-2min --no-pager --output=cat |
    grep -E -e 'level=fatal|^Error: |^panic: |Shutdown request received' | tail -n 1
"""


def require_replaceable_datastore(
    cluster: ClusterConfig, server: ExaminedNode, api_error: DrkitError | None, *, rolls_back: bool
) -> None:
    """Raise ``PreflightFailed`` unless an older datastore may help the only k3s server.

    Args:
        api_error: why drkit could not use its API.
    """
    with _examining(cluster, server) as node:
        settings = read_k3s_settings(node)
        _require_usable_disk(node, settings.data_directory)
        _require_same_address(node, server)

        if rolls_back or find_damage(node, settings):
            return

        line = read_output(node, ["sh", "-c", _LAST_ERROR_SCRIPT]).decode(errors="replace")
        last_error = shorten(line.strip(), _MAX_LINE_CHARACTERS)

    if isinstance(api_error, OtherCluster):
        raise PreflightFailed(
            f"k3s on {server.name} now runs another cluster; nothing was changed",
            "if you have reinstalled it, get the data back into that cluster: drkit restore --kubeconfig FILE\n"
            "if only its datastore was deleted, set the new one aside: drkit restore --roll-back-datastore",
        )

    reason = last_error or (api_error.message if api_error else "its API server does not answer")
    raise PreflightFailed(
        f"k3s on {server.name} does not work, but its datastore is intact; nothing was changed: {reason}",
        "read journalctl -u k3s there, fix the cause, and restart k3s, which also renews its certificates\n"
        f"to get its configuration and its token from the backup: drkit extract server-files/{server.name}\n"
        "to restore the datastore all the same, and lose its newer changes: drkit restore --roll-back-datastore",
    )


def require_undamaged_datastore(cluster: ClusterConfig, server: ExaminedNode) -> None:
    """Raise ``PreflightFailed`` if the member from which etcd would be reset is damaged."""
    with _examining(cluster, server) as node:
        damage = find_damage(node, read_k3s_settings(node))

    if damage:
        raise PreflightFailed(
            f"etcd would be reset from {server.name}, whose own data is damaged; nothing was changed: {damage}",
            f"keep another k3s server, or give up this one too: --node {server.name}",
        )


@contextmanager
def _examining(cluster: ClusterConfig, server: ExaminedNode) -> Iterator[Node]:
    try:
        with connect_examined(cluster, server) as node:
            yield node
    except SourceFailed as error:
        raise PreflightFailed(
            f"the datastore of {server.name} may be intact, so nothing was changed: {error.message}",
            "fix that on the machine, restart k3s, and run this command again\n"
            f"to get its configuration from the backup: drkit extract server-files/{server.name}\n"
            f"to replace that machine, and copy its volumes: drkit restore --node {server.name}",
        ) from error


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

"""Asking a node what it has outside k3s: disks, mounts, services, and the clients and servers of network storage.

The answer goes into the topology, whose values drkit shows. So it has no secrets, such as the options of a mount. Files
that may have some are stored with the node's other files; see ``files``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Any

from drkit.cluster.nodes.base import Node
from drkit.cluster.topology import RecordedExport, RecordedHost, RecordedListener, RecordedMount
from drkit.common.errors import SourceFailed
from drkit.common.process import DeadlineExceeded, tail
from drkit.config.sections import SshConfig
from drkit.target.providers.base import SSH_PORT

ENABLED_UNITS_SCRIPT = """
for link in /etc/systemd/system/*.wants/*.service /etc/systemd/system/*.wants/*.timer; do
    if [ -L "$link" ] || [ -e "$link" ]; then echo "${link##*/}"; fi
done
"""

# Prints sections that are separated by a NUL. No command touches a network mount, whose server may hang.
_SCRIPT = rf"""
next() {{ printf '\0'; }}
lsblk --json --bytes --paths --output NAME,SIZE,TYPE,FSTYPE || exit 1
next
findmnt --json --list --nofsroot --output TARGET,SOURCE,FSTYPE || exit 1
next
[ ! -f /etc/fstab ] || findmnt --fstab --json --list --output TARGET,FSTYPE
next
sed -n 's/^Where=//p' /etc/systemd/system/*.mount 2>/dev/null
next
{ENABLED_UNITS_SCRIPT}
next
for program in mount.nfs mount.cifs; do command -v "$program" >/dev/null && echo "$program"; done
[ "$(systemctl is-active iscsid.service 2>/dev/null)" = active ] && command -v iscsiadm >/dev/null && echo iscsiadm
next
sed -n -e 's|^[[:space:]]*"\(/[^"]*\)".*|\1|p;t' -e 's|^[[:space:]]*\(/[^[:space:]]*\).*|\1|p' \
    /etc/exports /etc/exports.d/*.exports 2>/dev/null |
    while read -r path; do stat -L -c '%u:%g %a %n' -- "$path"; done
next
timeout 10 tailscale ip 2>/dev/null
next
grep -qs '^ENABLED=yes' /etc/ufw/ufw.conf && echo ufw
next
[ -d /run/systemd/system ] || exit 0
sockets=$(ss --no-header --listening --tcp --numeric --processes) || exit 1
echo "$sockets" | while read -r _ _ _ address _ users; do
    pid=${{users##*pid=}}
    unit=$(sed -n 's|.*/system\.slice/\(.*/\)\?\([^/]*\.service\)$|\2|p' "/proc/${{pid%%,*}}/cgroup" | tail -n 1)
    if [ "$unit" ] && [ ! -e "/run/systemd/transient/$unit" ]; then echo "$unit $address"; fi
done 2>/dev/null
"""
_TIMEOUT_SECONDS = 60.0

_NETWORK_FILE_SYSTEM = re.compile(r"nfs4?|cifs|smb3|ceph|glusterfs|davfs|virtiofs|9p|fuse(\..+)?")
_POOL_SIGNATURES = frozenset({"ceph_bluestore", "LVM2_member", "zfs_member"})
"""What blkid calls a device that a storage system divides itself."""
_ZFS = "zfs"
_FIREWALL_UNITS = ("firewalld.service", "nftables.service", "netfilter-persistent.service")
"""The unit of ufw is enabled on every Ubuntu, so only its settings tell whether it filters."""
_MAX_ENTRIES = 500
"""The limit of each list. A compromised node must not be able to inflate the topology, which all nodes share."""

_Entry = Mapping[str, Any]
"""A device or a mount, in the JSON of lsblk or findmnt."""


def inspect_host(node: Node, ssh: SshConfig) -> RecordedHost:
    """Return what a node has outside k3s. ``ssh`` is the login with which drkit reaches it.

    Raises:
        SourceFailed: a command fails, or its output cannot be parsed.
    """
    try:
        result = node.run(["sh", "-c", _SCRIPT], deadline=_TIMEOUT_SECONDS)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error

    if result.status != 0:
        raise SourceFailed(f"{node.name}: cannot inspect the host: {tail(result.stderr)}")

    try:
        return _parse(result.stdout.decode(errors="replace"), ssh)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError) as error:
        raise SourceFailed(f"{node.name}: cannot parse the host's description: {error!r}") from error


def _parse(output: str, ssh: SshConfig) -> RecordedHost:
    sections = output.split("\0")
    devices, mount_table, fstab, mount_units, units, clients, exports, tailnet, firewalls, sockets = sections

    disks = [device for device in json.loads(devices)["blockdevices"] if device["type"] == "disk"]
    mounted = _mounts_by_path(mount_table)
    system_device = mounted.get("/", {}).get("source", "")

    # The kubelet's own mounts are in neither of these.
    configured = _mounts_by_path(fstab) | {path: mounted[path] for path in mount_units.splitlines() if path in mounted}
    on_network = [path for path, mount in configured.items() if _NETWORK_FILE_SYSTEM.fullmatch(str(mount["fstype"]))]

    return RecordedHost(
        ssh_user=ssh.user or "",
        ssh_port=ssh.port or SSH_PORT,
        mounts=list(_extra_mounts(disks, mounted, configured, system_device))[:_MAX_ENTRIES],
        network_mounts=sorted(on_network)[:_MAX_ENTRIES],
        pools=sorted(set(_pools(disks, system_device)))[:_MAX_ENTRIES],
        units=sorted(set(units.split()))[:_MAX_ENTRIES],
        storage_clients=clients.split()[:_MAX_ENTRIES],
        exports=[_parse_export(line) for line in exports.splitlines()[:_MAX_ENTRIES]],
        tailnet_addresses=tailnet.split()[:_MAX_ENTRIES],
        firewalls=[*firewalls.split(), *(unit for unit in _FIREWALL_UNITS if unit in units.split())][:_MAX_ENTRIES],
        listeners=_parse_listeners(sockets.splitlines()[:_MAX_ENTRIES]),
    )


def _mounts_by_path(output: str) -> dict[str, _Entry]:
    # findmnt prints nothing for an empty table.
    mounts = json.loads(output)["filesystems"] if output.strip() else []
    return {mount["target"]: mount for mount in mounts if str(mount["target"]).startswith("/")}


def _with_descendants(device: _Entry) -> Iterator[_Entry]:
    yield device
    for child in device.get("children", ()):
        yield from _with_descendants(child)


def _contains(device: _Entry, name: str) -> bool:
    return any(part["name"] == name for part in _with_descendants(device))


def _extra_mounts(
    disks: Sequence[_Entry], mounted: Mapping[str, _Entry], configured: Mapping[str, _Entry], system_device: str
) -> Iterator[RecordedMount]:
    """Yield the permanent mounts of other disks than the system's. An image brings its own partitions, such as /var."""
    extra_disks = [disk for disk in disks if not _contains(disk, system_device)]
    sizes = {part["name"]: int(part["size"]) for disk in extra_disks for part in _with_descendants(disk)}
    system_pool, _, _ = system_device.partition("/")

    for path, mount in sorted(mounted.items()):
        if path == "/" or path.startswith("/boot") or not path.isprintable():
            continue

        # ZFS mounts its pools without fstab. The source of a dataset is POOL/NAME.
        is_zfs_pool = mount["fstype"] == _ZFS and "/" not in mount["source"] and mount["source"] != system_pool
        if path in configured and mount["source"] in sizes:
            yield RecordedMount(path=path, type=str(mount["fstype"]), size=sizes[mount["source"]])
        elif is_zfs_pool and "/kubelet/" not in path:
            yield RecordedMount(path=path, type=_ZFS, size=0)


def _pools(disks: Sequence[_Entry], system_device: str) -> Iterator[str]:
    for disk in disks:
        for part in _with_descendants(disk):
            if part.get("fstype") in _POOL_SIGNATURES and not _contains(part, system_device):
                yield f"{part['name']} ({part['fstype']})"


def _parse_export(line: str) -> RecordedExport:
    owner, mode, path = line.split(" ", maxsplit=2)
    return RecordedExport(path=path, owner=owner, mode=mode)


def _parse_listeners(lines: Sequence[str]) -> list[RecordedListener]:
    """Return the services that a pod can connect to, from lines such as ``redis.service [::]:6379``."""
    ports: dict[str, set[int]] = {}
    for line in lines:
        unit, socket = line.split()
        scoped_address, _, port = socket.rpartition(":")
        address, _, _interface = scoped_address.partition("%")
        address = address.strip("[]").removeprefix("::ffff:")

        if address == "*" or not ip_address(address).is_loopback:
            ports.setdefault(unit, set()).add(int(port))

    return [RecordedListener(name=unit, port=min(ports[unit])) for unit in sorted(ports)]

"""Find vaults and escrow bundles that would be lost together with what they protect."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import urlsplit

from drkit.cluster.nodes.inventory import is_local_address
from drkit.common import state
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.vault.points.descriptor import SourceEntry

_NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "fuse.glusterfs", "fuse.sshfs"})
_OWN_DISK = "this machine's own disk"


def find_onsite_vaults(config: Config, copies: Iterable[SourceEntry]) -> dict[str, str]:
    """Return the location of each vault that stores a source without an off-site copy."""
    vaults_by_source = defaultdict(set)
    for copy in copies:
        vaults_by_source[copy.name].add(copy.vault)
    used = {name for names in vaults_by_source.values() for name in names} & config.vaults.keys()
    locations = {name: _onsite_location(config, config.vaults[name]) for name in used}
    onsite = (names for names in vaults_by_source.values() if all(map(locations.get, names)))
    return {name: locations[name] for names in onsite for name in sorted(names)}


def _onsite_location(config: Config, vault: VaultConfig) -> str:
    if vault.offsite:
        return ""
    if not vault.is_remote:
        mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace")
        return "" if is_on_network(Path(vault.url).resolve(), mounts) else _OWN_DISK
    url = urlsplit(vault.url)
    if is_local_address(url.hostname or ""):  # another local port is usually a tunnel
        return _OWN_DISK if url.port in {None, 22} else ""
    servers = (server for server in config.cluster.servers if url.hostname in {server.name, server.address})
    return next((f"the cluster's server {server.name}" for server in servers), "")


def is_on_network(path: Path, mounts: str) -> bool:
    """Return whether the mount table, in the format of fstab(5), puts ``path`` on a network file system."""
    kinds = {}
    for line in mounts.splitlines():
        _, directory, kind, *_ = line.split(" ")
        kinds[Path(re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), directory))] = kind
    return next((kinds[parent] for parent in (path, *path.parents) if parent in kinds), "") in _NETWORK_FILE_SYSTEMS


def is_on_same_disk_as_keys(config: Config, file: Path) -> bool:
    """Return whether ``file`` exists on the file system of the system, of drkit's state or of a passphrase."""
    places = [Path("/"), state.state_dir(), *(vault.passphrase.file for vault in config.vaults.values())]
    return _device(file) in {_device(place) for place in places if place} - {None}


def _device(path: Path) -> int | None:
    try:
        return path.stat().st_dev
    except OSError:
        return None

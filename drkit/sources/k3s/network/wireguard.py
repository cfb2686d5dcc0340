"""A mesh that wg-quick(8) has set up between the cluster's machines, rewritten for the machines that replace them.

Keys and the addresses inside the tunnel stay. A new machine dials only other new machines: it has the key of the old
one, so any other peer would follow it, and drop the old one while that may still be in use.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from drkit.common.text_format import join_host_port
from drkit.sources.k3s.file_archive import NodeFile
from drkit.target.machines import NewNode, ip_family

CONFIG_PATH = re.compile(r"/etc/wireguard/([\w=+.-]{1,15})\.conf")
_SECTION_START = re.compile(r"(?m)^(?=[ \t]*\[)")
_ENDPOINT_LINE = re.compile(r"(?mi)^[ \t]*Endpoint[ \t]*=.*\n?")


@dataclass(frozen=True, kw_only=True)
class MeshInterface:
    """The WireGuard interface of a new machine. ``addresses`` are inside the tunnel."""

    name: str
    addresses: tuple[str, ...]
    config: str = field(repr=False)
    undialed: tuple[str, ...] = ()
    """The endpoints of the peers that are not part of the restore."""


def rewrite_mesh(
    files: Mapping[str, Mapping[str, NodeFile]], machines: Mapping[str, NewNode]
) -> dict[str, list[MeshInterface]]:
    """Return, for each machine, the interfaces that have another one of the machines as a peer.

    Args:
        files: the files of the old host that each machine replaces.
    """
    configs = {name: dict(_find_configs(own)) for name, own in files.items()}
    owners = {key: name for name, own in configs.items() for text in own.values() if (key := _public_key(text))}
    peers = {key: machines[name] for key, name in owners.items()}
    return {
        name: [
            _rewrite(interface, text, peers)
            for interface, text in own.items()
            if _public_key(text) and any(key in owners for key in _values(text, "PublicKey"))
        ]
        for name, own in configs.items()
    }


def mesh_files(interfaces: Iterable[MeshInterface]) -> dict[str, NodeFile]:
    """Return the files of a machine's interfaces by path."""
    return {f"/etc/wireguard/{interface.name}.conf": NodeFile(interface.config.encode()) for interface in interfaces}


def tunnel_addresses(files: Mapping[str, NodeFile]) -> set[str]:
    """Return the addresses of all WireGuard interfaces of a host."""
    return {address.partition("/")[0] for _, config in _find_configs(files) for address in _values(config, "Address")}


def _find_configs(files: Mapping[str, NodeFile]) -> Iterator[tuple[str, str]]:
    for path, file in sorted(files.items()):
        if match := CONFIG_PATH.fullmatch(path):
            yield match[1], file.content.decode(errors="replace")


def _values(text: str, key: str) -> list[str]:
    lines = re.findall(rf"(?mi)^[ \t]*{key}[ \t]*=([^#\n]*)", text)
    return [value.strip() for line in lines for value in line.split(",")]


def _public_key(config: str) -> str:
    try:
        private = X25519PrivateKey.from_private_bytes(base64.b64decode(_values(config, "PrivateKey")[0]))
    except (IndexError, ValueError):
        return ""
    return base64.b64encode(private.public_key().public_bytes_raw()).decode()


def _rewrite(interface: str, config: str, peers: Mapping[str, NewNode]) -> MeshInterface:
    sections = []
    undialed = []
    for section in _SECTION_START.split(config):
        peer = next((peers[key] for key in _values(section, "PublicKey") if key in peers), None)
        line = ""
        for endpoint in _values(section, "Endpoint"):
            if peer is None:
                undialed.append(endpoint)
            else:
                line = f"Endpoint = {_new_endpoint(endpoint, peer)}\n"
        sections.append(_ENDPOINT_LINE.sub(line, section))
    addresses = (address.partition("/")[0] for address in _values(config, "Address"))
    return MeshInterface(
        name=interface,
        addresses=tuple(filter(ip_family, addresses)),
        config="".join(sections),
        undialed=tuple(undialed),
    )


def _new_endpoint(endpoint: str, peer: NewNode) -> str:
    """Return the peer's address of the same scope and family. A host name counts as public."""
    host, _, port = endpoint.rpartition(":")
    family = ip_family(host := host.strip("[]"))
    is_private = bool(family) and ip_address(host).is_private
    candidates = peer.addresses if is_private else (*peer.external, *peer.internal)
    address = next((address for address in candidates if ip_family(address) == family), candidates[0])
    return join_host_port(address, int(port) if port.isdecimal() else 0)

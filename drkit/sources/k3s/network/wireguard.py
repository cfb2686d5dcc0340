"""A mesh that wg-quick(8) has set up between the cluster's machines, rewritten for the machines that replace them.

A restore that rebuilds the cluster computes the new files here, and its step ``StartWireguard`` installs them. Keys and
the addresses inside the tunnel stay the same. Only the peers' ``Endpoint`` lines change.

A new machine connects only to other new machines. WireGuard answers a key at the address from which it last heard it,
and a new machine has the key of the old one. So a peer outside the restore would switch to the new machine and drop
the old one, which may still be in use. The endpoints of such peers are removed.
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

CONFIG_PATH = re.compile(r"/etc/wireguard/(?P<interface>[\w=+.-]{1,15})\.conf")
_SECTION_START = re.compile(r"(?m)^(?=[ \t]*\[)")
_ENDPOINT_LINE = re.compile(r"(?mi)^[ \t]*Endpoint[ \t]*=.*\n?")


@dataclass(frozen=True, kw_only=True)
class MeshInterface:
    """The WireGuard interface of a new machine. ``addresses`` are inside the tunnel."""

    name: str
    addresses: tuple[str, ...]
    config: str = field(repr=False)
    undialed: tuple[str, ...] = ()
    """The endpoints that were removed from ``config``, because their peers are not part of the restore."""


def rewrite_mesh(
    files: Mapping[str, Mapping[str, NodeFile]], machines: Mapping[str, NewNode]
) -> dict[str, list[MeshInterface]]:
    """Return, for each machine, the interfaces that have another one of the machines as a peer.

    Args:
        files: by the name of each new machine, the files of the old machine that it replaces.
    """
    configs_by_machine = {name: dict(_find_configs(old_files)) for name, old_files in files.items()}

    peers_by_key = {}
    for name, configs in configs_by_machine.items():
        for config in configs.values():
            if public_key := _public_key(config):
                peers_by_key[public_key] = machines[name]

    interfaces = {}
    for name, configs in configs_by_machine.items():
        interfaces[name] = [
            _rewrite(interface, config, peers_by_key)
            for interface, config in configs.items()
            if _public_key(config) and _find_peer(config, peers_by_key) is not None
        ]

    return interfaces


def mesh_files(interfaces: Iterable[MeshInterface]) -> dict[str, NodeFile]:
    """Return the files of a machine's interfaces by path."""
    return {f"/etc/wireguard/{interface.name}.conf": NodeFile(interface.config.encode()) for interface in interfaces}


def tunnel_addresses(files: Mapping[str, NodeFile]) -> set[str]:
    """Return the addresses of all WireGuard interfaces of a machine, without prefix lengths."""
    return {address for _, config in _find_configs(files) for address in _addresses(config)}


def _addresses(config: str) -> Iterator[str]:
    for value in _values(config, "Address"):
        address, _, _prefix_length = value.partition("/")
        yield address


def _find_configs(files: Mapping[str, NodeFile]) -> Iterator[tuple[str, str]]:
    """Yield the name and the configuration of each interface."""
    for path, file in sorted(files.items()):
        if match := CONFIG_PATH.fullmatch(path):
            yield match["interface"], file.content.decode(errors="replace")


def _values(text: str, key: str) -> list[str]:
    """Return the values on all lines of the form ``Key = first, second  # comment``."""
    lines = re.findall(rf"(?mi)^[ \t]*{key}[ \t]*=([^#\n]*)", text)
    return [value.strip() for line in lines for value in line.split(",")]


def _public_key(config: str) -> str:
    """Derive the key by which peers know an interface. Empty if the configuration has no valid private key."""
    try:
        encoded = _values(config, "PrivateKey")[0]
        private_key = X25519PrivateKey.from_private_bytes(base64.b64decode(encoded))
    except (IndexError, ValueError):
        return ""

    return base64.b64encode(private_key.public_key().public_bytes_raw()).decode()


def _find_peer(text: str, peers_by_key: Mapping[str, NewNode]) -> NewNode | None:
    """Return the first new machine whose public key is in a configuration, or in a section of one."""
    return next((peers_by_key[key] for key in _values(text, "PublicKey") if key in peers_by_key), None)


def _rewrite(interface: str, config: str, peers_by_key: Mapping[str, NewNode]) -> MeshInterface:
    sections = []
    undialed = []

    for section in _SECTION_START.split(config):
        peer = _find_peer(section, peers_by_key)
        endpoints = _values(section, "Endpoint")

        endpoint_line = ""
        if peer is None:
            undialed += endpoints
        elif endpoints:
            endpoint_line = f"Endpoint = {_new_endpoint(endpoints[-1], peer)}\n"

        sections.append(_ENDPOINT_LINE.sub(endpoint_line, section))

    return MeshInterface(
        name=interface,
        addresses=tuple(address for address in _addresses(config) if ip_family(address)),
        config="".join(sections),
        undialed=tuple(undialed),
    )


def _new_endpoint(endpoint: str, peer: NewNode) -> str:
    """Return ``ADDRESS:PORT`` with the old port and one of the peer's new addresses.

    It prefers the old IP family, and a private address if the old one was private. A host name counts as public.
    """
    host, _, port = endpoint.rpartition(":")
    host = host.strip("[]")
    family = ip_family(host)
    is_private = bool(family) and ip_address(host).is_private

    candidates = peer.addresses if is_private else (*peer.external, *peer.internal)
    address = next((address for address in candidates if ip_family(address) == family), candidates[0])

    return join_host_port(address, int(port) if port.isdecimal() else 0)

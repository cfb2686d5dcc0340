"""Old nodes, the new nodes that replace them, and the files that a new node inherits."""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Literal

from drkit.archive import Kind, entries
from drkit.cluster.node import LARGEST_FILE_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.archive import Source

Role = Literal["server", "agent"]
_LARGEST_MANIFEST_BYTES = 64 * 1024 * 1024


@dataclass(frozen=True)
class File:
    """A file's content, which may be secret, and its permission bits."""

    content: bytes = field(repr=False)
    mode: int = 0o600
    overwrite: bool = field(default=True, kw_only=True)
    """Whether to replace an existing file on the new server."""


@dataclass(frozen=True)
class Old:
    """A node of the backed-up cluster: its topology entry and its files by absolute path."""

    name: str
    labels: Mapping[str, str] = field(default_factory=dict)
    taints: tuple[Mapping[str, str], ...] = ()
    internal: tuple[str, ...] = ()
    external: tuple[str, ...] = ()
    files: Mapping[str, File] = field(default_factory=dict, repr=False)


@dataclass(frozen=True)
class Machine:
    """A provisioned machine that becomes a node of the new cluster.

    Attributes:
        internal: the addresses that other nodes use, one per IP family.
        external: the public addresses, one per IP family. Without a private network they equal ``internal``.
        interface: the interface that has the internal addresses, for ``flannel-iface``.
        join: the address of the server to join; empty for the first server.
        provider_id: the value of the Node's ``spec.providerID``.
    """

    name: str
    role: Role
    internal: tuple[str, ...]
    external: tuple[str, ...] = ()
    interface: str = ""
    join: str = ""
    provider_id: str = ""

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses, internal ones first."""
        return tuple(dict.fromkeys((*self.internal, *self.external)))


@dataclass(frozen=True)
class Rebuild:
    """The settings shared by all nodes of a rebuilt cluster.

    Attributes:
        pairs: each old node and its replacement.
        etcd: whether the datastore is embedded etcd.
        endpoint: the new endpoint of an external datastore; empty if unchanged or not applicable.
        fresh: the cluster gets a fresh identity, so the old tokens and datastore settings are dropped.
    """

    pairs: tuple[tuple[Old, Machine], ...]
    etcd: bool
    token: str = field(repr=False)
    endpoint: str = field(default="", repr=False)
    fresh: bool = False

    @property
    def addresses(self) -> dict[str, str]:
        """A map from each old address to the new one of the same scope and IP family."""
        mapping: dict[str, str] = {}
        for old, machine in self.pairs:
            for before, after in ((old.external, machine.external or machine.internal), (old.internal, machine.internal)):
                by_family = {family(address): address for address in reversed(after)}
                mapping |= {address: by_family[family(address)] for address in before if family(address) in by_family}
        return mapping

    @property
    def names(self) -> dict[str, str]:
        """A map from old to new node names."""
        return {old.name: machine.name for old, machine in self.pairs}


def family(address: str) -> int:
    """Return 4 or 6, or 0 if the text is not an IP address."""
    try:
        return ip_address(address).version
    except ValueError:
        return 0


def old_node(topology: Mapping[str, Any], name: str, files: Mapping[str, File]) -> Old:
    """Look a node up in the backed-up topology. An unknown node gets only its name and files."""
    node: Mapping[str, Any] = next((entry for entry in topology.get("nodes", []) if entry["name"] == name), {})

    def addresses(kind: str) -> tuple[str, ...]:
        matching = [entry["address"] for entry in node.get("addresses", []) if entry["type"] == kind]
        return tuple(sorted(matching, key=family))

    return Old(
        name,
        node.get("labels", {}),
        tuple(node.get("taints", [])),
        addresses("InternalIP"),
        addresses("ExternalIP"),
        files,
    )


def read_files(archive: Source) -> dict[str, File]:
    """Read a ``server-files`` archive to its end and return the regular files by absolute path.

    Large files other than manifests are skipped.

    Raises:
        VerificationFailed: the archive is corrupt, or a manifest exceeds 64 MiB.
    """
    return {
        f"/{entry.name}": File(content.whole(_LARGEST_MANIFEST_BYTES), entry.mode)
        for entry, content in entries(archive)
        if entry.kind is Kind.FILE and (entry.size <= LARGEST_FILE_BYTES or "/server/manifests/" in entry.name)
    }


def shown(addresses: Iterable[str]) -> str:
    """Format addresses as the value of a k3s setting."""
    return ",".join(addresses)

"""Certificates of k3s out of a recovery point: from the servers' files in it, and what these do not tell."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from drkit.archive import Kind, entries
from drkit.cluster.node import LARGEST_FILE_BYTES
from drkit.posture import facts
from drkit.restore.stream import open_checked

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.points.descriptor import SourceEntry
    from drkit.posture.snapshot import Certificate
    from drkit.vault.port import Vault

_KIND: Final = "server-files"
_WANTED: Final = re.compile(r"(?:^|/)server/(tls/(?:[^/]+/)*(?:[^/]+\.crt|dynamic-cert\.json))$")
AGENTS: Final = "kubelet and kube-proxy certificates are not backed up: k3s reissues them on a new node"
SEALED: Final = (
    "certificates not checked: this point has no server files for the node, and the CAs in the datastore"
    " are encrypted with the cluster's token, which is one of those files"
)
"""The datastore holds an encrypted copy of the CAs in ``tls`` (k3s: pkg/cluster/encrypt.go, storage.go)."""


def certificates(vaults: Mapping[str, Vault], stored: Iterable[SourceEntry]) -> Iterator[Certificate]:
    """Yield the certificates and CAs of every server whose files are among the sources.

    Raises:
        VerificationFailed: an archive does not match its descriptor.
    """
    for source in stored:
        if source.kind == _KIND:
            yield from facts.certificates(_node(source), _files(vaults[source.vault], source))


def untold(stored: Iterable[SourceEntry], servers: Iterable[str]) -> tuple[str, ...]:
    """Return messages about the certificates that a recovery point does not contain."""
    backed_up = {_node(source) for source in stored if source.kind == _KIND}
    return (*(f"{name}: {SEALED}" for name in sorted(set(servers) - backed_up)), AGENTS)


def _node(source: SourceEntry) -> str:
    return source.name.partition("/")[2]


def _files(vault: Vault, source: SourceEntry) -> dict[str, bytes]:
    """Return the certificate files of an archive by their path below k3s's ``server`` directory."""
    with open_checked(vault, source) as reader:
        return {
            match[1]: content.whole(LARGEST_FILE_BYTES)
            for entry, content in entries(reader)
            if entry.kind is Kind.FILE and (match := _WANTED.search(entry.name))
        }

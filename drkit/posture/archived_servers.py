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
AGENTS: Final = "certificates of kubelets and kube-proxies are in no recovery point: k3s makes them anew on a new node"
SEALED: Final = (
    "its certificates are among the server's files, which this point does not hold; the authorities in the datastore"
    " are encrypted with the cluster's token, which is among those files as well"
)
"""k3s: pkg/cluster/encrypt.go and storage.go; what the datastore holds is what a server has in ``tls`` when it runs."""


def certificates(vaults: Mapping[str, Vault], stored: Iterable[SourceEntry]) -> Iterator[Certificate]:
    """Those of every server whose files are there, its authorities included.

    Args:
        vaults: where the archives are.
        stored: the sources that a point has.

    Raises:
        VerificationFailed: an archive is not what was sealed.
    """
    for source in stored:
        if source.kind == _KIND:
            yield from facts.certificates(_node(source), _files(vaults[source.vault], source))


def untold(stored: Iterable[SourceEntry], servers: Iterable[str]) -> tuple[str, ...]:
    """What the point does not tell of certificates: sentences.

    Args:
        stored: the sources that a point has.
        servers: the nodes with a control plane.
    """
    there = {_node(source) for source in stored if source.kind == _KIND}
    return (*(f"{name}: {SEALED}" for name in sorted(set(servers) - there)), AGENTS)


def _node(source: SourceEntry) -> str:
    return source.name.partition("/")[2]


def _files(vault: Vault, source: SourceEntry) -> dict[str, bytes]:
    """The certificates in an archive, by their paths below k3s's ``server`` directory; of the rest nothing is kept."""
    with open_checked(vault, source) as reader:
        return {
            match[1]: content.whole(LARGEST_FILE_BYTES)
            for entry, content in entries(reader)
            if entry.kind is Kind.FILE and (match := _WANTED.search(entry.name))
        }

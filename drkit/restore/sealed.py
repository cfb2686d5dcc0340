"""Documents that a point holds whole, out of the vault."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from drkit.errors import VerificationFailed
from drkit.restore.stream import feed

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.points.descriptor import SourceEntry
    from drkit.vault.port import Vault

TOPOLOGY = "topology"
_LARGEST_BYTES = 64 * 1024 * 1024


def topology(vaults: Mapping[str, Vault], source: SourceEntry | None) -> dict[str, Any]:
    """Return the backed-up topology, or an empty document if there is no such source."""
    return {} if source is None else document(vaults, source)


def document(vaults: Mapping[str, Vault], source: SourceEntry) -> dict[str, Any]:
    """Read an archive that contains one JSON object.

    Raises:
        VerificationFailed: the archive does not match its checksum, is too large, or is not a JSON object.
    """
    blocks: list[bytes] = []
    if source.size <= _LARGEST_BYTES:
        feed(vaults[source.vault], source, blocks.append)
    try:
        parsed = json.loads(b"".join(blocks))
    except (ValueError, RecursionError):
        parsed = None
    if not isinstance(parsed, dict):
        raise VerificationFailed(f"{source.name}: the archive {source.archive} is not a JSON document")
    return parsed

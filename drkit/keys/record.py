"""The local record of the last escrow export (fingerprints only), and whether that export is current."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit import state
from drkit.keys.bundle import fingerprints
from drkit.points import names

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from drkit.keys.bundle import Material


@dataclass(frozen=True)
class Record:
    """The last export: its time (UTC), file, SHA-256 and item fingerprints by name."""

    made: str
    file: str
    sha256: str
    items: Mapping[str, str]


def _file(cluster: str) -> Path:
    return state.state_dir() / "escrow" / f"{names.slug(cluster)}.json"


def remember(cluster: str, record: Record) -> None:
    """Replace this machine's record of the last export."""
    state.write_durably(_file(cluster), json.dumps(asdict(record), indent=2))


def last(cluster: str) -> Record | None:
    """Return the record of the last export, or None if it is missing or unreadable."""
    try:
        document: Any = json.loads(_file(cluster).read_text(encoding="utf-8"))
        items = {str(name): str(fingerprint) for name, fingerprint in document["items"].items()}
        return Record(str(document["made"]), str(document["file"]), str(document["sha256"]), items)
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return None


def newer(record: Record, now: Material) -> list[str]:
    """Return the names of the items that were added or changed since the export."""
    return _newer(record, fingerprints(now.cluster, now.items))


def _newer(record: Record, marks: Mapping[str, str]) -> list[str]:
    return [name for name, fingerprint in marks.items() if record.items.get(name) != fingerprint]


def differences(record: Record, now: Material) -> list[str]:
    """Return a message for each item that changed since the export.

    Items that cannot be read now are ignored, because other checks report them.
    """
    hashes = fingerprints(now.cluster, now.items)
    messages = [
        f"{name} is not in the bundle" if name not in record.items else f"{name} has changed since"
        for name in _newer(record, hashes)
    ]
    unreadable = {item.name for item in now.missing}
    return messages + [f"{name} is no longer used" for name in record.items if name not in hashes and name not in unreadable]

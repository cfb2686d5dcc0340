"""What a node remembers from one life to the next. Its power may be cut at any moment, in mid-write too."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pathlib import Path


def recall(path: Path, default: Any) -> Any:
    """Return the content of a JSON file, or ``default`` if it is missing or unreadable."""
    try:
        return json.loads(path.read_text())
    except (OSError, ValueError):
        return default


def remember(path: Path, value: Any) -> None:
    """Replace a JSON file atomically, because the node may lose power during the write."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.new")
    temporary.write_text(json.dumps(value))
    temporary.replace(path)

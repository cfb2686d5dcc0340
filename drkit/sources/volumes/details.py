"""What a recovery point records about a volume."""

from __future__ import annotations

from drkit.interfaces.source import Details


class VolumeDetails(Details):
    """Where a volume was read, how much it had, and what was left out on purpose."""

    shown = ("node", "path", "storage_class", "files", "bytes", "exclude", "caches")

    node: str = ""
    path: str = ""
    storage_class: str = ""
    files: int = 0
    bytes: int = 0
    exclude: list[str] = []
    caches: list[str] = []
    """The first directories with a CACHEDIR.TAG."""
    has_postgres: bool = False
    """Whether it had the files of a running PostgreSQL server."""

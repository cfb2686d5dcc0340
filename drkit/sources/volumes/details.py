"""What a recovery point records about a volume."""

from __future__ import annotations

from drkit.steps.source import Details


class VolumeDetails(Details):
    """Where a volume was read, and the fingerprint of its files; see ``volume_archive.VolumeListing``."""

    shown = ("node", "path", "storage_class", "files", "bytes", "entries", "digest")

    node: str = ""
    path: str = ""
    storage_class: str = ""
    files: int = 0
    bytes: int = 0
    entries: int = 0
    digest: str = ""

"""What an undo finds in the place of each source, before it makes its final plan.

The request carries this to the journal. ``--resume`` then cannot take what the undo has created for what was there.
"""

from __future__ import annotations

from drkit.common.values import Ref, Value


class FoundData(Value):
    """The live side of one source. The defaults describe a place about which there is nothing to say."""

    kept: str = ""
    """The data that has survived the mistake, in words for the preview. The source is then not loaded."""
    old_volume: str = ""
    """The PersistentVolume that has outlived its claim, and that the claim gets again."""
    node: str = ""
    """The node whose directory the application uses. Empty if it is not known, and for a network volume."""
    has_named_paths: bool = False
    """Whether one of the files or directories that the request names exists."""
    other_writers: tuple[Ref, ...] = ()
    """The workloads that write to the same files through another volume, each as its namespace and ``KIND/NAME``."""
    inner_volumes: tuple[str, ...] = ()
    """The directories in it that are other volumes, from its root."""
    exclude: tuple[str, ...] = ()
    """The patterns of what backups leave out now."""
    warnings: tuple[str, ...] = ()

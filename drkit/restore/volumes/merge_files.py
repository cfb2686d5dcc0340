"""Restore files into a volume that may be in use: unpack them in a staging directory, then rename each into place."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from drkit.cluster.nodes import volume_archive
from drkit.cluster.nodes.volume_archive import printable_name
from drkit.common.errors import SourceFailed, TargetNotEmpty, VerificationFailed
from drkit.common.text_format import join_truncated
from drkit.points.volume_files import ArchiveSubset, read_files
from drkit.restore.request import FROM_BACKUP, KEEP_EXISTING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.cluster.nodes.volume_archive import VolumeFile
    from drkit.cluster.volume_mounts import VolumeDirectory
    from drkit.points.descriptor import SourceEntry
    from drkit.vault.vault import Vault


_MAX_SHOWN = 5


def merge_files(
    directory: VolumeDirectory, vault: Vault, source: SourceEntry, paths: Sequence[str], *, prefer: str
) -> tuple[int, list[str]]:
    """Restore and verify the files under the paths. Idempotent, and deletes no other file.

    The volume may be in use, so the files are unpacked in a staging directory and then renamed into place.

    Args:
        prefer: the value of ``--volumes``, which decides whether differing files are overwritten.

    Returns:
        The number of restored files, and the names of the remaining entries that differ from the backup.

    Raises:
        TargetNotEmpty: see ``select_writes``.
        VerificationFailed: the archive is damaged, or a restored file differs from it.
    """
    node, path = directory.node, directory.path
    command = volume_archive.subset_command(path, paths)
    expected = read_files(vault, source, paths)
    current = volume_archive.read_from_node(node, command, volume_archive.index_archive)
    writes = select_writes(expected, current, prefer=prefer)
    try:
        if writes:
            subset = ArchiveSubset(vault, source, {".": expected["."], **writes})
            node.pipe(volume_archive.stage_command(path), subset.blocks(), size=subset.size)
            # Renaming a new directory moves its contents too.
            roots = [name for name in writes if volume_archive.parents(name)[0] not in writes]
            names = "".join(f"{name}\0" for name in roots).encode("utf-8", "surrogateescape")
            node.pipe(volume_archive.publish_command(path, subset.link_targets), [names], size=len(names))
    finally:
        with suppress(SourceFailed):  # backups skip the staging directory, and the next attempt removes it
            node.pipe(volume_archive.unstage_command(path), (), size=0)
    actual = volume_archive.read_from_node(node, command, volume_archive.index_archive)
    directory.require_mounted()
    if mismatched := [name for name, file in writes.items() if not _matches(file, actual.get(name))]:
        raise VerificationFailed(
            f"{source.name}: restored files differ from the backup: {format_names(mismatched)}",
            "stop the application that changes them, then restore again with --volumes backup",
        )
    others = [name for name, file in actual.items() if not _matches(file, expected.get(name))]
    return sum(not file.is_directory for file in writes.values()), others


def select_writes(
    expected: Mapping[str, VolumeFile], current: Mapping[str, VolumeFile], *, prefer: str
) -> dict[str, VolumeFile]:
    """Return the entries to write.

    Raises:
        TargetNotEmpty: files differ and the user has not chosen a side, or only one side is a directory.
    """
    writes = {name: file for name, file in expected.items() if not _matches(file, current.get(name))}
    conflicts = [name for name in writes if name in current]
    if type_changes := [name for name in conflicts if writes[name].is_directory or current[name].is_directory]:
        raise TargetNotEmpty(
            f"a directory in only one of the volume and the backup: {format_names(type_changes)}; nothing was changed",
            "rename these entries in the volume, then restore again",
        )
    if prefer == KEEP_EXISTING:
        return {name: file for name, file in writes.items() if name not in current}
    if conflicts and prefer != FROM_BACKUP:
        raise TargetNotEmpty(
            f"files exist and differ from the backup: {format_names(conflicts)}; nothing was changed",
            "restore again with --volumes backup to overwrite them, or with --volumes existing to keep them",
        )
    return writes


def _matches(file: VolumeFile, other: VolumeFile | None) -> bool:
    return other is not None and (other.digest == file.digest or (file.is_directory and other.is_directory))


def format_names(names: Iterable[str]) -> str:
    """Format the first few file names for a message."""
    return join_truncated([printable_name(name) for name in names], _MAX_SHOWN)

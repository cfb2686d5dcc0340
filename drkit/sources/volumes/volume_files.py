"""Listing and reading selected files of a volume's backup."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from drkit.common.errors import NoSuchPoint
from drkit.common.text_format import printable_name
from drkit.sources.volumes import volume_archive
from drkit.sources.volumes.volume_archive import VolumeFile
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.vault import Vault

_BLOCK_BYTES = 256 * 1024

_END_OF_ARCHIVE = bytes(1024)


def list_volume_files(vault: Vault, source: SourceEntry, paths: Sequence[str]) -> dict[str, VolumeFile]:
    """Return the entries at or below the paths, and their parent directories. Reads the entire archive.

    Raises:
        NoSuchPoint: a path is not in the backup.
        VerificationFailed: the archive is damaged.
    """
    with open_checked(vault, source) as reader:
        files = volume_archive.index_archive(reader)
    return select_volume_files(files, source, unescape_paths(paths, files))


def unescape_paths(paths: Sequence[str], names: Collection[str]) -> list[str]:
    """Return the real names of paths that are written as drkit prints them. Unknown ones stay as they are."""
    real = []
    for path in paths:
        matches = [name for name in names if printable_name(name) == path] if "\\" in path else []
        real += matches or [path]
    return real


def select_volume_files(
    files: Mapping[str, VolumeFile], source: SourceEntry, paths: Sequence[str]
) -> dict[str, VolumeFile]:
    """Return the entries at or below the paths, and their parent directories, or raise ``NoSuchPoint``."""
    for path in paths:
        if path not in files:
            raise NoSuchPoint(
                f"{path} not found in {source.name}",
                f"list the files with drkit points files POINT {source.name}, or choose an earlier point",
            )
    above = {parent for path in paths for parent in volume_archive.parents(path)}
    return {name: file for name, file in files.items() if name in above or is_within(name, paths)}


def is_within(name: str, paths: Iterable[str]) -> bool:
    """Return whether a name is one of the paths, or below one."""
    return any(path in {".", name} or name.startswith(f"{path}/") for path in paths)


class ArchiveSubset:
    """A tar archive of some entries, copied byte for byte from the backup.

    Attributes:
        link_targets: the entries that are included only because a requested hard link needs their content.
    """

    def __init__(self, vault: Vault, source: SourceEntry, files: Mapping[str, VolumeFile]) -> None:
        self._vault, self._source = vault, source
        targets = {file.linked.name: file.linked for file in files.values() if file.linked}
        self.link_targets = sorted(targets.keys() - files.keys())
        self._spans = sorted((file.start, file.end) for file in {**targets, **files}.values())
        self.size = sum(end - start for start, end in self._spans) + len(_END_OF_ARCHIVE)

    def blocks(self) -> Iterator[bytes]:
        """Yield the archive. Its end follows only if the backup matches its checksum."""
        with open_checked(self._vault, self._source) as reader:
            position = 0
            for start, end in self._spans:
                for limit in (start, end):
                    while position < limit and (block := reader.read(min(_BLOCK_BYTES, limit - position))):
                        position += len(block)
                        if limit == end:
                            yield block
            while reader.read(_BLOCK_BYTES):
                pass
        yield _END_OF_ARCHIVE

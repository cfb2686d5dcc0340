"""Reading the archives of a recovery point, or selected files of a volume, with checksum verification.

A consumer never sees the end of an archive unless its size and SHA-256 match the signed descriptor.
"""

from __future__ import annotations

import hashlib
import json
import posixpath
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from drkit.common import process
from drkit.common.errors import NoSuchPoint, UsageError, VaultLocked, VaultUnreachable, VerificationFailed, WrongKey
from drkit.common.progress import Task
from drkit.common.state import workspace
from drkit.sources.postgres.client.database_access import CUSTOM_FORMAT
from drkit.sources.postgres.load.pg_restore import StoredDump
from drkit.sources.volumes import volume_archive
from drkit.sources.volumes.volume_archive import VolumeFile
from drkit.vault.points.descriptor import MAX_DESCRIPTOR_BYTES, SourceEntry
from drkit.vault.vault import Vault, VaultReader

_BLOCK_BYTES = 256 * 1024
"""Small enough that the allocator reuses the memory: with 1 MiB each block costs a page fault for every page."""

TOPOLOGY = "topology"
_MAX_JSON_BYTES = 64 * 1024 * 1024

_UNPACK_SECONDS = 6 * 3600.0
_END_OF_ARCHIVE = bytes(1024)


def stream_archive(
    vault: Vault, source: SourceEntry, write: Callable[[bytes], object], task: Task | None = None
) -> None:
    """Pass each block of a source's archive to ``write`` and verify the checksum.

    The last block is withheld until the checksum matches. A program that acts at the end of its input, such as
    pg_restore committing its transaction, therefore never completes with corrupt data.

    Args:
        task: receives the progress in bytes.

    Raises:
        VerificationFailed: the archive does not match its checksum.
    """
    with _attribute_errors_to(source), closing(checked_blocks(vault, source, task)) as blocks:
        for block in blocks:
            write(block)


def checked_blocks(vault: Vault, source: SourceEntry, task: Task | None) -> Generator[bytes]:
    """Yield the blocks of an archive. See ``stream_archive``."""
    digest = hashlib.sha256()
    size = 0
    with _attribute_errors_to(source), vault.open(source.archive, source.path) as reader:
        pending = b""
        while block := reader.read(_BLOCK_BYTES):
            if pending:
                yield pending
            pending = block
            digest.update(block)
            size += len(block)
            if task is not None:
                task.update(size, source.size)
        verify_checksum(source, size, digest.hexdigest())
    yield pending


@contextmanager
def open_checked(vault: Vault, source: SourceEntry) -> Iterator[ChecksumReader]:
    """Open a source's archive as a reader that verifies the checksum at end of file."""
    with _attribute_errors_to(source), vault.open(source.archive, source.path) as reader:
        yield ChecksumReader(reader, source)


@contextmanager
def _attribute_errors_to(source: SourceEntry) -> Iterator[None]:
    try:
        yield
    except (VerificationFailed, NoSuchPoint, VaultUnreachable, VaultLocked, WrongKey) as error:
        error.unreadable = error.unreadable or source
        raise


class ChecksumReader:
    """A reader that reports end of file only if the archive matches its descriptor."""

    def __init__(self, reader: VaultReader, source: SourceEntry) -> None:
        self._reader, self._source = reader, source
        self._count, self._digest = 0, hashlib.sha256()

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or no bytes at end of file.

        Raises:
            VerificationFailed: the archive does not match its size or checksum.
        """
        block = self._reader.read(size)
        self._count += len(block)
        self._digest.update(block)
        if self._count > self._source.size or (size and not block):
            verify_checksum(self._source, self._count, self._digest.hexdigest())
        return block


def verify_checksum(source: SourceEntry, size: int, sha256: str) -> None:
    """Raise ``VerificationFailed`` unless size and checksum match the descriptor."""
    if (size, sha256) != (source.size, source.sha256):
        raise VerificationFailed(
            f"{source.name}: the archive {source.archive} does not match its checksum "
            f"({size} bytes, SHA-256 {sha256}; expected {source.size}, {source.sha256})",
            "choose another recovery point (drkit points) and check the vault: drkit verify",
        )


def discard(_: bytes) -> None:
    """Drop a block. Use as ``write`` to verify an archive without storing it."""


def read_topology(vaults: Mapping[str, Vault], source: SourceEntry | None) -> dict[str, Any]:
    """Return the backed-up topology, or an empty document if there is no such source."""
    return {} if source is None else read_json_archive(vaults, source)


def read_json_archive(vaults: Mapping[str, Vault], source: SourceEntry) -> dict[str, Any]:
    """Read an archive that contains one JSON object.

    Raises:
        VerificationFailed: the archive does not match its checksum, is too large, or is not a JSON object.
    """
    blocks: list[bytes] = []
    if source.size <= _MAX_JSON_BYTES:
        stream_archive(vaults[source.vault], source, blocks.append)
    try:
        parsed = json.loads(b"".join(blocks))
    except (ValueError, RecursionError):
        parsed = None
    if not isinstance(parsed, dict):
        raise VerificationFailed(f"{source.name}: the archive {source.archive} is not a JSON document")
    return parsed


@contextmanager
def open_stored_dump(vault: Vault, source: SourceEntry, parent: Path, task: Task | None) -> Iterator[StoredDump]:
    """Open a database's dump for pg_restore. Only a directory dump is written to disk, under ``parent``."""
    with ExitStack() as stack:
        if source.details["dump_format"] == CUSTOM_FORMAT:
            dump = StoredDump(lambda: checked_blocks(vault, source, task), source.size)
        else:
            dump = StoredDump(stack.enter_context(unpack_dump(vault, source, parent, task)), source.size)
        yield stack.enter_context(closing(dump))


@contextmanager
def unpack_dump(vault: Vault, source: SourceEntry, parent: Path, task: Task | None) -> Iterator[Path]:
    """Unpack a directory-format dump into a temporary directory under ``parent`` and yield its path.

    Raises:
        VerificationFailed: the archive does not match its checksum, or cannot be unpacked safely.
    """
    with workspace(parent) as directory:
        archive = directory / "dump.tar"
        with archive.open("wb") as file:
            stream_archive(vault, source, file.write, task)
        dump = directory / "dump"
        dump.mkdir(mode=0o700)
        # The checksum is verified by now, and GNU tar does not let ".." or absolute names escape the directory.
        argv = ["tar", "--extract", f"--file={archive}", f"--directory={dump}"]
        argv += ["--no-same-owner", "--no-same-permissions"]
        result = process.run(argv, deadline=_UNPACK_SECONDS, env=process.clean_environment())
        if result.status != 0:
            raise VerificationFailed(f"{source.name}: cannot unpack the tar archive: {process.tail(result.stderr)}")
        archive.unlink()
        yield dump


def read_globals(vault: Vault, source: SourceEntry) -> str:
    """Return the SQL script with a PostgreSQL server's roles.

    Raises:
        VerificationFailed: the archive does not match its checksum, or is implausibly large.
    """
    if source.size > MAX_DESCRIPTOR_BYTES:
        raise VerificationFailed(f"{source.name} has {source.size} bytes, which is too large for a roles script")
    blocks: list[bytes] = []
    stream_archive(vault, source, blocks.append)
    # Any role can store bytes of another encoding in its own settings; that must not block the restore of all.
    return b"".join(blocks).decode(errors="replace")


def parse_volume_paths(options: Iterable[str]) -> tuple[str, ...]:
    """Return paths relative to a volume's root, without those that another one contains."""
    paths = set()
    for option in options:
        if not option or ".." in option.split("/"):
            raise UsageError(f"--path {option}: expected a path inside the volume, such as invoices/2026")
        paths.add(posixpath.normpath(option.lstrip("/")))
    return tuple(sorted(path for path in paths if paths.isdisjoint(volume_archive.parents(path))))


def list_volume_files(vault: Vault, source: SourceEntry, paths: Sequence[str]) -> dict[str, VolumeFile]:
    """Return the entries at or below the paths, and their parent directories. Reads the entire archive.

    Raises:
        NoSuchPoint: a path is not in the backup.
        VerificationFailed: the archive is damaged.
    """
    with open_checked(vault, source) as reader:
        files = volume_archive.index_archive(reader)
    return select_volume_files(files, source, paths)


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

"""The tasks that need no volume: listing an archive, and reading a repository to verify it."""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import TypeVar

from drkit.sources.volumes.agent.extract import selection
from drkit.sources.volumes.agent.protocol import Fields, Rows, TaskFailed, format_names
from drkit.sources.volumes.agent.repository import OpenRepository, VolumeArchive, VolumeRepository
from drkit.vault.borg_internals.errors import is_damage
from drkit.vault.borg_internals.items import Chunks, Item
from drkit.vault.borg_internals.reading import MANIFEST_ID

T = TypeVar("T")
_BATCH_SIZE = 100
_IDS_PER_REQUEST = 100_000
_CHUNKS_PER_READ = 10_000
_POSITION_BYTES = 6


def list_files(repository: VolumeRepository, *, archive: str, archive_id: str, paths: Sequence[str]) -> Fields:
    """Send the fields of ``VolumeFile`` for the entries at or below the paths, and for the directories above them."""
    is_requested = selection(paths)
    with repository.open() as opened:
        items = opened.archive(archive, archive_id).contents()
        rows = (_describe(item, chunks) for item, chunks in items if is_requested(item.path))
        for batch in batches(rows):
            repository.controller.send(Rows(batch))

    return {}


def _describe(item: Item, chunks: Chunks) -> list[object]:
    link_target = item.get("source", None)
    content = [chunk.id for chunk in chunks] or link_target
    state = (item.mode, item.uid, item.gid, item.mtime, item.get("xattrs", None), item.get("acl_access", None), content)
    digest = hashlib.sha256(ascii(state).encode()).hexdigest()[:32]

    size = sum(chunk.size for chunk in chunks)
    modified_seconds = item.mtime / 1e9
    return [item.path, item.mode, size, modified_seconds, digest]


def read_archive(repository: VolumeRepository, *, archive: str, archive_id: str) -> Fields:
    """Authenticate all files of an archive, each chunk once. The error names the damaged files."""
    with repository.open() as opened:
        stored = opened.archive(archive, archive_id)
        ids = dict.fromkeys(stored.chunk_ids())

        try:
            return {"bytes": _read(opened, ids)}
        except Exception as error:
            if not is_damage(error):
                raise

            intact_ids = ids.keys() - find_damaged(opened, ids)
            _require_chunks(archive, stored, intact_ids)
            raise


def find_damaged(repository: OpenRepository, ids: Iterable[bytes]) -> set[bytes]:
    """Return the chunks that cannot be read. A read stops at the first one, so a batch with one is read again."""
    damaged = set()

    for batch in batches(ids):
        if not _is_intact(repository, batch):
            damaged |= {chunk_id for chunk_id in batch if not _is_intact(repository, [chunk_id])}

    return damaged


def _is_intact(repository: OpenRepository, ids: list[bytes]) -> bool:
    try:
        for _ in repository.read_chunks(ids):
            pass
    except Exception as error:
        if not is_damage(error):
            raise
        return False

    return True


def read_share(
    repository: VolumeRepository, *, archives: Sequence[Sequence[str]], start: float, share: float
) -> Fields:
    """Authenticate a share of the repository's chunks, and check that its archives miss none.

    Ids are evenly distributed, so each one is a position between 0 and 1. The share wraps around at 1.

    Args:
        archives: names and ids, newest first. The first is always checked, and the others if they are in the share.
    """

    def is_in_share(object_id: bytes) -> bool:
        position: float = int.from_bytes(object_id[:_POSITION_BYTES], "big") / 256**_POSITION_BYTES
        return (position - start) % 1 < share

    newest_name, _ = archives[0]
    with repository.open() as opened:
        stored_ids = dict.fromkeys(_list_chunks(opened))

        missing_archives = []
        for name, archive_id in archives:
            if not opened.has_archive(name, archive_id):
                missing_archives.append(name)
            elif name == newest_name or is_in_share(bytes.fromhex(archive_id)):
                _require_chunks(name, opened.archive(name, archive_id), stored_ids)

        read_bytes = _read(opened, filter(is_in_share, stored_ids))
        return {"bytes": read_bytes, "missing": missing_archives}


def _require_chunks(name: str, archive: VolumeArchive, stored_ids: Container[bytes]) -> None:
    damaged_files = []
    for item, chunks in archive.contents():
        if any(chunk.id not in stored_ids for chunk in chunks):
            damaged_files.append(item.path)

    if damaged_files:
        raise TaskFailed("VerificationFailed", f"the archive {name} has lost data of {format_names(damaged_files)}")


def _list_chunks(repository: OpenRepository) -> Iterator[bytes]:
    last_id = None
    while ids := repository.borg.list_ids(limit=_IDS_PER_REQUEST, after=last_id):
        repository.controller.steps += 1
        yield from (chunk_id for chunk_id in ids if chunk_id != MANIFEST_ID)
        last_id = ids[-1]


def _read(repository: OpenRepository, ids: Iterable[bytes]) -> int:
    """Authenticate chunks, and return the size of their contents."""
    read_bytes = 0
    repository.controller.done_bytes = lambda: read_bytes

    for batch in batches(ids, _CHUNKS_PER_READ):
        for data in repository.read_chunks(batch):
            read_bytes += len(data)

    return read_bytes


def batches(items: Iterable[T], size: int = _BATCH_SIZE) -> Iterator[list[T]]:
    """Yield the items in lists of up to ``size``."""
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch

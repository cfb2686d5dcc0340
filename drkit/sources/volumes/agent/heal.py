"""The task ``heal``: store the damaged chunks of a backup again, from the files in the volume.

Borg does not store a chunk that its cache knows. So a damaged chunk would be part of each later backup. A chunk's id
is a hash of its content, so storing it again also heals all earlier backups that have it.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import suppress

from drkit.sources.volumes.agent.protocol import Fields
from drkit.sources.volumes.agent.read import find_damaged
from drkit.sources.volumes.agent.repository import VolumeArchive, VolumeRepository
from drkit.sources.volumes.agent.scan import open_regular
from drkit.vault.borg_internals.guard import skip_past_nonces
from drkit.vault.borg_internals.items import Chunk


def heal(repository: VolumeRepository, *, archive: str, archive_id: str) -> Fields:
    """Read the entire archive, and return as ``healed`` and ``damaged`` the names of the affected files."""
    with repository.open(for_writing=True) as opened:
        skip_past_nonces(opened.borg.nonces)

        stored = opened.archive(archive, archive_id)
        damaged_ids = find_damaged(opened, dict.fromkeys(stored.chunk_ids()))
        places = list(_find_places(stored, damaged_ids))

        for path, offset, chunk in places:
            data = _read_part(path, offset, chunk.size)
            if chunk.id in damaged_ids and opened.borg.chunk_id(data) == chunk.id:
                opened.borg.store_chunk(data)
                damaged_ids.remove(chunk.id)

        if len(damaged_ids) < len({chunk.id for _, _, chunk in places}):
            opened.borg.commit()

    damaged = {path for path, _, chunk in places if chunk.id in damaged_ids}
    healed = {path for path, _, _ in places} - damaged
    return {"healed": sorted(healed), "damaged": sorted(damaged)}


def _find_places(archive: VolumeArchive, ids: Collection[bytes]) -> Iterator[tuple[str, int, Chunk]]:
    """Yield the file and the offset of each use of these chunks."""
    for item, chunks in archive.contents():
        offset = 0
        for chunk in chunks:
            if chunk.id in ids:
                yield item.path, offset, chunk
            offset += chunk.size


def _read_part(path: str, offset: int, size: int) -> bytes:
    """Return no bytes if the file cannot be read. Whatever else the application has put there fails the hash."""
    with suppress(OSError), open_regular(path) as handle:
        return os.pread(handle, size, offset)

    return b""

"""The task that sends one archive as a Borg repository of its own, for a copy.

The objects stay as they are: encrypted, and with the ids that the descriptor signs. They are written as segments with
one commit (Borg, "Data structures and file formats"), from which Borg builds its index on first use.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator

from drkit.sources.volumes.agent.protocol import BLOCK_BYTES, Message
from drkit.sources.volumes.agent.read import MANIFEST_ID, batches
from drkit.sources.volumes.agent.repository import OpenRepository, VolumeRepository

_MAGIC = b"BORG_SEG"
_PUT = 0
_COMMIT = 2
_HEADER_BYTES = 9
_SEGMENTS_PER_DIRECTORY = 1000
_CONFIG = """[repository]
version = 1
segments_per_dir = {segments}
max_segment_size = 524288000
append_only = 0
id = {id}
key = {key}
"""


def export(repository: VolumeRepository, *, archive: str, archive_id: str, segment_bytes: int) -> Message:
    """Send each file as its content, followed by a row with its path."""
    send = repository.controller.send

    def send_file(path: str, content: bytes) -> None:
        for start in range(0, len(content), BLOCK_BYTES):
            send(content[start : start + BLOCK_BYTES])
        send({"rows": [path]})

    with repository.open() as opened:
        key = bytes(opened.objects.load_key()).decode().replace("\n", "\n\t")
        config = _CONFIG.format(segments=_SEGMENTS_PER_DIRECTORY, id=opened.objects.id_str, key=key)
        send_file("config", config.encode())
        for number, segment in enumerate(_segments(_entries(opened, archive, archive_id), segment_bytes)):
            send_file(f"data/{number // _SEGMENTS_PER_DIRECTORY}/{number}", segment)
    return {}


def _entries(repository: OpenRepository, name: str, archive_id: str) -> Iterator[bytes]:
    archive = repository.archive(name, archive_id)
    ids = dict.fromkeys([archive.borg.id, *archive.borg.metadata.items])
    ids.update((chunk.id, None) for _, chunks in archive.items() for chunk in chunks)
    for batch in batches(ids):
        for chunk_id, encrypted in zip(batch, repository.objects.get_many(batch), strict=True):
            repository.key.decrypt(chunk_id, encrypted)  # damage must not spread to the copy
            repository.controller.steps += 1
            yield _entry(_PUT, chunk_id + encrypted)
    # Last, because each backup changes it: the segments before it stay the same for an upload that continues.
    yield _entry(_PUT, MANIFEST_ID + repository.objects.get(MANIFEST_ID))
    yield _entry(_COMMIT, b"")


def _entry(tag: int, payload: bytes) -> bytes:
    body = struct.pack("<IB", _HEADER_BYTES + len(payload), tag) + payload
    return struct.pack("<I", zlib.crc32(body)) + body


def _segments(entries: Iterator[bytes], limit: int) -> Iterator[bytes]:
    segment = bytearray(_MAGIC)
    for entry in entries:
        if len(segment) + len(entry) > limit and segment != _MAGIC:
            yield bytes(segment)
            segment = bytearray(_MAGIC)
        segment += entry
    yield bytes(segment)

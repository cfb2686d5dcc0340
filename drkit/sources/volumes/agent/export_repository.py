"""The task that sends one archive as a Borg repository of its own, for a locked copy.

The objects stay as they are: encrypted, and with the ids that the descriptor signs. They are written as segments with
one commit (Borg, "Data structures and file formats"), from which Borg builds its index on first use.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from itertools import chain

from drkit.sources.volumes.agent.protocol import BLOCK_BYTES, Fields, Rows
from drkit.sources.volumes.agent.read import batches
from drkit.sources.volumes.agent.repository import OpenRepository, VolumeRepository
from drkit.vault.borg_internals.reading import MANIFEST_ID

# A segment is the magic, followed by log entries. Each has a header (CRC-32, size and tag) and a payload.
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


def export(repository: VolumeRepository, *, archive: str, archive_id: str, segment_bytes: int) -> Fields:
    """Send each file as its content, followed by a row with its path."""
    send = repository.controller.send

    def send_file(path: str, content: bytes) -> None:
        for start in range(0, len(content), BLOCK_BYTES):
            send(content[start : start + BLOCK_BYTES])
        send(Rows([path]))

    with repository.open() as opened:
        key = opened.borg.read_encrypted_key().replace("\n", "\n\t")  # an INI file indents continuation lines
        config = _CONFIG.format(segments=_SEGMENTS_PER_DIRECTORY, id=opened.borg.id, key=key)
        send_file("config", config.encode())

        entries = _log_entries(opened, archive, archive_id)
        for number, segment in enumerate(_segments(entries, segment_bytes)):
            send_file(f"data/{number // _SEGMENTS_PER_DIRECTORY}/{number}", segment)

    return {}


def _log_entries(repository: OpenRepository, name: str, archive_id: str) -> Iterator[bytes]:
    archive = repository.archive(name, archive_id)
    ids = dict.fromkeys(chain(archive.borg.metadata_ids(), archive.chunk_ids()))

    for batch in batches(ids):
        for chunk_id, encrypted in zip(batch, repository.borg.read_encrypted(batch), strict=True):
            repository.borg.decrypt(encrypted, expected_id=chunk_id)  # damage must not spread to the copy
            repository.controller.steps += 1
            yield _log_entry(_PUT, chunk_id + encrypted)

    # Each backup changes the manifest. With it last, the earlier segments stay the same, and an upload can continue.
    yield _log_entry(_PUT, MANIFEST_ID + repository.borg.read_encrypted_manifest())
    yield _log_entry(_COMMIT, b"")


def _log_entry(tag: int, payload: bytes) -> bytes:
    body = struct.pack("<IB", _HEADER_BYTES + len(payload), tag) + payload
    return struct.pack("<I", zlib.crc32(body)) + body


def _segments(entries: Iterator[bytes], limit: int) -> Iterator[bytes]:
    """Pack log entries into segments of up to ``limit`` bytes. A larger entry gets a segment of its own."""
    segment = bytearray(_MAGIC)
    for entry in entries:
        if len(segment) + len(entry) > limit and segment != _MAGIC:
            yield bytes(segment)
            segment = bytearray(_MAGIC)
        segment += entry

    yield bytes(segment)

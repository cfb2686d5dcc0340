"""Read dumps and role scripts from a vault, for a restore or a deep verification.

A dump is streamed from the vault each time that it is read. ``task``, if given, shows the progress of the reading.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import closing
from functools import partial
from typing import cast

from drkit.common.errors import VerificationFailed
from drkit.common.progress import Task
from drkit.earlier_formats import directory_dump
from drkit.sources.postgres.client.pod_access import PodPgRestore
from drkit.sources.postgres.load.pg_restore import PgRestore, StoredDump
from drkit.sources.postgres.role_script import MAX_SCRIPT_BYTES
from drkit.sources.volumes.direct_reads import FedProgram, PodFeed
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import checked_blocks, stream_archive
from drkit.vault.points.descriptor import SourceEntry


def open_stored_dump(
    vault: Vault, source: SourceEntry, task: Task | None, feed: PodFeed | None = None
) -> closing[StoredDump]:
    """Open a database's dump for pg_restore.

    Args:
        feed: gives the rows to pg_restore, which must run in its container.
    """
    if feed is not None and not directory_dump.needs_conversion(source):
        return closing(_FedDump(vault, source, feed))
    return closing(StoredDump(lambda: read_dump(vault, source, task), source.size))


def read_dump(vault: Vault, source: SourceEntry, task: Task | None) -> Generator[bytes]:
    """Yield the blocks of a dump in pg_dump's custom format, with the checks of ``checked_blocks``."""
    blocks = checked_blocks(vault, source, task)
    return directory_dump.convert(blocks, source) if directory_dump.needs_conversion(source) else blocks


class _FedDump(StoredDump):
    """A dump of which only the table of contents reaches this machine. The node of pg_restore reads the rows."""

    def __init__(self, vault: Vault, source: SourceEntry, feed: PodFeed) -> None:
        super().__init__(partial(_read_after, feed.on_node.read_start(), vault, source), source.size)
        assert self._unread is not None  # noqa: S101 - it has delivered the table of contents

        self._feed = feed
        self._data_offset = self._unread.offset

        if any(entry.has_data for entry in self.toc.entries):
            self._unread = None  # the node compares the checksum
            self.close()  # an open stream would read ahead

    def _run_with_data(
        self, program: PgRestore, options: Sequence[str], toc: bytes, suffix: bytes
    ) -> tuple[int, bytes]:
        def write(running: FedProgram) -> None:
            running.write(toc)
            running.write_file(self._data_offset)
            running.write(suffix)

        size = len(toc) + self._size - self._data_offset + len(suffix)
        return cast("PodPgRestore", program).run_fed(self._feed, options, write, size)


def _read_after(start: bytes, vault: Vault, source: SourceEntry) -> Generator[bytes]:
    """Yield the known start of a dump. Open the vault only if the caller needs more."""
    yield start

    to_skip = len(start)
    with closing(checked_blocks(vault, source, None)) as blocks:
        for block in blocks:
            if rest := block[to_skip:]:
                yield rest
            to_skip = max(0, to_skip - len(block))


def read_globals(vault: Vault, source: SourceEntry) -> str:
    """Return the SQL script with a PostgreSQL server's roles.

    Raises:
        VerificationFailed: the archive does not match its checksum, or is implausibly large.
    """
    if source.size > MAX_SCRIPT_BYTES:
        raise VerificationFailed(f"{source.name} has {source.size} bytes, which is too large for a roles script")

    blocks: list[bytes] = []
    stream_archive(vault, source, blocks.append)

    # Any role can store bytes of another encoding in its own settings. That must not block the restore of all roles.
    return b"".join(blocks).decode(errors="replace")

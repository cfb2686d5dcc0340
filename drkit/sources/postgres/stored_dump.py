"""Read dumps and role scripts from a vault, for a restore or a deep verification.

A dump is streamed from the vault each time that it is read. ``task``, if given, shows the progress of the reading.
"""

from __future__ import annotations

from contextlib import closing

from drkit.common.errors import VerificationFailed
from drkit.common.progress import Task
from drkit.sources.postgres.load.pg_restore import StoredDump
from drkit.sources.postgres.role_script import MAX_SCRIPT_BYTES
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import checked_blocks, stream_archive
from drkit.vault.points.descriptor import SourceEntry


def open_stored_dump(vault: Vault, source: SourceEntry, task: Task | None) -> closing[StoredDump]:
    """Open a database's dump for pg_restore. Nothing is written to disk."""
    return closing(StoredDump(lambda: checked_blocks(vault, source, task), source.size))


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

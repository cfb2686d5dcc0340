"""Read dumps and role scripts from a vault, for a restore or a deep verification.

A dump in pg_dump's custom format is streamed from the vault each time that it is read. A dump in the directory format
is stored as a tar file, and has to be unpacked first. ``task``, if given, shows the progress of the reading.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from drkit.common import process
from drkit.common.errors import VerificationFailed
from drkit.common.progress import Task
from drkit.common.state import workspace
from drkit.sources.postgres.client.database_access import CUSTOM_FORMAT
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.load.pg_restore import StoredDump
from drkit.sources.postgres.role_script import MAX_SCRIPT_BYTES
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import checked_blocks, stream_archive
from drkit.vault.points.descriptor import SourceEntry

_UNPACK_SECONDS = 6 * 3600.0


@contextmanager
def open_stored_dump(vault: Vault, source: SourceEntry, parent: Path, task: Task | None) -> Iterator[StoredDump]:
    """Open a database's dump for pg_restore. Only a directory dump is written to disk, under ``parent``."""
    with ExitStack() as stack:
        if DumpDetails.of(source).dump_format == CUSTOM_FORMAT:
            dump = StoredDump(lambda: checked_blocks(vault, source, task), source.size)
        else:
            directory = stack.enter_context(unpack_dump(vault, source, parent, task))
            dump = StoredDump(directory, source.size)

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
    if source.size > MAX_SCRIPT_BYTES:
        raise VerificationFailed(f"{source.name} has {source.size} bytes, which is too large for a roles script")

    blocks: list[bytes] = []
    stream_archive(vault, source, blocks.append)

    # Any role can store bytes of another encoding in its own settings. That must not block the restore of all roles.
    return b"".join(blocks).decode(errors="replace")

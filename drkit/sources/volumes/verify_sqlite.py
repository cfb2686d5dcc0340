"""The deep verification of a volume's SQLite databases: each one is extracted, and checked in a sandbox."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from drkit.common import stall_timer
from drkit.common.errors import VerificationFailed
from drkit.common.findings import Finding
from drkit.common.sandbox.scratch_space import find_scratch_directory, require_room, scratch_workspace
from drkit.common.sqlite_sandbox import check_sqlite
from drkit.common.text_format import printable_name
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.volumes.files import VolumeFile, list_volume_files, unpack_files

_MAX_BATCH_BYTES = 256 * 1024**2
"""Each extraction reads the archive's list of files, so small databases are extracted together."""
_DAMAGE_HINT = "run PRAGMA integrity_check on the live database; if it is damaged too, restore an earlier backup of it"


def verify_databases(call: VerifyCall, paths: Sequence[str]) -> Iterator[Finding]:
    """Yield an error for each database that is damaged. Raise ``PreflightFailed`` if this machine has no room."""
    files = [file for file in list_volume_files(call.vault, call.entry, paths) if not file.is_directory]
    scratch = find_scratch_directory(call.config.staging)

    for batch in _batches(files):
        require_room(scratch, sum(file.size for file in batch))

        with scratch_workspace(scratch) as directory:
            unpack_files(call.vault, call.entry, [printable_name(file.name) for file in batch], directory, call.task)

            for file in batch:
                try:
                    with stall_timer.own_deadline():
                        check_sqlite(directory / file.name)
                except VerificationFailed as error:
                    message = printable_name(f"{file.name}: {error.message}")
                    yield Finding(message=message, hint=_DAMAGE_HINT)


def _batches(files: Sequence[VolumeFile]) -> Iterator[list[VolumeFile]]:
    batch: list[VolumeFile] = []
    for file in files:
        if batch and sum(other.size for other in batch) + file.size > _MAX_BATCH_BYTES:
            yield batch
            batch = []
        batch.append(file)

    if batch:
        yield batch

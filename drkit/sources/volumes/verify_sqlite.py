"""The deep verification of a volume's SQLite databases: each one is extracted, and checked in a sandbox."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from drkit.common import stall_timer
from drkit.common.errors import VerificationFailed
from drkit.common.findings import Finding
from drkit.common.sandbox.scratch_space import find_scratch_directory, require_room, scratch_workspace
from drkit.common.sqlite_sandbox import check_sqlite
from drkit.common.text_format import printable_name
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.volumes.files import VolumeFile, list_volume_files, unpack_files
from drkit.vault.borg_command import DAMAGE_HINT

_MAX_BATCH_BYTES = 256 * 1024**2
"""Each extraction reads the archive's list of files, so small databases are extracted together."""


def verify_databases(call: VerifyCall, paths: Sequence[str]) -> Iterator[Finding]:
    """Yield an error for each damaged database, except for the old copy of an intact one, which gets a warning.

    No lock tells such a copy from a database that is opened for each request. Only its name does: ``app.db.corrupt``.

    Raises:
        PreflightFailed: this machine has no room.
    """
    damage = dict(_find_damage(call, paths))
    intact = [path for path in paths if path not in damage]

    for path, error in damage.items():
        if any(path.startswith(f"{original}.") for original in intact):
            call.reporter.warn(f"{call.entry.name}: the old copy {path} is damaged, also in the volume itself")
        else:
            yield _describe_damage(call.entry.name, path, error)


def _find_damage(call: VerifyCall, paths: Sequence[str]) -> Iterator[tuple[str, VerificationFailed]]:
    files = [file for file in list_volume_files(call.vault, call.entry, paths) if not file.is_directory]
    scratch = find_scratch_directory(call.config.staging)

    for batch in _batches(files):
        require_room(scratch, sum(file.size for file in batch))

        with scratch_workspace(scratch) as directory:
            names = [printable_name(file.name) for file in batch]
            if damaged := unpack_files(call.vault, call.entry, names, directory, call.task).damaged:
                raise VerificationFailed(f"damaged in the vault: {printable_name(damaged)}", DAMAGE_HINT)

            for file in batch:
                try:
                    with stall_timer.own_deadline():
                        check_sqlite(directory / file.name)
                except VerificationFailed as error:
                    yield printable_name(file.name), error


def _describe_damage(volume: str, path: str, error: VerificationFailed) -> Finding:
    reason = " ".join(error.message.split())
    undo = shlex.join(["drkit", "undo", f"{volume}:{path}"])

    return Finding(
        message=f"{path}: {printable_name(reason)}",
        hint=f"if it is only an old copy, delete or exclude it; to go back to an intact backup of it: {undo}",
    )


def _batches(files: Sequence[VolumeFile]) -> Iterator[list[VolumeFile]]:
    batch: list[VolumeFile] = []
    for file in files:
        if batch and sum(other.size for other in batch) + file.size > _MAX_BATCH_BYTES:
            yield batch
            batch = []
        batch.append(file)

    if batch:
        yield batch

"""Download a volume's backup from a locked copy in S3, if the original is lost or the user has chosen the copy.

Each volume is stored in a Borg repository of its own, a *linked repository*. The copy has the files of such a
repository, each split into *pieces*. Borg reads only from a file system, so all of them are downloaded first.
"""

from __future__ import annotations

import atexit
import logging
import os
import shutil
import threading
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from drkit.common import state
from drkit.common.errors import PreflightFailed, VaultLocked, VerificationFailed
from drkit.common.progress import Reporter, Task
from drkit.common.redaction import register_secret
from drkit.common.text_format import format_size
from drkit.config.sections import VaultSsh
from drkit.vault.borg import BorgVault
from drkit.vault.copies.index import PASSPHRASE_FILE, Pieces
from drkit.vault.copies.stored import StoredCopy

_log = logging.getLogger(__name__)

_downloaded: dict[str, BorgVault] = {}
"""The repositories that this process has downloaded, by the name of the download."""
_one_at_a_time = threading.Lock()

_until_exit = ExitStack()
atexit.register(_until_exit.close)


def download_repository(
    copy: StoredCopy, listing: Pieces, like: BorgVault, staging: Path | None, reporter: Reporter
) -> BorgVault:
    """Return the repository on this machine, where it stays until drkit exits. An interrupted download continues.

    The files arrive in a directory that is named after the listing's checksum, so that a later run finds them again.
    Once they are complete, that directory moves into a workspace that this process removes when it exits.

    Args:
        listing: the pieces of the file that lists the repository's files, from ``CopyIndex.linked``.
        like: the linked repository beside the vault, whose name and settings the result has.
        staging: where to download to. None selects drkit's cache.

    Raises:
        PreflightFailed: this machine has too little space.
        VaultLocked: another drkit process is downloading the same repository.
        DrkitError: the copy cannot be read.
    """
    downloads = (staging or state.cache_dir()) / "drkit-downloads"
    name = listing[0].sha256[:32]

    with (
        _one_at_a_time,
        state.exclusive_lock(name, "downloading a volume", wait=0, make_error=_busy),
    ):
        if name in _downloaded:
            return _downloaded[name]

        files = copy.repository_files(listing)
        passphrase_pieces = files.pop(PASSPHRASE_FILE)  # so that it is never written to the disk
        passphrase = register_secret(b"".join(copy.read_file(passphrase_pieces)).decode())

        workspace = _until_exit.enter_context(state.workspace(downloads))
        with reporter.task(f"downloading {_source_slug(listing)} from copy {copy.name}") as task:
            _download_missing(copy, files, downloads / name, task)
        directory = (downloads / name).rename(workspace / name)

        _downloaded[name] = _open_repository(directory, passphrase, like=like, state_directory=workspace)
        return _downloaded[name]


def _busy(holder: str) -> VaultLocked:
    return VaultLocked(f"the same volume is being downloaded by {holder}", "wait for it to finish")


def _source_slug(listing: Pieces) -> str:
    """Return ``SOURCE`` from the listing's key, ``CLUSTER/POINT/VAULT/SOURCE.files.000000.gz.age``."""
    _, _, file_name = listing[0].key.rpartition("/")
    source, _, _ = file_name.partition(".")
    return source


def _download_missing(copy: StoredCopy, files: dict[str, Pieces], directory: Path, task: Task) -> None:
    if any(Path(path).is_absolute() or ".." in Path(path).parts for path in files):
        raise VerificationFailed(f"copy {copy.name} has a repository with an unsafe path")

    directory.mkdir(exist_ok=True)
    missing = [path for path in files if not (directory / path).exists()]
    if len(missing) < len(files):
        _log.info("continuing an interrupted download: %d of %d files are missing", len(missing), len(files))

    sizes = {path: sum(piece.size for piece in files[path]) for path in missing}
    total = sum(sizes.values())
    free = shutil.disk_usage(directory).free
    if total > free:
        raise PreflightFailed(
            f"a volume needs {format_size(total)} in {directory.parent}, which has {format_size(free)} free",
            "set staging in drkit.yaml to a directory with more space",
        )

    done = 0
    for path in missing:
        _write_atomically(directory / path, copy.read_file(files[path]), temporary=directory / "partial")
        done += sizes[path]
        task.update(done, total)


def _write_atomically(destination: Path, blocks: Iterable[bytes], *, temporary: Path) -> None:
    """Give a file its name only when it is complete, because a later run skips each file that exists."""
    destination.parent.mkdir(parents=True, exist_ok=True)

    with temporary.open("wb") as file:
        file.writelines(blocks)
        file.flush()
        os.fsync(file.fileno())

    temporary.rename(destination)


def _open_repository(directory: Path, passphrase: str, *, like: BorgVault, state_directory: Path) -> BorgVault:
    settings = replace(like.repository.beside(str(directory)), ssh=VaultSsh())
    vault = BorgVault(like.name, settings, passphrase).with_state_in(state_directory)
    vault.paths = replace(vault.paths, id_file=None)  # as for every linked repository, no id is recorded

    # A copy does not have Borg's index. This call makes Borg build it, which readers without a lock cannot do.
    vault.archives()
    return vault

"""A linked repository from a copy. Borg reads only from a file system, so the repository is downloaded first."""

from __future__ import annotations

import atexit
import os
import shutil
import threading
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

_downloaded: dict[str, BorgVault] = {}
_one_at_a_time = threading.Lock()
_until_exit = ExitStack()
atexit.register(_until_exit.close)


def download_repository(
    copy: StoredCopy, listing: Pieces, like: BorgVault, staging: Path | None, reporter: Reporter
) -> BorgVault:
    """Return the repository on this machine, where it stays until drkit exits. An interrupted download continues.

    Args:
        listing: a value of ``CopyIndex.linked``.
        like: the vault's own repository, whose name and settings the result has.

    Raises:
        PreflightFailed: this machine has too little space.
        DrkitError: the copy cannot be read.
    """
    parent = (staging or state.cache_dir()) / "drkit-downloads"
    name = listing[0].sha256[:32]
    with _one_at_a_time, state.exclusive_lock(name, "downloading a volume", 0, _busy, lambda _: None):
        if name not in _downloaded:
            files = copy.repository_files(listing)
            label = listing[0].key.rpartition("/")[2].partition(".")[0]
            passphrase = register_secret(b"".join(copy.read_file(files.pop(PASSPHRASE_FILE))).decode())
            directory = _until_exit.enter_context(state.workspace(parent))
            with reporter.task(f"downloading {label} from copy {copy.name}") as task:
                _download_missing(copy, files, parent / name, task)
            url = str((parent / name).rename(directory / name))
            vault = BorgVault(like.name, replace(like.repository, url=url, ssh=VaultSsh()), passphrase)
            vault = vault.with_state_in(directory)
            vault.paths = replace(vault.paths, id_file=None)
            vault.archives()  # Borg builds its index, which readers without a lock cannot do
            _downloaded[name] = vault
        return _downloaded[name]


def _busy(holder: str) -> VaultLocked:
    return VaultLocked(f"the same volume is being downloaded by {holder}", "wait for it to finish")


def _download_missing(copy: StoredCopy, files: dict[str, Pieces], directory: Path, task: Task) -> None:
    if any(Path(path).is_absolute() or ".." in Path(path).parts for path in files):
        raise VerificationFailed(f"copy {copy.name} has a repository with an unsafe path")
    directory.mkdir(exist_ok=True)
    sizes = {path: sum(piece.size for piece in files[path]) for path in files if not (directory / path).exists()}
    done = 0
    total = sum(sizes.values())
    if total > (free := shutil.disk_usage(directory).free):
        raise PreflightFailed(
            f"a volume needs {format_size(total)} in {directory.parent}, which has {format_size(free)} free",
            "set staging in drkit.yaml to a directory with more space",
        )
    for path, size in sizes.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        with (directory / "partial").open("wb") as file:
            file.writelines(copy.read_file(files[path]))
            file.flush()
            os.fsync(file.fileno())
        (directory / "partial").rename(directory / path)
        done += size
        task.update(done, total)

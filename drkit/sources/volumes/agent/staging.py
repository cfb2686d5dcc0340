"""The staging directory inside a volume, from which restored files are renamed into place.

It is on the volume's own file system, where a rename is atomic::

    .drkit-restore/files/PATH               the extracted and verified entries
    .drkit-restore/saved.ID/replaced/PATH   the entries that they have replaced, until all are in place
    .drkit-restore/saved.ID/removed/PATH    likewise, the entries that were removed
"""

from __future__ import annotations

import fcntl
import os
import secrets
import signal
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from os.path import dirname
from pathlib import Path

from drkit.sources.volumes.agent.extract import VolumeExtraction, flush, has_files, parents, remove
from drkit.sources.volumes.agent.protocol import STAGING, TaskFailed, format_names
from drkit.sources.volumes.agent.repository import VolumeArchive
from drkit.sources.volumes.agent.scan import status_of
from drkit.vault.borg_internals.errors import is_connection_error, missing_file

_FILES = Path(STAGING, "files")


@contextmanager
def open_staging() -> Iterator[None]:
    """Create and lock the staging directory, and remove it afterwards.

    After an interruption, a lost connection or a compaction, its files stay, so that the next attempt can continue.
    """
    for directory in (_FILES.parent, _FILES):
        directory.mkdir(mode=0o700, exist_ok=True)

    with ExitStack() as stack:
        handle = os.open(STAGING, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        stack.callback(os.close, handle)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise TaskFailed("SourceInterrupted", "another restore is changing this volume", "wait for it") from error

        try:
            yield
        except Exception as error:
            if is_connection_error(error) or missing_file(error):
                raise

            remove(str(_FILES))
            with suppress(OSError):  # it may have the files that a crashed restore has replaced
                _FILES.parent.rmdir()
            raise

        remove(STAGING)


def fill_staging(archive: VolumeArchive, names: Sequence[str]) -> VolumeExtraction:
    """Extract and verify entries, and the directories above them. Call this inside ``open_staging``.

    Raises:
        TaskFailed: see ``VolumeExtraction.run``; or the volume cannot store their metadata.
    """
    wanted = {".", *names}
    for name in _topmost(names):
        if dirname(name):
            wanted.update(parents(name))

    with _working_directory(_FILES):
        extraction = VolumeExtraction(archive, lambda item: item.path in wanted)
        extraction.run()

    if extraction.inexact:
        raise TaskFailed(
            "SourceFailed",
            f"unpacked files differ from the backup: {format_names(extraction.inexact)}; nothing was changed",
            "check that the volume can store their owners, times and attributes, or use: drkit extract --output DIR",
        )
    return extraction


def publish_staged(writes: Sequence[str], removals: Sequence[str], *, logs: Collection[str]) -> None:
    """Remove entries from the volume and move the staged ones into place.

    An error reverts all renames, and SIGTERM is ignored from here on. A kill or a power loss can still leave a mix of
    old and new files, which the next attempt completes.

    Args:
        logs: the logs of SQLite. The old ones go first and the new ones come last, so that not even a crash leaves a
            database beside a log from another time.
    """
    if not has_files():
        _copy_root_metadata()

    logs_last = sorted(_topmost(writes), key=lambda name: name in logs)
    renames = _Renames(Path(STAGING, f"saved.{secrets.token_hex(4)}"))

    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # renames are quick, and finishing them is safer than reverting
    try:
        for name in removals:
            renames.remove(name)
        for name in logs_last:
            renames.replace(name)
        flush()
    except OSError as error:
        outcome = renames.revert()
        raise TaskFailed("SourceFailed", f"cannot replace the files: {error}; {outcome}") from error


def _topmost(names: Sequence[str]) -> list[str]:
    """Leave out the names whose directory is among them too. They move with it."""
    all_names = set(names)
    return [name for name in names if dirname(name) not in all_names]


class _Renames:
    """Renames that can be reverted. A replaced file is saved as a hard link, which keeps its name in place."""

    def __init__(self, saved: Path) -> None:
        self._saved = saved
        self._reverts: list[tuple[Path, Path]] = []
        """For each change so far, the source and the target of the rename that reverts it."""

    def remove(self, name: str) -> None:
        saved = self._saved_path(f"removed/{name}")
        Path(name).rename(saved)
        self._reverts.append((saved, Path(name)))

    def replace(self, name: str) -> None:
        staged = _FILES / name
        target = Path(name)
        revert = (target, staged)

        if status_of(name):
            saved = self._saved_path(f"replaced/{name}")
            try:
                os.link(name, saved, follow_symlinks=False)
                revert = (saved, target)
            except OSError:  # not every file system has hard links
                self.remove(name)

        staged.rename(target)
        self._reverts.append(revert)

    def revert(self) -> str:
        """Revert all changes, and return where the previous files are."""
        try:
            for source, target in reversed(self._reverts):
                source.rename(target)
        except OSError:
            return f"the revert failed too: the previous files are in {self._saved}"

        remove(str(self._saved))
        return "the previous files are in place"

    def _saved_path(self, name: str) -> Path:
        saved = self._saved / name
        saved.parent.mkdir(parents=True, exist_ok=True)
        return saved


def _copy_root_metadata() -> None:
    """Give an empty volume the owner, mode and attributes that its root had."""
    status = _FILES.stat()
    os.chown(".", status.st_uid, status.st_gid)
    Path().chmod(stat.S_IMODE(status.st_mode))

    with suppress(OSError):  # not every file system has attributes
        for name in os.listxattr(_FILES):
            os.setxattr(".", name, os.getxattr(_FILES, name))


@contextmanager
def _working_directory(path: Path) -> Iterator[None]:
    handle = os.open(".", os.O_RDONLY)
    os.chdir(path)
    try:
        yield
    finally:
        os.fchdir(handle)
        os.close(handle)

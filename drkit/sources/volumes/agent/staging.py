"""The staging directory inside a volume, from which restored files are renamed into place."""

from __future__ import annotations

import fcntl
import os
import secrets
import signal
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from drkit.sources.volumes.agent.extract import VolumeExtraction, flush, has_files, parents, remove
from drkit.sources.volumes.agent.protocol import TaskFailed, format_names
from drkit.sources.volumes.agent.repository import VolumeArchive, borg_error_name, missing_file
from drkit.sources.volumes.agent.scan import STAGING, find

_FILES = Path(STAGING, "files")


@contextmanager
def open_staging() -> Iterator[Staging]:
    """Lock the directory. After an interruption or a lost connection, its files stay for the next attempt."""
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
            yield Staging()
        except Exception as error:
            if borg_error_name(error).startswith("Connection") or missing_file(error):
                raise
            remove(str(_FILES))
            with suppress(OSError):  # it may have the files that a crashed restore has replaced
                _FILES.parent.rmdir()
            raise
        remove(STAGING)


class Staging:
    """The locked staging directory."""

    def fill(self, archive: VolumeArchive, names: Sequence[str]) -> VolumeExtraction:
        """Extract and verify entries.

        Raises:
            TaskFailed: see ``VolumeExtraction.run``; or the volume cannot store their metadata.
        """
        wanted = {".", *names}
        wanted |= {
            parent for name in names if (name.rpartition("/")[0] or ".") not in wanted for parent in parents(name)
        }
        with _working_directory(_FILES):
            extraction = VolumeExtraction(archive, lambda item: item.path in wanted)
            extraction.run()
        if extraction.inexact:
            raise TaskFailed(
                "SourceFailed",
                f"unpacked files differ from the backup: {format_names(extraction.inexact)}; nothing was changed",
                "check that the volume can store their owners, times and attributes, "
                "or use: drkit extract --output DIR",
            )
        return extraction

    def publish(self, writes: Sequence[str], stale: Sequence[str], *, last: Collection[str]) -> None:
        """Remove the stale entries and move the staged ones into place, all or none.

        Args:
            last: the logs of databases. In this order, not even a crash leaves a database beside another one's log.
        """
        if not has_files():
            _copy_root_metadata()
        written = set(writes)
        roots = sorted((name for name in writes if name.rpartition("/")[0] not in written), key=last.__contains__)
        changes = _Changes(Path(STAGING, f"saved.{secrets.token_hex(4)}"))
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # renames are quick, and finishing them is safer than reverting
        try:
            for name in stale:
                changes.remove(name)
            for name in roots:
                changes.replace(name)
            flush()
        except OSError as error:
            outcome = changes.revert()
            raise TaskFailed("SourceFailed", f"cannot replace the files: {error}; {outcome}") from error


class _Changes:
    """Renames that can be reverted. A replaced file is saved as a hard link, which keeps its name in place."""

    def __init__(self, saved: Path) -> None:
        self._saved = saved
        self._reverts: list[tuple[Path, Path]] = []

    def remove(self, name: str) -> None:
        copy = self._copy_of(f"removed/{name}")
        Path(name).rename(copy)
        self._reverts.append((copy, Path(name)))

    def replace(self, name: str) -> None:
        revert = Path(name), _FILES / name
        if find(name):
            copy = self._copy_of(f"replaced/{name}")
            try:
                os.link(name, copy, follow_symlinks=False)
                revert = copy, Path(name)
            except OSError:  # not every file system has hard links
                self.remove(name)
        (_FILES / name).rename(name)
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

    def _copy_of(self, name: str) -> Path:
        copy = self._saved / name
        copy.parent.mkdir(parents=True, exist_ok=True)
        return copy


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

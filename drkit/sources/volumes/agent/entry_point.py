"""The agent's start: read one request, do its task in the volume, and report the result."""

from __future__ import annotations

import io
import os
import signal
import sys
import tempfile
import traceback
from pathlib import Path
from pkgutil import resolve_name

from borg.helpers import Error
from borg.logger import setup_logging

from drkit.sources.volumes.agent.controller import STOPPED, Controller, begin_stopping
from drkit.sources.volumes.agent.protocol import Message, RepositoryAccess, TaskFailed
from drkit.sources.volumes.agent.repository import VolumeRepository, borg_error_name, missing_file

_LOG_CHARACTERS = 16_000
_BORG_STATUSES = {
    "CheckNeeded": 12,
    "DoesNotExist": 13,
    "InsufficientFreeSpaceError": 14,
    "InvalidRepository": 15,
    "ObjectNotFound": 17,
    "StorageQuotaExceeded": 20,
    "NoManifestError": 26,
    "PassphraseWrong": 52,
    "CacheInitAbortedError": 60,
    "LockTimeout": 73,
    "ConnectionClosed": 80,
    "ConnectionClosedWithHint": 81,
    "BrokenPipeError": 80,
    "PathNotAllowed": 83,
    "IntegrityError": 90,
    "DecompressionError": 92,
}
"""The exit statuses of Borg 1.4, which Borg 1.2 does not have."""


class _LogTail(io.TextIOBase):
    """Takes the place of stderr, and keeps the end of Borg's log."""

    _text = ""

    def write(self, text: str) -> int:
        self._text = (self._text + text)[-_LOG_CHARACTERS:]
        return len(text)

    def __str__(self) -> str:
        return self._text


def main() -> None:
    """Serve one request: ``task`` is ``MODULE:FUNCTION`` in this package, and runs in ``directory``."""
    sys.stderr = _LogTail()
    setup_logging(level="warning")
    signal.signal(signal.SIGTERM, _stop)
    controller = Controller()
    try:
        outcome = {"result": _run_task(controller.start(), controller)}
    except TaskFailed as error:
        outcome = {"error": {"name": error.error, "message": str(error), "hint": error.hint}}
    except (Exception, SystemExit) as error:  # noqa: BLE001 - drkit reports it
        outcome = {"error": _describe(error)}
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    controller.send(outcome)
    os._exit(0)  # the threads still read stdin


def _run_task(request: Message, controller: Controller) -> Message:
    directory = Path(request["directory"])
    if directory.is_symlink() or not directory.is_dir():
        raise TaskFailed("SourceFailed", f"{directory} is not a readable directory")
    os.chdir(directory)
    os.umask(0o077)
    task = resolve_name(f"{__package__}.{request['task']}")
    with tempfile.TemporaryDirectory(prefix="drkit-") as scratch:
        repository = VolumeRepository(RepositoryAccess(**request["access"]), controller, Path(scratch))
        missing = {""}
        while True:
            try:
                return dict(task(repository, **request["arguments"]))
            except Exception as error:
                if missing_file(error) in missing:
                    raise
                missing.add(missing_file(error))
            repository.wait_for_compaction()


def _stop(*_: object) -> None:
    begin_stopping()
    raise SystemExit(STOPPED)


def _describe(error: BaseException) -> Message:
    name = "ObjectNotFound" if missing_file(error) else borg_error_name(error)
    if isinstance(error, Error) or hasattr(error, "exception_class") or name in _BORG_STATUSES:
        reason = error.get_message() if hasattr(error, "get_message") else str(error)
        status = getattr(error, "exit_mcode", None) or 2
        return {"status": _BORG_STATUSES.get(name, status), "message": f"{sys.stderr}\n{reason}"}
    if isinstance(error, SystemExit) and isinstance(error.code, int):  # a refusal of the guard
        return {"status": error.code, "message": str(sys.stderr)}
    if isinstance(error, SystemExit):
        return {"name": "SourceInterrupted", "message": str(error)}
    place = traceback.extract_tb(error.__traceback__)[-1]
    return {"name": "SourceFailed", "message": f"{name} in {place.name}: {error}"}

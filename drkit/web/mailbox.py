"""The files through which the web process and the worker talk.

A request stays in ``requests/`` until it is answered. ``answers/`` has the last result of each request under the same
name, and beside it the error of a later attempt. The time of an answer is that of its file.
"""

from __future__ import annotations

import json
import os
import stat
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Any, Generic

from drkit.common import state
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.redaction import mask, mask_document
from drkit.common.state_files import StateFile
from drkit.common.values import from_document, to_document
from drkit.service.schedule.console_supervisor import ConsoleDirectory
from drkit.web.console_request import ConsoleRequest, R

_MAX_REQUEST_BYTES = 64 * 1024
_MAX_ANSWERS = 300
_RETRY_SECONDS = 10.0
"""A request that has failed is repeated if a page needs it after this time."""
_ABANDONED_SECONDS = 20.0


@dataclass(frozen=True, kw_only=True)
class Answer(Generic[R]):
    """The last result of a request, which may be old, and the state of the next one."""

    result: R | None
    at: datetime | None
    error: Finding | None
    failed_at: datetime | None
    waiting_seconds: float | None
    """How long the request has been waiting for a new answer; None if it is not waiting."""


class Mailbox:
    """Both ends of a ``ConsoleDirectory``."""

    def __init__(self, directory: ConsoleDirectory) -> None:
        self.directory = directory
        self._heartbeat = directory.answers / "heartbeat"

    def create(self) -> None:
        for path in (self.directory.path, self.directory.requests, self.directory.answers):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)

    # The end of the web process

    def ask(self, request: ConsoleRequest[R]) -> Answer[R]:
        """Return the last answer at once, and leave the request unless that is recent."""
        answer = self.read(request)
        newest = answer.at
        limit = request.max_age
        if answer.failed_at:
            newest = answer.failed_at
            limit = min(_RETRY_SECONDS, limit)
        if answer.waiting_seconds is not None or (newest and 0 <= time.time() - newest.timestamp() < limit):
            return answer
        self.leave(request)
        return replace(answer, waiting_seconds=0.0)

    def read(self, request: ConsoleRequest[R]) -> Answer[R]:
        """Return the last answer, without leaving the request."""
        path = self.directory.answers / request.file_name
        waiting = _age(self.directory.requests / path.name)  # first: the worker removes it after it has answered
        result, at = _read(path, request.result_type())
        error, failed = _read(path.with_suffix(".error"), Finding)
        return Answer(result=result, at=at, error=error, failed_at=failed, waiting_seconds=waiting)

    def leave(self, request: ConsoleRequest[Any]) -> None:
        """Leave a request. The worker never sees a partial file."""
        state.write_durably(self.directory.requests / request.file_name, request.model_dump_json())

    def is_abandoned(self, answer: Answer[Any]) -> bool:
        """Return whether a request has been waiting for a while, and no worker is running."""
        silence = _age(self._heartbeat)
        is_silent = silence is None or silence > _ABANDONED_SECONDS
        return is_silent and (answer.waiting_seconds or 0.0) > _ABANDONED_SECONDS

    # The end of the worker

    def waiting(self, known: Mapping[str, type[ConsoleRequest[Any]]]) -> Iterator[ConsoleRequest[Any]]:
        """Yield the valid requests, and remove the other files. The web process is not trusted."""
        for path in self.directory.waiting():
            try:
                request = known[path.name.partition(".")[0]].model_validate_json(_read_untrusted(path))
            except (KeyError, OSError, ValueError):
                request = None
            if request is not None and request.file_name == path.name:
                yield request
            else:
                with suppress(OSError):
                    path.rmdir() if stat.S_ISDIR(path.lstat().st_mode) else path.unlink()

    def deliver(self, request: ConsoleRequest[R], result: R) -> None:
        """Store a result with drkit's secrets masked, and remove the request.

        Raises:
            ValueError: the masking has changed the format, because a secret is an ordinary word.
        """
        path = self.directory.answers / request.file_name
        document = mask_document(to_document(result))
        from_document(request.result_type(), document)
        state.write_durably(path, json.dumps(document))
        path.with_suffix(".error").unlink(missing_ok=True)
        (self.directory.requests / path.name).unlink(missing_ok=True)

    def deliver_error(self, request: ConsoleRequest[Any], error: DrkitError) -> None:
        """Store an error beside the last result, and remove the request."""
        path = self.directory.answers / request.file_name
        finding = Finding(message=mask(error.message), hint=mask(error.hint))
        try:
            state.write_durably(path.with_suffix(".error"), json.dumps(to_document(finding)))
        finally:  # even if the disk is full
            (self.directory.requests / path.name).unlink(missing_ok=True)

    def show_life(self) -> None:
        self._heartbeat.touch(mode=0o600)

    def prune(self) -> None:
        """Remove the oldest answers."""
        answers = sorted(self.directory.answers.glob("[A-Z]*.*"), key=lambda path: _age(path) or 0.0)
        for path in answers[_MAX_ANSWERS:]:
            path.unlink(missing_ok=True)


def _age(path: Path) -> float | None:
    try:
        return time.time() - path.lstat().st_mtime
    except FileNotFoundError:
        return None


def _read(path: Path, declared: Any) -> tuple[Any, datetime | None]:
    """Return a value and its time. One that another version of drkit wrote counts as missing."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return None, None
    value = _parse(path, declared, (status.st_ino, status.st_mtime_ns))
    return (None, None) if value is None else (value, datetime.fromtimestamp(status.st_mtime, UTC))


@lru_cache(maxsize=8)
def _parse(path: Path, declared: Any, _version: object) -> Any:
    return StateFile(path, declared, default=None).read()


def _read_untrusted(path: Path) -> bytes:
    """Read a small regular file. A link could point at a key, and a pipe could block."""
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return file.read(_MAX_REQUEST_BYTES) if stat.S_ISREG(os.fstat(file.fileno()).st_mode) else b""

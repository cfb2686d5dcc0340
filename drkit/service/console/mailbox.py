"""The files through which the web process and the worker talk.

The console's *web process* renders pages and has no keys. The *worker* has the keys, and answers its requests.

::

    requests/ShowStatus.DIGEST.json     a request, which stays until it is answered
    answers/ShowStatus.DIGEST.json      its last result
    answers/ShowStatus.DIGEST.error     the error of a later attempt
    answers/heartbeat                   touched by the worker while it runs

The time of each is the modification time of its file.

The worker stores an answer before it removes the request, and the web process reads the two in the opposite order.
So a page that sees no waiting request also sees the new answer.

The web process may be under an attacker's control, so the worker trusts nothing in ``requests/``.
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
from typing import Any, Generic, NamedTuple

from drkit.common import state
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.redaction import mask, mask_document
from drkit.common.values import from_document, to_document
from drkit.service.console.request import ConsoleRequest, R
from drkit.service.schedule.console_supervisor import ConsoleDirectory

_MAX_REQUEST_BYTES = 64 * 1024
_MAX_ANSWERS = 300
_RETRY_SECONDS = 10.0
"""A request that has failed is repeated if a page needs it after this time."""
_ABANDONED_SECONDS = 20.0
_ANSWER_FILES = "[A-Z]*.*"
"""Results and errors start with the name of a class, unlike the heartbeat and the login tokens."""


@dataclass(frozen=True, kw_only=True)
class Answer(Generic[R]):
    """The last result of a request, which may be old, and the state of the next one."""

    result: R | None
    at: datetime | None
    """When the result was stored."""
    error: Finding | None
    """Why the last attempt has failed. Any result is then from an earlier one."""
    failed_at: datetime | None
    waiting_seconds: float | None
    """How long the request has been waiting for a new answer; None if it is not waiting."""


class _Stored(NamedTuple):
    """The content of a file and its time. Both are None if it is missing."""

    value: Any = None
    at: datetime | None = None


class Mailbox:
    """The operations of the web process and of the worker on the directory that they share."""

    def __init__(self, directory: ConsoleDirectory) -> None:
        self.directory = directory
        self._heartbeat = directory.answers / "heartbeat"

    def create(self) -> None:
        for path in (self.directory.path, self.directory.requests, self.directory.answers):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)

    # For the web process

    def ask(self, request: ConsoleRequest[R]) -> Answer[R]:
        """Return the last answer at once. If it is missing or too old, also leave the request for the worker."""
        answer = self.read(request)
        is_waiting = answer.waiting_seconds is not None
        if is_waiting or _is_recent(answer, request.max_age):
            return answer

        self.leave(request)
        return replace(answer, waiting_seconds=0.0)

    def read(self, request: ConsoleRequest[R]) -> Answer[R]:
        """Return the last answer, without leaving the request."""
        path = self.directory.answers / request.file_name

        waiting_seconds = _age_seconds(self.directory.requests / path.name)  # must be read before the answer
        result = _read_stored(path, request.result_type())
        error = _read_stored(path.with_suffix(".error"), Finding)

        return Answer(
            result=result.value,
            at=result.at,
            error=error.value,
            failed_at=error.at,
            waiting_seconds=waiting_seconds,
        )

    def leave(self, request: ConsoleRequest[Any]) -> None:
        """Leave a request. The worker never sees a partial file."""
        state.write_durably(self.directory.requests / request.file_name, request.model_dump_json())

    def is_abandoned(self, answer: Answer[Any]) -> bool:
        """Return whether a request has been waiting for a while, and no worker is running."""
        heartbeat_age = _age_seconds(self._heartbeat)
        has_no_worker = heartbeat_age is None or heartbeat_age > _ABANDONED_SECONDS
        has_waited_long = answer.waiting_seconds is not None and answer.waiting_seconds > _ABANDONED_SECONDS

        return has_no_worker and has_waited_long

    # For the worker

    def waiting(self, classes_by_name: Mapping[str, type[ConsoleRequest[Any]]]) -> Iterator[ConsoleRequest[Any]]:
        """Yield the valid requests of these classes, and remove the other files."""
        for path in self.directory.waiting():
            request = _read_request(path, classes_by_name)
            if request is None:
                _discard(path)
            else:
                yield request

    def deliver(self, request: ConsoleRequest[R], result: R) -> None:
        """Store a result with drkit's secrets masked, and remove the request.

        Raises:
            ValueError: the masked result no longer fits its type. That happens if a secret is an ordinary word, such
                as the value of an enumeration.
        """
        document = mask_document(to_document(result))
        from_document(request.result_type(), document)  # raises if the web process could not read it

        path = self.directory.answers / request.file_name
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

    def record_heartbeat(self) -> None:
        self._heartbeat.touch(mode=0o600)

    def prune(self) -> None:
        """Remove the oldest answers."""
        answers = self.directory.answers.glob(_ANSWER_FILES)
        newest_first = sorted(answers, key=lambda path: _age_seconds(path) or 0.0)

        for path in newest_first[_MAX_ANSWERS:]:
            path.unlink(missing_ok=True)


def _is_recent(answer: Answer[Any], max_age: float) -> bool:
    """Return whether it is too early for another attempt. An answer that is dated in the future is not recent."""
    if answer.failed_at:
        last_attempt = answer.failed_at
        limit = min(_RETRY_SECONDS, max_age)
    elif answer.at:
        last_attempt = answer.at
        limit = max_age
    else:
        return False

    age = time.time() - last_attempt.timestamp()
    return 0 <= age < limit


def _age_seconds(path: Path) -> float | None:
    try:
        return time.time() - path.lstat().st_mtime
    except FileNotFoundError:
        return None


def _read_stored(path: Path, declared: Any) -> _Stored:
    """Read a file of the declared type. One in the format of another version of drkit counts as missing."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return _Stored()

    file_version = (status.st_ino, status.st_mtime_ns)
    value = _parse(path, declared, file_version)
    if value is None:
        return _Stored()

    return _Stored(value, at=datetime.fromtimestamp(status.st_mtime, UTC))


@lru_cache(maxsize=8)
def _parse(path: Path, declared: Any, _file_version: object) -> Any:
    """Parse a file once for each of its versions. The last argument is only part of the cache's key."""
    # A StateFile would look for the state directory, and the confined server has no home.
    try:
        return from_document(declared, json.loads(path.read_bytes()))
    except (OSError, ValueError):
        return None


def _read_request(path: Path, classes_by_name: Mapping[str, type[ConsoleRequest[Any]]]) -> ConsoleRequest[Any] | None:
    """Return the request in a file, or None if it is not valid."""
    class_name, _, _ = path.name.partition(".")
    try:
        request_class = classes_by_name[class_name]
        request = request_class.model_validate_json(_read_untrusted(path))
    except (KeyError, OSError, ValueError):
        return None

    # A file with another name would not be removed by its answer, and so would be answered without end.
    if request.file_name != path.name:
        return None
    return request


def _read_untrusted(path: Path) -> bytes:
    """Read a small regular file. A link could point at a key, and a pipe could block."""
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK

    with os.fdopen(os.open(path, flags), "rb") as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            return b""
        return file.read(_MAX_REQUEST_BYTES)


def _discard(path: Path) -> None:
    with suppress(OSError):
        if stat.S_ISDIR(path.lstat().st_mode):
            path.rmdir()
        else:
            path.unlink()

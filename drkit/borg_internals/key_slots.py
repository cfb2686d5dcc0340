"""The guard's command ``key-slots FD``: read or replace the text that Borg keeps as a repository's key.

That *slot* is a value in the repository's ``config`` file. Borg replaces the file atomically, so no lock is needed, and
a killed writer leaves none behind. Neither is a passphrase needed.

The file descriptor has a JSON list of objects with ``url``. To write, an object also has ``text``, and the ``expected``
present text, which is null to create the repository. The output is a JSON list in the same order. An item has the
repository's ``id`` and the slot's ``text`` afterwards, or Borg's ``status`` and ``error``.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import closing
from typing import Any

from drkit.borg_internals import reading
from drkit.borg_internals.errors import error_message, exit_status, is_connection_error

_GENERIC_STATUS = 2


def main(request_fd: int) -> None:
    """Answer the requests. If the connection fails, exit as Borg would, so that drkit can try again."""
    with os.fdopen(request_fd, "rb") as file:
        requests: list[dict[str, Any]] = json.load(file)

    reading.set_up_borg()
    with closing(reading.SharedSession()) as session:
        answers = [_answer(session, request) for request in requests]

    json.dump(answers, sys.stdout)


def _answer(session: reading.SharedSession, request: dict[str, Any]) -> dict[str, object]:
    try:
        if "text" in request:
            _replace(session, request["url"], request["text"], request["expected"])

        # This reads the file again. Without a lock, Borg ignores that it was not allowed to write.
        with session.open_without_key(request["url"]) as (repository, repository_id):
            return {"id": repository_id, "text": _read(repository)}
    except Exception as error:  # noqa: BLE001 - one repository must not hide the others
        status = exit_status(error) or _GENERIC_STATUS
        if is_connection_error(error):
            print(error_message(error), file=sys.stderr)  # noqa: T201 - drkit reads it with Borg's log
            sys.exit(status)

        session.close()
        return {"status": status, "error": error_message(error)}


def _replace(session: reading.SharedSession, url: str, text: str, expected: str | None) -> None:
    with session.open_without_key(url, create=expected is None) as (repository, _):
        if _read(repository) == (expected or ""):
            repository.save_key(text.encode())


def _read(repository: Any) -> str:
    return bytes(repository.load_key()).decode(errors="replace")

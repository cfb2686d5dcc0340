"""What the guard's own commands share: one session, JSON in and out, and the handling of errors.

The input is a list of requests. The output is a list in the same order, in which an item is the command's answer, or
has Borg's ``status`` and ``error``. If the connection fails, the command exits as Borg would, so drkit can try again.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

from drkit.borg_internals import reading
from drkit.borg_internals.errors import error_message, exit_status, is_connection_error
from drkit.borg_internals.reading import SharedSession

Request = dict[str, Any]
Answer = dict[str, object]

_GENERIC_STATUS = 2
_BATCH_SIZE = 7
"""What is read ahead stays in memory, and a hostile node can make a manifest as large as 20 MB."""


def answer_requests(
    request_fd: int, answer: Callable[[SharedSession, Request], Answer], *, read_ahead: bool = False
) -> None:
    """Print the answers to the requests in a file. ``read_ahead`` is for a command that opens each one's ``url``."""
    with os.fdopen(request_fd, "rb") as file:
        requests: list[Request] = json.load(file)

    reading.set_up_borg()
    answers: list[object] = []
    with closing(SharedSession()) as session:
        for start in range(0, len(requests), _BATCH_SIZE):
            batch = requests[start : start + _BATCH_SIZE]
            if read_ahead:  # after an error here, the repository's own request meets it again
                _attempt(session, partial(session.read_ahead, [request["url"] for request in batch]))

            answers += [_attempt(session, partial(answer, session, request)) for request in batch]

    json.dump(answers, sys.stdout)


def _attempt(session: SharedSession, work: Callable[[], object]) -> object:
    try:
        return work()
    except Exception as error:  # noqa: BLE001 - a node may have written the repository, which must not hide the others
        status = exit_status(error) or _GENERIC_STATUS
        if is_connection_error(error):
            print(error_message(error), file=sys.stderr)  # noqa: T201 - drkit reads it with Borg's log
            sys.exit(status)

        session.close()
        return {"status": status, "error": error_message(error)}

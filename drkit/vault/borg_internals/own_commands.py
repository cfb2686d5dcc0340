"""What the guard's own commands share: JSON in and out, and the handling of errors.

The input is a list of requests. The output is a list in the same order, in which an item is the command's answer, or
has Borg's ``status`` and ``error``. If the connection fails, the command exits as Borg would, so drkit can try again.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from typing import Any

from drkit.vault.borg_internals import reading
from drkit.vault.borg_internals.errors import error_message, exit_status, is_connection_error

Request = dict[str, Any]
Answer = dict[str, object]

_GENERIC_STATUS = 2


def answer_requests(request_fd: int, answer: Callable[[Request], Answer]) -> None:
    """Print the answers to the requests in a file."""
    with os.fdopen(request_fd, "rb") as file:
        requests: list[Request] = json.load(file)

    reading.set_up_borg()
    json.dump([_attempt(answer, request) for request in requests], sys.stdout)


def _attempt(answer: Callable[[Request], Answer], request: Request) -> Answer:
    try:
        return answer(request)
    except Exception as error:  # noqa: BLE001 - a node may have written the repository, which must not hide the others
        status = exit_status(error) or _GENERIC_STATUS
        if is_connection_error(error):
            print(error_message(error), file=sys.stderr)  # noqa: T201 - drkit reads it with Borg's log
            sys.exit(status)

        return {"status": status, "error": error_message(error)}

"""The guard's command ``find-archives FD``: look up one archive in each of many linked repositories.

``borg list`` would start two Python processes for each repository. This starts two in all, and reads only each
repository's key and manifest.

The file descriptor has a JSON list of objects with ``url``, ``passphrase`` and ``archive``. The output is a JSON list
in the same order. An item has the archive's ``id``, which is null if it is missing, or Borg's ``status`` and ``error``.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import closing

from drkit.borg_internals import reading
from drkit.borg_internals.errors import error_message, exit_status, is_connection_error

_GENERIC_STATUS = 2
_NOT_ENCRYPTED_STATUS = 60


def main(request_fd: int) -> None:
    """Answer the requests. If the connection fails, exit as Borg would, so that drkit can try again."""
    with os.fdopen(request_fd, "rb") as file:
        requests: list[dict[str, str]] = json.load(file)

    reading.set_up_borg()
    with closing(reading.SharedSession()) as session:
        answers = [_answer(session, request) for request in requests]

    json.dump(answers, sys.stdout)


def _answer(session: reading.SharedSession, request: dict[str, str]) -> dict[str, object]:
    reading.provide_passphrase(request["passphrase"])

    try:
        with session.open(request["url"]) as repository:
            if not repository.is_encrypted:
                return {"status": _NOT_ENCRYPTED_STATUS, "error": ""}
            return {"id": repository.archive_id(request["archive"])}
    except Exception as error:  # noqa: BLE001 - a node has written the repository, which must not hide the others
        status = exit_status(error) or _GENERIC_STATUS
        if is_connection_error(error):
            print(error_message(error), file=sys.stderr)  # noqa: T201 - drkit reads it with Borg's log
            sys.exit(status)

        session.close()
        return {"status": status, "error": error_message(error)}

"""The guard's command ``find-archives FD``: look up one archive in each of many linked repositories.

``borg list`` would start two Python processes for each repository. This starts two in all, and reads only each
repository's key and manifest.

A request has ``url``, ``passphrase`` and ``archive``. Its answer has the archive's ``id``, which is null if it is
missing. See also ``own_commands.py``.
"""

from __future__ import annotations

from drkit.borg_internals import reading
from drkit.borg_internals.own_commands import Answer, Request, answer_requests

_NOT_ENCRYPTED_STATUS = 60


def main(request_fd: int) -> None:
    """Answer the requests in an open file."""
    answer_requests(request_fd, _answer, read_ahead=True)


def _answer(session: reading.SharedSession, request: Request) -> Answer:
    reading.provide_passphrase(request["passphrase"])

    with session.open(request["url"]) as repository:
        if not repository.is_encrypted:
            return {"status": _NOT_ENCRYPTED_STATUS, "error": ""}
        return {"id": repository.archive_id(request["archive"])}

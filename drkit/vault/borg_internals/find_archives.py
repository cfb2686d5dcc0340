"""The guard's command ``find-archives FD``: look up one archive in each of many linked repositories.

It reads only each repository's key and manifest. Unlike ``borg list``, it leaves no record of them on this machine.

A request has ``url``, ``passphrase`` and ``archive``. Its answer has the archive's ``id``, which is null if it is
missing. See also ``own_commands.py``.
"""

from __future__ import annotations

from drkit.vault.borg_internals import reading
from drkit.vault.borg_internals.own_commands import Answer, Request, answer_requests

_NOT_ENCRYPTED_STATUS = 60


def main(request_fd: int) -> None:
    """Answer the requests in an open file."""
    answer_requests(request_fd, _answer)


def _answer(request: Request) -> Answer:
    reading.provide_passphrase(request["passphrase"])

    with reading.open_without_lock(request["url"]) as repository:
        if not repository.is_encrypted:
            return {"status": _NOT_ENCRYPTED_STATUS, "error": ""}
        return {"id": repository.archive_id(request["archive"])}

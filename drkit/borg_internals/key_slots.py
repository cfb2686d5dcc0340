"""The guard's command ``key-slots FD``: read or replace the text that Borg keeps as a repository's key.

That *slot* is a value in the repository's ``config`` file. Borg replaces the file atomically, so no lock is needed, and
a killed writer leaves none behind. Neither is a passphrase needed.

A request has ``url``. To write, it also has ``text``, and the ``expected`` present text.
Its answer has the repository's ``id`` and the slot's ``text`` afterwards. See also ``own_commands.py``.
"""

from __future__ import annotations

from typing import Any

from drkit.borg_internals import reading
from drkit.borg_internals.own_commands import Answer, Request, answer_requests


def main(request_fd: int) -> None:
    """Answer the requests in an open file."""
    answer_requests(request_fd, _answer)


def _answer(session: reading.SharedSession, request: Request) -> Answer:
    if "text" in request:
        _replace(session, request["url"], request["text"], request["expected"])

    # This reads the file again. Without a lock, Borg ignores that it was not allowed to write.
    with session.open_without_key(request["url"]) as (repository, repository_id):
        return {"id": repository_id, "text": _read(repository)}


def _replace(session: reading.SharedSession, url: str, text: str, expected: str) -> None:
    with session.open_without_key(url) as (repository, _):
        if _read(repository) == expected:
            repository.save_key(text.encode())


def _read(repository: Any) -> str:
    return bytes(repository.load_key()).decode(errors="replace")

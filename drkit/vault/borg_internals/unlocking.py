"""The guard's command ``locks FD``: find out whether repositories are locked, or remove their locks.

An SSH key that is restricted to Borg cannot look at a lock. So this tries to take the lock, and writes nothing. Every
command of Borg's own that takes the exclusive lock would also read or write the repository.

A request has ``url`` and ``remove``. Its answer has ``is_locked`` afterwards. See also ``own_commands.py``.
"""

from __future__ import annotations

from borg.locking import LockTimeout

from drkit.vault.borg_internals import reading
from drkit.vault.borg_internals.own_commands import Answer, Request, answer_requests

_WAIT_SECONDS = 2


def main(request_fd: int) -> None:
    """Answer the requests in an open file."""
    answer_requests(request_fd, _answer)


def _answer(request: Request) -> Answer:
    if request["remove"]:
        with reading.connect(request["url"], lock=False) as repository:
            repository.break_lock()
        return {"is_locked": False}

    try:
        with reading.connect(request["url"], lock=True, exclusive=True, lock_wait=_WAIT_SECONDS):
            return {"is_locked": False}
    except LockTimeout:
        return {"is_locked": True}

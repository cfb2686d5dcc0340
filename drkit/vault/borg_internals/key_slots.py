"""The guard's command ``key-slots FD``: read or replace the text that Borg keeps as a repository's key.

That *slot* is a value in the repository's ``config`` file. Borg replaces the file atomically, so no lock is needed, and
a killed writer leaves none behind. Neither is a passphrase needed.

A request has ``url``. To write, it also has ``text``, and the ``expected`` present text.
With ``add_manifest``, an empty repository becomes one without encryption, whatever its slot has.
Its answer has the repository's ``id`` and the slot's ``text`` afterwards. See also ``own_commands.py``.
"""

from __future__ import annotations

from typing import Any

from borg.crypto.key import PlaintextKey
from borg.helpers import Manifest

from drkit.vault.borg_internals import reading
from drkit.vault.borg_internals.own_commands import Answer, Request, answer_requests


def main(request_fd: int) -> None:
    """Answer the requests in an open file."""
    answer_requests(request_fd, _answer)


def _answer(request: Request) -> Answer:
    if "text" in request:
        _replace(request["url"], request["text"], request["expected"])
    if "add_manifest" in request:
        _add_manifest(request["url"])

    # This reads the file again. Without a lock, Borg ignores that it was not allowed to write.
    with reading.connect(request["url"], lock=False) as repository:
        return {"id": str(repository.id_str), "text": _read(repository)}


def _replace(url: str, text: str, expected: str) -> None:
    with reading.connect(url, lock=False) as repository:
        if _read(repository) == expected:
            repository.save_key(text.encode())


def _add_manifest(url: str) -> None:
    with reading.connect(url, lock=True, exclusive=True) as repository:
        if not repository.list(limit=1):
            Manifest(PlaintextKey(repository), repository).write()
            repository.commit(compact=False)


def _read(repository: Any) -> str:
    return bytes(repository.load_key()).decode(errors="replace")

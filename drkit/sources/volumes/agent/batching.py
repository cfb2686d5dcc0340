"""Borg's connection to a remote repository, with the requests for small files sent together.

Borg writes each request by itself. That wakes ssh, sshd and the server for every file, which costs more than the file.
"""

from __future__ import annotations

import fcntl
from contextlib import suppress
from typing import Any

from borg import remote
from borg.helpers import msgpack

_BATCH_BYTES = 32 * 1024
"""A batch must fit into any pipe: until it is sent, Borg keeps all responses in memory."""
_PIPE_BYTES = 1024**2


class BatchingRepository(remote.RemoteRepository):  # type: ignore[misc]
    """Queues the requests whose responses Borg does not wait for. Any other request sends the queue before itself."""

    def __enter__(self) -> Any:
        with suppress(OSError):  # the kernel limits the size of all pipes of a user
            for pipe in (self.stdin_fd, self.stdout_fd):
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        return super().__enter__()

    def put(self, chunk_id: bytes, data: bytes, *, wait: bool = True) -> None:
        if wait or len(self.to_send) + len(data) >= _BATCH_BYTES:
            super().put(chunk_id, data, wait=wait)
        else:
            self.ignore_responses.add(self._queue("put", id=chunk_id, data=data))

    def async_response(self, *, wait: bool = True) -> Any:
        """Raise the error of an earlier ``put``. Borg asks after each one, which would send the queue."""
        return super().async_response(wait=wait) if wait or self.async_responses else None

    def preload(self, ids: list[bytes]) -> None:
        for chunk_id in ids:
            if self.preload_ids or len(self.to_send) >= _BATCH_BYTES:
                super().preload([chunk_id])
            else:
                self.chunkid_to_msgids.setdefault(chunk_id, []).append(self._queue("get", id=chunk_id))

    def _queue(self, method: str, **arguments: bytes) -> int:
        self.msgid += 1
        self.to_send.push_back(msgpack.packb({remote.MSGID: self.msgid, remote.MSG: method, remote.ARGS: arguments}))
        return int(self.msgid)

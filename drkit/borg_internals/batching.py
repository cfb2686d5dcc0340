"""Borg's connection to a remote repository, with the requests for small files sent together.

Borg writes each request by itself. That wakes ssh, sshd and the server for every file, which costs more than the file.

Borg keeps unsent requests in the queue ``to_send``, and matches each response to its request by a message id. This
subclass adds to that queue without sending it, and notes the message ids where Borg itself would.
"""

from __future__ import annotations

import fcntl
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from borg import remote
from borg.helpers import msgpack

_BATCH_BYTES = 32 * 1024
"""A batch must fit into any pipe: until it is sent, Borg keeps all responses in memory."""
_PIPE_BYTES = 1024**2


class BatchingRepository(remote.RemoteRepository):  # type: ignore[misc]
    """Queues the requests whose responses Borg does not wait for. Any other request sends the queue before itself."""

    ignore_responses: set[int]
    """Borg's record of the requests whose responses matter only if they are errors."""
    chunkid_to_msgids: dict[bytes, list[int]]
    """Borg's record of the chunks that were requested ahead."""

    def __enter__(self) -> Any:
        with suppress(OSError):  # the kernel limits the size of all pipes of a user
            for pipe in (self.stdin_fd, self.stdout_fd):
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)

        return super().__enter__()

    def put(self, chunk_id: bytes, data: bytes, *, wait: bool = True) -> None:
        """Store an object. A small one waits in the queue until the batch is full."""
        fills_batch = len(self.to_send) + len(data) >= _BATCH_BYTES
        if wait or fills_batch:
            super().put(chunk_id, data, wait=wait)
            return

        message_id = self._queue("put", id=chunk_id, data=data)
        self.ignore_responses.add(message_id)

    def async_response(self, *, wait: bool = True) -> Any:
        """Raise the error of an earlier ``put``. Borg asks after each one, which would send the queue."""
        if wait or self.async_responses:
            return super().async_response(wait=wait)
        return None

    def preload(self, ids: list[bytes]) -> None:
        """Request chunks ahead. Once any of them is left to Borg, the later ones are too, which keeps their order."""
        for chunk_id in ids:
            if self.preload_ids or len(self.to_send) >= _BATCH_BYTES:
                super().preload([chunk_id])
            else:
                message_id = self._queue("get", id=chunk_id)
                self.chunkid_to_msgids.setdefault(chunk_id, []).append(message_id)

    def request(self, method: str, **arguments: object) -> Callable[[], Any]:
        """Queue any request. Return a function that waits for its response, once, and raises its error."""
        message_id = self._queue(method, **arguments)

        # Borg hands out a late response only for a chunk that was requested ahead.
        placeholder = b"response %d" % message_id
        self.chunkid_to_msgids[placeholder] = [message_id]
        return lambda: self.get(placeholder)

    def _queue(self, method: str, **arguments: object) -> int:
        self.msgid += 1
        request = {remote.MSGID: self.msgid, remote.MSG: method, remote.ARGS: arguments}
        self.to_send.push_back(msgpack.packb(request))
        return int(self.msgid)

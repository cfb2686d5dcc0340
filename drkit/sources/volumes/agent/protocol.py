"""What drkit and its agent exchange: JSON messages, and the bytes of a relayed connection to the repository."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

Message = dict[str, Any]
MAX_FRAME_BYTES = 4 * 1024**2
BLOCK_BYTES = 256 * 1024
_HEADER = struct.Struct("!?I")
"""Whether the payload is a message, and its size."""


@dataclass(frozen=True, kw_only=True)
class RepositoryAccess:
    """How the agent reaches one repository. With neither ``shell`` nor ``login``, drkit relays a remote one.

    Attributes:
        shell: the SSH command.
        login: the public key and the known_hosts lines with which the node logs in. drkit signs for that key.
        lock_wait: seconds for which a writer waits for the repository's lock.
    """

    url: str
    passphrase: str
    environment: dict[str, str]
    lock_wait: float
    shell: str = ""
    login: tuple[str, str] | None = None


class TaskFailed(Exception):
    """A task cannot be done. ``error`` names a class of ``drkit.common.errors``."""

    def __init__(self, error: str, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.error = error
        self.hint = hint


def encode_frame(content: Message | bytes) -> bytes:
    """Return a message or a block of relayed bytes with its header."""
    payload = content if isinstance(content, bytes) else json.dumps(content).encode()
    return _HEADER.pack(not isinstance(content, bytes), len(payload)) + payload


def read_frames(read: Callable[[int], bytes]) -> Iterator[Message | bytes]:
    """Yield messages and relayed bytes until the input ends. ``read`` returns fewer bytes only at the end.

    Raises:
        ValueError: a frame is too large or malformed.
    """
    while len(header := read(_HEADER.size)) == _HEADER.size:
        is_message, size = _HEADER.unpack(header)
        if size > MAX_FRAME_BYTES:
            raise ValueError(f"a frame of {size} bytes")
        if len(payload := read(size)) < size:
            return
        yield dict(json.loads(payload)) if is_message else payload


def format_names(names: list[str]) -> str:
    """Return the first few names for a message, and the number of the others."""
    shown = names[:5]
    others = names[5:]
    return ", ".join(shown) + (f" and {len(others)} more" if others else "")

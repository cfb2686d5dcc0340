"""Helpers for storing and reading archives."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

from drkit.common.errors import SourceFailed
from drkit.vault.base import Vault

NAME = "docfast.20260301T120000Z-abc123.database-billing-0123abcd"
"""An archive name in drkit's format."""


def name(number: int) -> str:
    """Return a unique archive name that sorts by ``number``."""
    return f"docfast.20260301T1200{number:02d}Z-abc123.point"


class ContentStream:
    """A stream that is backed by a file."""

    def __init__(self, file: IO[bytes], *, complete: bool) -> None:
        self._file = file
        self._complete = complete

    def fileno(self) -> int:
        return self._file.fileno()

    def finish(self) -> None:
        if not self._complete:
            raise SourceFailed("the source went away in the middle")


@contextmanager
def stream(content: bytes, *, complete: bool = True) -> Iterator[ContentStream]:
    """Yield a stream of ``content`` whose ``finish`` fails unless ``complete`` is true."""
    with tempfile.TemporaryFile() as file:
        file.write(content)
        file.flush()
        file.seek(0)
        yield ContentStream(file, complete=complete)


def read(vault: Vault, archive: str) -> bytes:
    """Return the content of an archive."""
    blocks: list[bytes] = []
    with vault.open(archive) as reader:
        while block := reader.read(100_000):
            blocks.append(block)
    return b"".join(blocks)

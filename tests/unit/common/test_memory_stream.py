"""Tests for streaming in-memory content to a vault."""

from __future__ import annotations

import os

import pytest

from drkit.common.errors import SourceFailed
from drkit.common.streams import MemoryStream

CONTENT = b"what is to be stored, and nothing else" * 10


def test_fully_read_stream_succeeds() -> None:
    for content in (CONTENT, b""):
        with MemoryStream(content) as stream:
            assert os.read(stream.fileno(), 10_000) == content
            stream.finish()


def test_overwritten_content_is_detected() -> None:
    """A stray write to a reused file descriptor must not end up in a backup."""
    for position in (0, 5, len(CONTENT)):
        with MemoryStream(CONTENT) as stream:
            os.pwrite(stream.fileno(), b"alert", position)
            while os.read(stream.fileno(), 10_000):
                pass
            with pytest.raises(SourceFailed, match="changed in memory"):
                stream.finish()


def test_partially_read_stream_fails() -> None:
    with MemoryStream(CONTENT) as stream:
        os.read(stream.fileno(), 7)
        with pytest.raises(SourceFailed):
            stream.finish()

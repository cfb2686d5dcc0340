"""Tests for streaming in-memory content to a vault."""

from __future__ import annotations

import os

import pytest

from drkit.errors import SourceFailed
from drkit.sources.port import MemoryStream

CONTENT = b"what is to be stored, and nothing else" * 10


def test_what_is_read_to_its_end_is_whole() -> None:
    for content in (CONTENT, b""):
        with MemoryStream(content) as stream:
            assert os.read(stream.fileno(), 10_000) == content
            stream.finish()


def test_what_another_wrote_over_it_is_seen() -> None:
    """A stray write to a reused file descriptor must not end up in a backup."""
    for position in (0, 5, len(CONTENT)):
        with MemoryStream(CONTENT) as stream:
            os.pwrite(stream.fileno(), b"alert", position)
            while os.read(stream.fileno(), 10_000):
                pass
            with pytest.raises(SourceFailed, match="changed in memory"):
                stream.finish()


def test_what_was_not_read_to_its_end_is_not_whole() -> None:
    with MemoryStream(CONTENT) as stream:
        os.read(stream.fileno(), 7)
        with pytest.raises(SourceFailed):
            stream.finish()

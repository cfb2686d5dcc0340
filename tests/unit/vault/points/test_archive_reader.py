"""Verifying an archive while it is read from a vault."""

from __future__ import annotations

import hashlib
import io

import pytest

from drkit.common.errors import VerificationFailed
from drkit.vault.points.archive_reader import ChecksumReader
from tests.support.builders import source


def _drain(stream: ChecksumReader) -> bytes:
    return b"".join(iter(lambda: stream.read(100), b""))


def test_stream_with_wrong_size_or_checksum_raises() -> None:
    content = b"abc" * 1000
    sealed = source(size=len(content), sha256=hashlib.sha256(content).hexdigest())
    assert _drain(ChecksumReader(io.BytesIO(content), sealed)) == content
    for other in (content[:-1], content + b"x", b"x" + content[1:], b""):
        with pytest.raises(VerificationFailed):
            _drain(ChecksumReader(io.BytesIO(other), sealed))

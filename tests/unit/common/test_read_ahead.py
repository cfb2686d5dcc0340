"""Tests for reading a pipe ahead of its consumer."""

from __future__ import annotations

import os
import subprocess
from contextlib import closing

import pytest

from drkit.common.streams import ReadAhead

MIB = 1024**2
TIMEOUT = 60


@pytest.mark.parametrize("size", [512, 100_003, 4 * MIB])
def test_writer_finishes_before_the_first_read(size: int) -> None:
    data = os.urandom(3 * MIB)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cat:
        assert cat.stdin
        assert cat.stdout
        with closing(ReadAhead(cat.stdout.fileno())) as reader:
            cat.stdin.write(data)
            cat.stdin.close()
            cat.wait(TIMEOUT)
            blocks = list(iter(lambda: reader.read(size, timeout=TIMEOUT), b""))
            assert reader.read(size, timeout=TIMEOUT) == b""
    assert b"".join(blocks) == data
    assert max(map(len, blocks)) <= size


def test_close_releases_the_pipe_of_an_endless_writer() -> None:
    with subprocess.Popen(["cat", "/dev/zero"], stdout=subprocess.PIPE) as cat:
        assert cat.stdout
        with closing(ReadAhead(cat.stdout.fileno())) as reader:
            cat.stdout.close()
            assert reader.read(1, timeout=TIMEOUT) == b"\0"
        assert cat.wait(TIMEOUT) != 0


def test_silence_times_out_without_losing_later_data() -> None:
    source, sink = os.pipe()
    with closing(ReadAhead(source)) as reader:
        with pytest.raises(TimeoutError):
            reader.read(10, timeout=0.01)
        os.write(sink, b"late")
        assert reader.read(10, timeout=TIMEOUT) == b"late"
    os.close(source)
    os.close(sink)

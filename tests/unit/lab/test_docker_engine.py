"""Tests for decoding the Docker engine's multiplexed output stream."""

from __future__ import annotations

from drkit_lab.docker_engine import parse_frames


def test_stdout_and_stderr_frames_are_separated() -> None:
    blocks = [(1, b"{"), (2, b"warning\n"), (1, b"\2\0\0\0\0\0\0\1x" + b"y" * 300), (1, b"")]
    body = b"".join(bytes([stream, 0, 0, 0]) + len(block).to_bytes(4, "big") + block for stream, block in blocks)
    assert list(parse_frames(body)) == blocks

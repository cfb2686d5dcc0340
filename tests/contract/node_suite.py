"""Contract suite for implementations of ``Node``."""

from __future__ import annotations

import hashlib
import http.client
import itertools
import os
import shutil
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.streams import ProcessOutput
from drkit_lab.image_recipes import NODE_PYTHON
from drkit_lab.storage_box_server import BorgServer, run_borg_server
from tests.support.waiting import until

MARK = f"31415{os.getpid()}"
"""An unusual sleep duration that identifies the processes of these tests, even beside another test run."""


def shell(node: Node, script: str, *arguments: str) -> str:
    """Run a shell script on the node and return its output."""
    result = node.run(["sh", "-c", script, "sh", *arguments], deadline=30)
    assert result.status == 0, result.stderr
    return result.stdout.decode(errors="replace")


def sleeping(node: Node, mark: str) -> bool:
    """Return whether ``sleep`` is running on the node with this argument."""
    command_words = shell(node, "cat /proc/[0-9]*/cmdline 2>/dev/null || true").split("\0")
    return ("sleep", mark) in itertools.pairwise(command_words)


def drain(output: ProcessOutput) -> bytes:
    """Read a program's output to the end."""
    return b"".join(iter(lambda: os.read(output.fileno(), 65536), b""))


def cut_connection(node: SshNode) -> None:
    """Break the node's TCP connection underneath it."""
    sock = node._connections[0]._transport.sock
    assert isinstance(sock, socket.socket)
    sock.shutdown(socket.SHUT_RDWR)


def pieces(content: bytes) -> Iterator[bytes]:
    """Split content into chunks, as an archive reader would."""
    return (content[at : at + 70_000] for at in range(0, len(content), 70_000))


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class NodeSuite:
    """Subclasses provide the fixtures ``node`` and ``killed_while``."""

    @pytest.fixture
    def directory(self, node: Node) -> Iterator[str]:
        """Create a directory on the node whose name needs quoting."""
        path = shell(node, 'mktemp -d "/tmp/drkit test \' \\$x-XXXXXX"').removesuffix("\n")
        yield path
        shell(node, 'rm -rf -- "$1"', path)

    def test_name_is_the_cluster_node_name(self, node: Node) -> None:
        assert node.name == "server-1"

    def test_run_returns_status_stdout_and_stderr(self, node: Node) -> None:
        result = node.run(["sh", "-c", "printf 'a\\0\\377'; echo words >&2; exit 255"], deadline=30)
        assert (result.status, result.stdout, result.stderr.strip()) == (255, b"a\0\xff", "words")

    def test_missing_program_returns_status_127(self, node: Node) -> None:
        result = node.run(["drkit-no-such-program", "x"], deadline=30)
        assert result.status == 127
        assert "drkit-no-such-program" in result.stderr

    def test_arguments_are_passed_unchanged(self, node: Node) -> None:

        @settings(max_examples=15, deadline=None)
        @given(st.lists(st.text(st.characters(codec="utf-8", exclude_characters="\0"), max_size=30), max_size=5))
        def check(arguments: list[str]) -> None:
            result = node.run(["sh", "-c", 'for a; do printf "%s\\0" "$a"; done', "sh", *arguments], deadline=30)
            assert result.stdout == b"".join(argument.encode() + b"\0" for argument in arguments)

        check()
        check.hypothesis.inner_test(["", "'", '"', "\\", "a\n b", "*", "-n", "$HOME `id` !1", "~", "\r\t"])  # type: ignore[attr-defined]

    def test_argument_with_nul_is_refused(self, node: Node) -> None:
        """A NUL would silently truncate the argument."""
        with pytest.raises(SourceFailed, match="NUL"):
            node.run(["echo", "a\0b"], deadline=30)

    @pytest.mark.parametrize("size", [0, 1, 100_000, 3_000_000])
    def test_stdin_is_passed_completely(self, node: Node, size: int) -> None:
        content = os.urandom(size)
        assert node.run(["cat"], stdin=content, deadline=30).stdout == content

    def test_unread_stdin_does_not_block(self, node: Node) -> None:
        assert node.run(["true"], stdin=bytes(3_000_000), deadline=30).status == 0

    def test_deadline_kills_the_program_and_its_children(self, node: Node) -> None:
        mark = f"{MARK}1"
        with pytest.raises(DeadlineExceeded):
            node.run(["sh", "-c", f"sleep {mark} & sleep {mark}; true"], deadline=1)
        until(lambda: not sleeping(node, mark))

    def test_output_is_streamed_completely(self, node: Node) -> None:
        with node.open(["sh", "-c", "head -c 3000000 /dev/zero; echo end"]) as output:
            assert drain(output) == bytes(3_000_000) + b"end\n"
            output.finish()

    def test_failed_program_fails_the_stream_with_its_stderr(self, node: Node) -> None:
        with node.open(["sh", "-c", "echo some; echo no more room >&2; exit 7"]) as output:
            assert drain(output) == b"some\n"
            with pytest.raises(SourceFailed, match=r"status 7\n.*no more room"):
                output.finish()

    def test_closing_the_stream_stops_the_program(self, node: Node) -> None:
        mark = f"{MARK}2"
        with node.open(["sh", "-c", f"echo on; sleep {mark}; true"]) as output:
            assert os.read(output.fileno(), 10) == b"on\n"
            until(lambda: sleeping(node, mark))
        until(lambda: not sleeping(node, mark))

    def test_closing_the_stream_during_startup_stops_the_program(self, node: Node) -> None:
        mark = f"{MARK}4"
        for _ in range(4):
            with node.open(["sleep", mark]):
                pass
        until(lambda: not sleeping(node, mark))

    def test_stopped_program_gets_time_to_clean_up(self, node: Node, directory: str) -> None:
        undo = 'trap \'sleep 1; rm "$1/there"; exit\' TERM; touch "$1/there"; echo on; sleep 60 & wait'
        with node.open(["sh", "-c", undo, "sh", directory]) as output:
            assert os.read(output.fileno(), 10) == b"on\n"
            assert shell(node, 'ls "$1"', directory) == "there\n"
        until(lambda: shell(node, 'ls "$1"', directory) == "")

    def test_programs_run_with_low_priority(self, node: Node) -> None:
        """The cluster's own work comes first."""
        assert shell(node, "nice").strip() == "10"

    def test_files_are_read_and_written(self, node: Node, directory: str) -> None:
        path = f"{directory}/file '\n x"
        assert node.read(path) is None
        node.write(path, b"old", mode=0o644)
        content = os.urandom(200_000)
        node.write(path, content, mode=0o600)
        assert node.read(path) == content
        assert shell(node, 'stat -c %a "$1"; ls "$2" | wc -l', path, directory).split() == ["600", "2"]

    def test_failed_write_is_reported_and_leaves_nothing(self, node: Node, directory: str) -> None:
        with pytest.raises(SourceFailed, match="cannot be written"):
            node.write(f"{directory}/nowhere/file", b"x", mode=0o600)
        assert shell(node, 'ls "$1"', directory) == ""

    @pytest.mark.parametrize("size", [0, 1, 5_000_000])
    def test_send_replaces_content_and_mode(self, node: Node, directory: str, size: int) -> None:
        path = f"{directory}/file '\n x"
        content = os.urandom(size)
        for mode in (0o644, 0o600):
            node.send(path, pieces(content), size=size, sha256=digest(content), mode=mode)
            output = shell(node, 'sha256sum <"$1"; stat -c %a "$1"; ls "$2" | wc -l', path, directory).split()
            assert output == [digest(content), "-", f"{mode:o}", "2"]

    @pytest.mark.parametrize("size", [100_000, 300_000, 5_000_000])
    def test_send_with_wrong_size_or_digest_keeps_the_old_file(self, node: Node, directory: str, size: int) -> None:
        path = f"{directory}/file"
        content = os.urandom(300_000)
        node.write(path, b"old", mode=0o600)
        expected = digest(content[:-1] + bytes([content[-1] ^ 1])) if size == len(content) else digest(content)
        with pytest.raises(SourceFailed):
            node.send(path, pieces(content), size=size, sha256=expected, mode=0o600)
        until(lambda: shell(node, 'ls "$1"', directory) == "file\n", seconds=60)
        assert node.read(path) == b"old"

    def test_send_propagates_a_source_error_and_leaves_nothing(self, node: Node, directory: str) -> None:

        def failing() -> Iterator[bytes]:
            yield bytes(100_000)
            raise VerificationFailed("it is another one")

        with pytest.raises(VerificationFailed, match="another one"):
            node.send(f"{directory}/file", failing(), size=200_000, sha256=digest(bytes(200_000)), mode=0o600)
        until(lambda: shell(node, 'ls "$1"', directory) == "")

    def test_send_to_an_unwritable_path_is_reported(self, node: Node, directory: str) -> None:
        content = bytes(20_000_000)
        with pytest.raises(SourceFailed, match=r"cannot be written: .*nowhere"):
            node.send(
                f"{directory}/nowhere/file", pieces(content), size=len(content), sha256=digest(content), mode=0o600
            )

    def test_reading_a_directory_or_endless_device_fails(self, node: Node, directory: str) -> None:
        with pytest.raises(SourceFailed, match="cannot be read"):
            node.read(directory)
        with pytest.raises(SourceFailed, match="more than"):
            node.read("/dev/zero")

    def test_forward_reaches_a_port_on_the_node(self, node: Node) -> None:
        serve = (
            "import http.server as h; s = h.HTTPServer(('127.0.0.1', 0), h.SimpleHTTPRequestHandler);"
            "print(s.server_port, flush=True); s.serve_forever()"
        )
        with node.open(["sh", "-c", 'exec "$(command -v python3 || echo "$0")" -c "$1"', NODE_PYTHON, serve]) as output:
            port = int(os.read(output.fileno(), 10))
            with node.forward("127.0.0.1", port) as (host, local_port):
                connection = http.client.HTTPConnection(host, local_port, timeout=60)
                connection.request("HEAD", "/")
                assert connection.getresponse().status == 200
                connection.close()

    def test_killing_drkit_stops_the_program_and_its_children(self, node: Node, node_script: str) -> None:
        mark = f"{MARK}3"
        script = f"{node_script}\nwith node.open(['sh', '-c', 'sleep {mark} & sleep {mark}; true']): time.sleep(60)"
        child = os.posix_spawn(sys.executable, [sys.executable, "-c", script], os.environ)
        try:
            until(lambda: sleeping(node, mark))
        finally:
            os.kill(child, 9)
            os.waitpid(child, 0)
        until(lambda: not sleeping(node, mark))


def ssh_node_script(address: str, user: str, key: str, known_hosts: str, port: int) -> str:
    """Return Python source that creates ``node`` over SSH in a child process."""
    return (
        "import time; from pathlib import Path; from drkit.cluster.nodes.ssh import SshNode;"
        "from drkit.config.sections import SshConfig;"
        f"node = SshNode('server-1', {address!r}, SshConfig(user={user!r}, key=Path({key!r}),"
        f" known_hosts=Path({known_hosts!r}), port={port}))"
    )


@contextmanager
def shell_host() -> Iterator[BorgServer]:
    """Run an sshd with shell access on loopback."""
    directory = Path(tempfile.mkdtemp(prefix="drkit-host-"))
    directory.chmod(0o755)
    try:
        with run_borg_server(directory) as running:
            (running.directory / "authorized_keys").write_text(running.key.with_suffix(".pub").read_text())
            yield running
    finally:
        shutil.rmtree(directory, ignore_errors=True)

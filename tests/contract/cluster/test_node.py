"""The node contract suite for local and SSH nodes, followed by SSH-specific tests."""

from __future__ import annotations

import os
import shutil
import socket
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.cluster.nodes.inventory import LocalNode, connect_node, is_local_address
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import NodeUnreachable
from drkit.config.sections import SshConfig
from drkit_lab.storage_box_server import BorgServer, generate_ssh_key, run_borg_server
from tests.contract.node_suite import NodeSuite, cut_connection, drain, shell, shell_host, ssh_node_script
from tests.support.processes import command_line, descendants
from tests.support.ssh_logins import USER, failure, host_ssh_settings

pytestmark = pytest.mark.hours


@pytest.fixture(scope="module")
def host() -> Iterator[BorgServer]:
    with shell_host() as running:
        yield running


@pytest.fixture(scope="module")
def direct_node(host: BorgServer) -> Iterator[SshNode]:
    """Open one connection for all tests."""
    node = SshNode("server-1", "127.0.0.1", host_ssh_settings(host))
    yield node
    node.close()


@pytest.fixture(scope="module")
def node_behind_jump_hosts(host: BorgServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SshNode]:
    """Connect through two jump hosts, with a key path that contains ssh's special characters."""
    key = tmp_path_factory.mktemp("k%h") / 'a "key" %p'
    shutil.copy(host.key, key)
    hop = f"{USER}@127.0.0.1:{host.port}"
    node = SshNode("server-1", "127.0.0.1", host_ssh_settings(host, key=key, jump=f"{hop},ssh://{hop}"))
    yield node
    node.close()


class TestLocal(NodeSuite):
    """This machine."""

    @pytest.fixture
    def node(self) -> LocalNode:
        return LocalNode("server-1")

    @pytest.fixture
    def node_script(self) -> str:
        """Return Python source that creates the node in another process."""
        return "import time; from drkit.cluster.nodes.inventory import LocalNode; node = LocalNode('server-1')"


class TestSsh(NodeSuite):
    """A host over SSH."""

    @pytest.fixture
    def node(self, direct_node: SshNode) -> SshNode:
        return direct_node

    @pytest.fixture
    def node_script(self, host: BorgServer) -> str:
        """Return Python source that creates the node in another process."""
        return ssh_node_script("127.0.0.1", USER, str(host.key), str(host.known_hosts), host.port)


class TestThroughAJumpHost(NodeSuite):
    """A host behind two jump hosts. One sshd plays all three roles."""

    @pytest.fixture
    def node(self, node_behind_jump_hosts: SshNode) -> SshNode:
        return node_behind_jump_hosts

    @pytest.fixture
    def node_script(self, host: BorgServer) -> str:
        """Return Python source that creates the node in another process."""
        return ssh_node_script("127.0.0.1", USER, str(host.key), str(host.known_hosts), host.port)


def test_refused_key_is_reported(host: BorgServer, tmp_path: Path) -> None:
    generate_ssh_key(tmp_path / "other")
    error = failure(SshNode("w1", "127.0.0.1", host_ssh_settings(host, key=tmp_path / "other")))
    assert "node w1" in error.message
    assert "rejected the SSH key" in error.message
    assert "authorized_keys" in error.hint


def test_unknown_host_key_is_reported_with_its_fingerprint(host: BorgServer, tmp_path: Path) -> None:
    error = failure(SshNode("w1", "127.0.0.1", host_ssh_settings(host, known_hosts=tmp_path / "none")))
    assert "host key is unknown" in error.message
    assert "offered now: SHA256:" in error.message


def test_changed_host_key_is_reported_as_a_possible_attack(tmp_path_factory: pytest.TempPathFactory) -> None:
    with run_borg_server(tmp_path_factory.mktemp("changed")) as other:
        other.replace_host_key()
        error = failure(SshNode("w1", "127.0.0.1", host_ssh_settings(other)))
    assert "host key has changed" in error.message
    assert "known_hosts: SHA256:" in error.message
    assert "attack" in error.hint


def test_unreachable_host_is_reported(host: BorgServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    assert "is unreachable" in failure(SshNode("w1", "127.0.0.1", host_ssh_settings(host, port=port))).message


def test_unresponsive_host_times_out(host: BorgServer, monkeypatch: pytest.MonkeyPatch) -> None:
    from drkit.cluster.nodes import ssh  # noqa: PLC0415 - only this test patches the timeout

    monkeypatch.setattr(ssh, "CONNECT_SECONDS", 1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        node = SshNode("w1", "127.0.0.1", host_ssh_settings(host, port=listener.getsockname()[1]))
        started = time.monotonic()
        assert "is unreachable" in failure(node).message
        assert time.monotonic() - started < 10


def test_host_without_a_shell_is_reported(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The exit status of a forced command must not be mistaken for that of the program."""
    with run_borg_server(tmp_path_factory.mktemp("forced")) as forced:
        keys = forced.directory / "authorized_keys"
        keys.write_text('command="exit 0" ' + forced.key.with_suffix(".pub").read_text())
        assert "no program could be run" in failure(SshNode("w1", "127.0.0.1", host_ssh_settings(forced))).message


def test_one_connection_serves_all_commands(host: BorgServer) -> None:
    log = host.directory / "sshd.log"
    node = SshNode("server-1", "127.0.0.1", host_ssh_settings(host))
    before = log.read_text().count("Accepted publickey")
    for _ in range(5):
        shell(node, "true")
    with node.open(["echo", "on"]) as output, node.forward("127.0.0.1", host.port):
        drain(output)
        output.finish()
    node.close()
    assert log.read_text().count("Accepted publickey") == before + 1


def test_dropped_connection_fails_the_stream_and_is_reopened(host: BorgServer) -> None:
    node = SshNode("server-1", "127.0.0.1", host_ssh_settings(host))
    with node.open(["sh", "-c", "echo on; sleep 60; true"]) as output:
        assert os.read(output.fileno(), 10) == b"on\n"
        cut_connection(node)
        assert drain(output) == b""
        with pytest.raises(NodeUnreachable):
            output.finish()
    assert shell(node, "echo again") == "again\n"
    node.close()


def test_file_content_is_not_in_process_arguments(host: BorgServer) -> None:
    node = SshNode("server-1", "127.0.0.1", host_ssh_settings(host))
    with tempfile.TemporaryDirectory() as directory:
        os.mkfifo(f"{directory}/held")
        with node.open(["sh", "-c", f"echo on; cat <{directory}/held"]) as output:
            os.read(output.fileno(), 10)
            node.write(f"{directory}/secret", b"correct horse", mode=0o600)
            command_lines = [command_line(pid) for pid in descendants(os.getpid())]
            assert any("ssh" in line[0] for line in command_lines)
            assert not any("correct horse" in argument for line in command_lines for argument in line)
    node.close()


def test_connection_has_no_control_socket(host: BorgServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    node = SshNode("server-1", "127.0.0.1", host_ssh_settings(host))
    with node.forward("127.0.0.1", host.port, private=True):
        assert shell(node, "echo here") == "here\n"
        assert not list(tmp_path.iterdir())
    node.close()


def test_local_addresses_are_reached_without_ssh(host: BorgServer) -> None:
    assert is_local_address("localhost")
    assert is_local_address("127.0.0.1")
    assert is_local_address("::1") or not socket.has_ipv6
    assert not is_local_address("192.0.2.10")
    assert not is_local_address("no-such-host.invalid")
    assert isinstance(connect_node("a", "localhost", SshConfig()), LocalNode)
    assert isinstance(connect_node("a", "192.0.2.10", SshConfig()), SshNode)

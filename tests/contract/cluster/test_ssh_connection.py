"""Host keys, logins, lost peers and session limits, against a real sshd on loopback."""

from __future__ import annotations

import logging
import os
import re
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from drkit.availability.drill.probes.prober import EchoServer
from drkit.cluster.nodes import ssh_connection
from drkit.cluster.nodes.inventory import is_port_open
from drkit.cluster.nodes.owner_keys import offering_owner_keys
from drkit.cluster.nodes.ssh import SshNode
from drkit.common import process
from drkit.common.errors import NodeUnreachable
from drkit.common.redaction import register_secret
from drkit_lab.storage_box_server import BorgServer, generate_ssh_key
from tests.contract.node_suite import cut_connection, drain, shell, shell_host, sleeping
from tests.support.processes import descendants
from tests.support.ssh_logins import failure, new_node
from tests.support.waiting import until

pytestmark = pytest.mark.hours


@pytest.fixture
def host() -> Iterator[BorgServer]:
    with shell_host() as running:
        yield running


@pytest.fixture
def node(host: BorgServer) -> Iterator[SshNode]:
    with closing(new_node(host)) as connection:
        yield connection


def assert_login(host: BorgServer, **changed: object) -> None:
    with closing(new_node(host, **changed)) as node:
        assert shell(node, "echo in") == "in\n"


def generate_key(path: Path, kind: str = "ed25519", passphrase: str = "") -> str:
    subprocess.run(["ssh-keygen", "-q", "-t", kind, "-N", passphrase, "-f", path], check=True)
    return path.with_suffix(".pub").read_text()


def configure(host: BorgServer, line: str) -> None:
    config = host.directory / "sshd_config"
    config.write_text(f"{line}\n{config.read_text()}")
    host.restart()


def logins(host: BorgServer) -> int:
    return (host.directory / "sshd.log").read_text().count("Accepted publickey")


@contextmanager
def frozen_sessions(host: BorgServer, final_signal: signal.Signals) -> Iterator[None]:
    """Silence the existing connections without closing them, as a power loss does."""
    assert host._sshd is not None
    sessions = set(descendants(host._sshd.pid)) - {host._sshd.pid}

    def send(number: signal.Signals) -> None:
        for pid in sessions:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(final_signal)


@pytest.mark.parametrize(
    "lines",
    ["{name} {other}{name} {key}", "{name} {key}{name} {other}", "[127.0.0.*]:* {key}", "127.0.0.1 {key}"],
    ids=["second of two", "first of two", "pattern", "without port"],
)
def test_known_hosts_is_read_like_openssh_does(host: BorgServer, tmp_path: Path, lines: str) -> None:
    key = (host.directory / "host_key.pub").read_text()
    other = generate_key(tmp_path / "other")
    host.known_hosts.write_text(lines.format(name=f"[127.0.0.1]:{host.port}", key=key, other=other))
    subprocess.run(["ssh-keygen", "-H", "-f", host.known_hosts], check=True, capture_output=True)
    assert_login(host)


def test_revoked_host_key_is_refused_before_the_login(host: BorgServer, node: SshNode) -> None:
    key = (host.directory / "host_key.pub").read_text()
    host.known_hosts.write_text(f"{host.known_hosts.read_text()}@revoked * {key}")
    assert "host key" in failure(node).message
    assert logins(host) == 0


@pytest.mark.parametrize("kind", ["ecdsa", "rsa"])
def test_other_key_types_work_for_host_and_user(host: BorgServer, tmp_path: Path, kind: str) -> None:
    public = generate_key(tmp_path / "key", kind)
    configure(host, f"HostKey {tmp_path / 'key'}")
    host.known_hosts.write_text(f"[127.0.0.1]:{host.port} {public}")
    (host.directory / "authorized_keys").write_text(public)
    assert_login(host, key=tmp_path / "key")


def test_jump_host_key_is_checked(host: BorgServer) -> None:
    jump = f"localhost:{host.port}"
    assert f"jump host {jump}: its host key is unknown" in failure(new_node(host, jump=jump)).message


def test_many_packets_pass_a_jump_host_intact(host: BorgServer) -> None:
    data = os.urandom(5_000_000)  # more than SSH's window
    with closing(new_node(host, jump=f"127.0.0.1:{host.port}")) as node:
        assert node.run(["cat"], stdin=data, deadline=120).stdout == data


def test_node_is_reached_once_it_is_up_and_its_key_is_pinned(host: BorgServer, node: SshNode) -> None:
    host.stop()
    assert "is unreachable" in failure(node).message
    host.replace_host_key()
    assert "has changed" in failure(node).message
    host.known_hosts.write_text(f"[127.0.0.1]:{host.port} {(host.directory / 'host_key.pub').read_text()}")
    assert shell(node, "echo up") == "up\n"


def test_agent_signs_unless_another_key_is_configured(
    host: BorgServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = host.directory / "agent"
    monkeypatch.setenv("SSH_AUTH_SOCK", str(address))
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("wrong", "locked"):
        generate_key(tmp_path / name, passphrase="secret" if name == "locked" else "")

    agent = process.spawn(["ssh-agent", "-D", "-a", str(address)])
    try:
        until(lambda: process.run(["ssh-add", str(tmp_path / "wrong"), str(host.key)], deadline=60).status == 0)
        subprocess.run(["ssh-keygen", "-q", "-p", "-N", "secret", "-f", host.key], check=True)
        for key in (None, host.key, host.key.with_suffix(".pub")):
            assert_login(host, key=key)

        assert "rejected the SSH key" in failure(new_node(host, key=tmp_path / "wrong")).message
        assert "encrypted" in failure(new_node(host, key=tmp_path / "locked")).message
        assert "No such file" in failure(new_node(host, key=tmp_path / "missing")).message
    finally:
        process.stop(agent)


def test_default_key_file_is_used(host: BorgServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/id_ed25519").symlink_to(host.key)
    (tmp_path / ".ssh/known_hosts").symlink_to(host.known_hosts)
    assert_login(host, key=None, known_hosts=None)


def test_more_commands_than_max_sessions_run_at_once(host: BorgServer, node: SshNode) -> None:
    configure(host, "MaxSessions 2")
    with ExitStack() as stack:
        outputs = [stack.enter_context(node.open(["sh", "-c", "echo on; exec sleep 600"])) for _ in range(5)]
        assert [os.read(output.fileno(), 10) for output in outputs] == [b"on\n"] * 5
    assert logins(host) == 3


@pytest.mark.parametrize("jump", [False, True])
def test_power_loss_ends_commands_and_tunnels(host: BorgServer, monkeypatch: pytest.MonkeyPatch, jump: bool) -> None:
    monkeypatch.setattr(ssh_connection, "ALIVE_SECONDS", 1.0)
    with closing(new_node(host, jump=f"127.0.0.1:{host.port}" if jump else None)) as node:
        with node.forward("127.0.0.1", host.port) as tunnel, node.open(["sh", "-c", "echo on; sleep 600"]) as output:
            assert os.read(output.fileno(), 10) == b"on\n"
            with frozen_sessions(host, final_signal=signal.SIGKILL):
                assert drain(output) == b""
                with pytest.raises(NodeUnreachable, match="connection broke"):
                    output.finish()
                until(lambda: not is_port_open(*tunnel))
        assert shell(node, "echo back") == "back\n"


def test_quiet_command_outlasts_the_keepalives(node: SshNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssh_connection, "ALIVE_SECONDS", 1.0)
    assert shell(node, "sleep 5; echo done") == "done\n"


def test_command_after_an_unnoticed_reboot_reconnects(host: BorgServer, node: SshNode) -> None:
    shell(node, "true")
    with ExitStack() as stack:
        with frozen_sessions(host, final_signal=signal.SIGKILL):
            output = stack.enter_context(node.open(["echo", "back"]))
        assert drain(output) == b"back\n"
        output.finish()


def test_timed_out_command_does_not_start_later(
    host: BorgServer, node: SshNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.cluster.nodes.base._TERMINATE_SECONDS", 0.1)
    configure(host, "LogLevel VERBOSE")
    shell(node, "true")
    with (
        frozen_sessions(host, final_signal=signal.SIGCONT),
        pytest.raises(process.DeadlineExceeded, match=r"within 0\.3 s"),
    ):
        node.run(["touch", str(tmp_path / "late")], deadline=0.3)
    for _ in range(2):
        shell(node, "true")
    assert (host.directory / "sshd.log").read_text().count("Starting session") == 3


def test_output_that_is_cut_after_the_exit_status_is_an_error(node: SshNode) -> None:
    with node.open(["sh", "-c", "yes &"]) as output:
        channels = vars(node._connect()._transport)["_channels"]
        until(lambda: any(channel.exit_status_ready() for channel in channels.values()))
        cut_connection(node)
        drain(output)
        with pytest.raises(NodeUnreachable):
            output.finish()


def test_shutdown_stops_commands_in_other_threads(node: SshNode) -> None:
    mark = f"271{os.getpid()}"
    with ThreadPoolExecutor() as pool:
        running = pool.submit(node.run, ["sleep", mark], deadline=120)
        until(lambda: sleeping(node, mark))

        try:
            # Spare the child processes, which include sshd and the servers of other tests.
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(process, "_children", set())
                process.stop_all()
            assert isinstance(running.exception(), NodeUnreachable)
            with pytest.raises(KeyboardInterrupt):
                node.run(["true"], deadline=30)
        finally:
            process.allow_spawning()

    until(lambda: not sleeping(node, mark))


def test_data_that_loses_the_race_with_close_does_not_break_the_connection(host: BorgServer, node: SshNode) -> None:
    channel = node._connect().open_session()
    channel.exec_command("true")
    until(lambda: channel.closed)
    shell(node, "true")
    channel.closed = channel.eof_sent = False  # what a sender saw just before the channel closed
    channel.send(b"late")
    for _ in range(2):
        shell(node, "true")
    assert logins(host) == 1


def test_tunnel_connection_that_opens_too_late_is_closed(host: BorgServer, node: SshNode) -> None:
    connection = node._connect()
    connection._timeout = 0.1
    with socket.create_server(("127.0.0.1", 0)) as target:
        with frozen_sessions(host, final_signal=signal.SIGCONT), suppress(ConnectionError):
            connection.open_tcp(target.getsockname())
        with target.accept()[0] as accepted:
            accepted.settimeout(60)
            assert accepted.recv(1) == b""


def test_threads_share_a_connection_while_sshd_rekeys(host: BorgServer, node: SshNode) -> None:
    configure(host, "RekeyLimit 1M")

    def work(tunnel: tuple[str, int]) -> None:
        content = os.urandom(300_000)
        assert node.run(["cat"], stdin=content, deadline=120).stdout == content
        for _ in range(5):
            with socket.create_connection(tunnel) as client:
                client.sendall(content[:9000])
                assert client.recv(9000, socket.MSG_WAITALL) == content[:9000]

    with EchoServer() as target, node.forward(*target.address) as tunnel, ThreadPoolExecutor(4) as pool:
        list(pool.map(work, [tunnel] * 24))
    assert logins(host) == 1


def test_commands_are_logged_without_input_output_or_secrets(node: SshNode, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "drkit"):
        node.run(["sh", "-c", "cat", register_secret("a secret's text")], stdin=b"payload", deadline=30)
    assert re.search(r"w1: sh -c cat .*: status 0 in \d+\.\d+ s", caplog.text)
    assert "payload" not in caplog.text
    assert "a secret" not in caplog.text


def test_ignored_certificate_authority_is_named(host: BorgServer, node: SshNode, tmp_path: Path) -> None:
    pinned = host.known_hosts.read_text()
    authority = f"@cert-authority * {generate_key(tmp_path / 'ca')}"
    subprocess.run(["ssh-keygen", "-qhs", tmp_path / "ca", "-I", "w1", host.directory / "host_key.pub"], check=True)
    configure(host, f"HostCertificate {host.directory / 'host_key-cert.pub'}")
    host.known_hosts.write_text(authority)
    assert "does not support host certificates" in failure(node).message
    host.known_hosts.write_text(authority + pinned)
    assert_login(host)


def test_owners_key_is_reached_although_sshd_allows_two_tries(host: BorgServer, tmp_path: Path) -> None:
    configure(host, "MaxAuthTries 2")
    own, unrelated = (tmp_path / name for name in ("own", "unrelated"))
    generate_ssh_key(own)
    generate_ssh_key(unrelated)

    with offering_owner_keys(unrelated, host.key), closing(new_node(host, key=own)) as node:
        assert node.run(["true"], deadline=60).status == 0

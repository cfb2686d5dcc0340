"""Probe tunnels through a node, tested with a real sshd on loopback."""

from __future__ import annotations

import os
import pwd
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.availability.drill.probes.prober import EchoServer, TunnelPool, start_prober
from drkit.availability.drill.probes.prober_config import ConfiguredProbe, ProbeAddress, TcpRequest
from drkit.availability.drill.record import OK, FailureKind, Recorder
from drkit.availability.drill.resolved_scenario import TCP, Probe
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import NodeUnreachable
from drkit.config.sections import SshConfig
from drkit_lab.storage_box_server import BorgServer
from tests.contract.node_suite import cut_connection
from tests.support.drill.probe_runner import OPEN_LOOP_MARKS
from tests.support.drill.prober import read_results, until

pytestmark = OPEN_LOOP_MARKS

USER = pwd.getpwuid(os.geteuid()).pw_name


@pytest.fixture
def node(borg_server: BorgServer) -> Iterator[SshNode]:
    """Yield a node with shell access."""
    (borg_server.directory / "authorized_keys").write_text(borg_server.key.with_suffix(".pub").read_text())
    settings = SshConfig(user=USER, key=borg_server.key, known_hosts=borg_server.known_hosts, port=borg_server.port)
    ssh_node = SshNode("w1", "127.0.0.1", settings)
    yield ssh_node
    ssh_node.close()


def tunneled_probe(name: str, tunnel: str) -> ConfiguredProbe:
    return ConfiguredProbe(
        Probe(name=name, kind=TCP, where="a port", every=0.1, timeout=5.0, window=None, session=True),
        TcpRequest(ProbeAddress("", 0, tunnel), "ping\n", "ping\n"),
    )


def test_broken_tunnel_is_reported_and_reopened(node: SshNode, tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "record", time.monotonic())
    with EchoServer() as target, TunnelPool() as tunnels:
        tunnels.open("db", [node], *target.address)
        before = tunnels.addresses["db"]
        with start_prober(recorder.path, recorder.start, [tunneled_probe("t", "db")], tunnels):
            until(lambda: len(read_results(recorder.path, "t")) > 10)
            assert {result.outcome for result in read_results(recorder.path, "t")} == {OK}

            cut_connection(node)
            until(
                lambda: [result for result in read_results(recorder.path, "t") if result.failure is FailureKind.TUNNEL]
            )

            broken_at = recorder.at()
            until(
                lambda: (
                    {
                        (result.session, result.outcome)
                        for result in read_results(recorder.path, "t")
                        if result.due > broken_at
                    }
                    >= {(True, OK), (False, OK)}
                )
            )
        assert tunnels.addresses["db"] != before

    errors = {result.message for result in read_results(recorder.path, "t")}
    assert errors <= {"", "tunnel", "reset", "closed", "session ended"}


def test_refusing_target_is_not_reported_as_broken_tunnel(node: SshNode, tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "record", time.monotonic())
    with TunnelPool() as tunnels:
        tunnels.open("db", [node], "127.0.0.1", 1)
        with start_prober(recorder.path, recorder.start, [tunneled_probe("t", "db")], tunnels):
            until(lambda: len(read_results(recorder.path, "t")) > 5)
    assert {result.message for result in read_results(recorder.path, "t")} <= {"closed", "reset"}


def test_tunnel_uses_first_reachable_node(node: SshNode, borg_server: BorgServer) -> None:
    silent = SshNode(
        "w2", "127.0.0.1", SshConfig(user=USER, key=borg_server.key, known_hosts=borg_server.known_hosts, port=1)
    )
    with EchoServer() as target, TunnelPool() as tunnels:
        tunnels.open("db", [silent, node], *target.address)
        assert tunnels.addresses["db"] is not None
        with pytest.raises(NodeUnreachable, match=r"(?s)cannot open a tunnel to .*w2"):
            tunnels.open("other", [silent], *target.address)

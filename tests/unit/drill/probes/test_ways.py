"""Probe tunnels through a node, tested with a real sshd on loopback."""

from __future__ import annotations

import os
import pwd
import signal
import time
from typing import TYPE_CHECKING

import pytest

from drkit.cluster.ssh import SshNode
from drkit.config.model import Ssh
from drkit.drill.probes.echo import Echo
from drkit.drill.probes.prober import start
from drkit.drill.probes.wanted import Asking, Place, Tcp
from drkit.drill.probes.ways import Ways
from drkit.drill.record import OK, TUNNEL, Recorder
from drkit.drill.values import TCP, Probe
from drkit.errors import NodeUnreachable
from tests.unit.drill.probes.test_prober import answers, until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.lab.box import LabBox

USER = pwd.getpwuid(os.geteuid()).pw_name


@pytest.fixture
def node(box: LabBox) -> Iterator[SshNode]:
    """Yield a node with shell access."""
    (box.directory / "authorized_keys").write_text(box.key.with_suffix(".pub").read_text())
    settings = Ssh(user=USER, key=box.key, known_hosts=box.known_hosts, port=box.port)
    ssh_node = SshNode("w1", "127.0.0.1", settings)
    yield ssh_node
    ssh_node.close()


def asking(name: str, way: str) -> Asking:
    return Asking(Probe(name, TCP, "a port", 0.1, 5.0, None, session=True), Tcp(Place("", 0, way), "ping\n", "ping\n"))


def test_a_way_that_breaks_is_made_anew(node: SshNode, tmp_path: Path) -> None:
    with Recorder(tmp_path / "record", time.monotonic()) as recorder, Echo() as target, Ways() as tunnels:
        tunnels.open("db", [node], *target.address)
        before = tunnels.now["db"]
        with start(recorder.path, recorder.start, [asking("t", "db")], tunnels):
            until(lambda: len(answers(recorder.path, "t")) > 10)
            assert {result.outcome for result in answers(recorder.path, "t")} == {OK}
            assert node._master is not None
            os.kill(node._master.pid, signal.SIGKILL)
            until(lambda: [result for result in answers(recorder.path, "t") if result.said == TUNNEL])
            broken_at = recorder.at()
            until(
                lambda: (
                    {(result.session, result.outcome) for result in answers(recorder.path, "t") if result.due > broken_at}
                    >= {(True, OK), (False, OK)}
                )
            )
        assert tunnels.now["db"] != before
    errors = {result.said for result in answers(recorder.path, "t")}
    assert errors <= {"", TUNNEL, "reset", "closed", "session ended"}


def test_a_target_behind_a_way_that_refuses_is_no_broken_way(node: SshNode, tmp_path: Path) -> None:
    with Recorder(tmp_path / "record", time.monotonic()) as recorder, Ways() as tunnels:
        tunnels.open("db", [node], "127.0.0.1", 1)
        with start(recorder.path, recorder.start, [asking("t", "db")], tunnels):
            until(lambda: len(answers(recorder.path, "t")) > 5)
    assert {result.said for result in answers(recorder.path, "t")} <= {"closed", "reset"}


def test_a_way_goes_through_the_first_node_that_leads_there(node: SshNode, box: LabBox) -> None:
    silent = SshNode("w2", "127.0.0.1", Ssh(user=USER, key=box.key, known_hosts=box.known_hosts, port=1))
    with Echo() as target, Ways() as tunnels:
        tunnels.open("db", [silent, node], *target.address)
        assert tunnels.now["db"] is not None
        with pytest.raises(NodeUnreachable, match=r"(?s)cannot open a tunnel to .*w2"):
            tunnels.open("other", [silent], *target.address)

"""The files of nodes are read in parallel, and a node that is gone does not make a point incomplete."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from drkit.backup.open_sources import PARALLEL_READS
from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.streams import MemoryStream
from drkit.config.sections import SshConfig
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.k3s.kind import ServerFiles
from tests.support.k3s.hetzner_k3s import POOL, autoscaler_objects
from tests.support.kube.api_server import DEPLOYMENTS, resource
from tests.support.kube.cluster_site import cluster_site
from tests.support.vault.engines import run_backup
from tests.support.vault.several_vaults import LARGE, Source, Vaults

NODES = resource("nodes", "Node", namespaced=False)


def test_nodes_are_read_in_parallel(vaults: Vaults) -> None:
    together = threading.Barrier(PARALLEL_READS, timeout=30)

    class WaitingNode(Source):
        @contextmanager
        def open(self) -> Iterator[MemoryStream]:
            together.wait()
            with super().open() as stream:
                yield stream

    names = [f"server-files/node-{number}" for number in range(3 * PARALLEL_READS)]
    nodes = [WaitingNode(name, ("cluster",), kind="server-files") for name in names]
    assert run_backup(vaults.config, vaults, [Source("topology/a"), *nodes]).complete
    assert {node.reads for node in nodes} == {1}


def test_large_and_failing_nodes_keep_their_own_outcome(vaults: Vaults) -> None:
    nodes = [Source(f"server-files/node-{number:02}", kind="server-files") for number in range(40)]
    nodes[3].size = LARGE
    nodes[20].failures = 2
    entries = run_backup(vaults.config, vaults, nodes).descriptor.sources
    assert {entry.name for entry in entries if not entry.ok} == {nodes[20].name}
    assert [entry.size for entry in entries if entry.name == nodes[3].name] == [LARGE, LARGE]
    assert {(node.max_open, node.open_now) for node in nodes} == {(1, 0)}


@pytest.mark.parametrize(
    ("name", "is_listed", "is_server", "is_complete"),
    [
        ("worker1", False, False, True),
        (f"{POOL}-1f3a5c7e9b2d4f60", True, False, True),
        ("worker1", True, False, False),
        ("other-pool-1f3a5c7e9b2d4f60", True, False, False),
        ("master1", False, True, False),
    ],
)
def test_only_agents_that_left_or_are_autoscaled_may_be_unreachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, name: str, is_listed: bool, is_server: bool, is_complete: bool
) -> None:
    with cluster_site(tmp_path, monkeypatch) as site, socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        site.api.resources.append(NODES)
        site.api.add(DEPLOYMENTS, autoscaler_objects("")[1])
        site.api.add(NODES, *[{"metadata": {"name": name}}] * is_listed)
        with closing(SshNode(name, "127.0.0.1", SshConfig(port=unused.getsockname()[1]))) as node:
            call = DiscoveryCall(site.config, connect(site.api.access), (node,), (node,) * is_server)
            sources = [Source("topology/a", ("cluster",)), *ServerFiles().discover(call)]
            outcome = run_backup(site.config, {"cluster": site.vault}, sources)
    assert outcome.complete is is_complete
    assert len(outcome.descriptor.sources) == (1 if is_complete else 2)

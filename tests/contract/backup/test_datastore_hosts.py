"""An external datastore with several hosts, of which k3s uses the first that accepts it."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes.inventory import LocalNode
from drkit.sources.k3s.datastore.external import tunnel_to_postgresql
from drkit_lab.postgres import LabPostgres


@pytest.fixture
def dead_port() -> Iterator[int]:
    """Yield a port that accepts connections and closes them, like a tunnel to a dead host."""
    with socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server.server_address[1]
        server.shutdown()


@pytest.mark.parametrize("order", ["{down},{up}", "{up},{down}"])
def test_first_reachable_host_is_used(
    order: str, dead_port: int, postgres: LabPostgres, database: Callable[..., str]
) -> None:
    name = database()
    up = f"127.0.0.1:{postgres.port}"
    endpoint = postgres.address(name).replace(up, order.format(down=f"127.0.0.1:{dead_port}", up=up))
    with ExitStack() as stack:
        reached = tunnel_to_postgresql(stack, LocalNode("s1"), K3sSettings(endpoint=endpoint))
        with reached.connect() as connection:
            assert connection.execute("select current_database()").fetchone() == (name,)

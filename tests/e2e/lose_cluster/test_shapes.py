"""Clusters with the shapes of other people's come back, without an edit of ``drkit.yaml`` and without a manual step."""

from __future__ import annotations

import re
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest

from drkit.common.errors import NOT_SAFE
from drkit_lab.cloudflare_api import serve_cloudflare
from drkit_lab.postgres import LabPostgres
from tests.support.draws import draw
from tests.support.hollow.balancers import relay
from tests.support.hollow.hetzner_project import hollow_hetzner
from tests.support.hollow.owner import init_with_kubeconfig, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork, run_script
from tests.support.hollow.shapes import APPLICATIONS, SHAPES, SITES, ShapedCluster, install_image
from tests.support.hollow.sidecar_injector import SIDECAR
from tests.support.lab.k3s_charts import install_traefik
from tests.support.site import Site
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]


@dataclass(frozen=True)
class OutsideDatabase:
    """A database of this machine's PostgreSQL. Its Unix socket can be reached from every network."""

    loopback_url: str
    socket_path: str

    @contextmanager
    def serve(self, address: str) -> Iterator[str]:
        """Offer the database at an address of the hollow network, and yield its URL."""
        run_script(f"ip address add {address} dev lo")

        with socketserver.ThreadingTCPServer((address, 5432), self._forward) as server:  # type: ignore[arg-type]  # it only calls the handler
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield re.sub(r"@[^/]+", f"@{address}", self.loopback_url)
            finally:
                server.shutdown()

    def _forward(self, client: socket.socket, _peer: object, _server: object) -> None:
        with socket.socket(socket.AF_UNIX) as target, suppress(OSError):
            target.connect(self.socket_path)
            relay(client, target)


@pytest.mark.parametrize("name", draw(SHAPES, 1))
def test_cluster_comes_back(
    traefik: Path, outside_database: OutsideDatabase, owner: Site, network: HollowNetwork, name: str
) -> None:
    shape = SHAPES[name]

    with (
        hollow_hetzner(owner, network, partial(install_image, shape, traefik)) as project,
        serve_cloudflare() as cloudflare,
        outside_database.serve(network.reserve_address()) as database_url,
    ):
        cluster = ShapedCluster(shape, project, cloudflare)
        cluster.build(database_url)

        protect(owner, cluster, database_url)

        with psycopg.connect(database_url) as connection:
            connection.execute("insert into orders values ('after the backup')")
        project.delete_servers()

        report = owner.run("restore", "--to=new-cluster", f"--mode={shape.restore_mode}", "--json").json()
        assert report["unverified"] == ["database/orders"], "it has survived, so it is not restored"
        until(lambda: cluster.visit_sites() == SITES, 60, 1)

        (new,) = project.servers()
        pods = new.objects("pods --all-namespaces --selector=app=web").values()
        containers = {pod["metadata"]["namespace"]: pod["spec"]["containers"][-1]["name"] for pod in pods}
        assert containers == dict.fromkeys(APPLICATIONS, SIDECAR)

        with psycopg.connect(database_url) as connection:
            assert connection.execute("select count(*) from orders").fetchone() == (2,)

        assert "k3s: SAFE" in owner.run("status").out


def protect(owner: Site, cluster: ShapedCluster, database_url: str) -> None:
    init_with_kubeconfig(owner, cluster.kubeconfig())
    take_key(owner, owner.path)
    status = owner.run("status", expect=NOT_SAFE).out
    assert f"not backed up: PostgreSQL {urlsplit(database_url).hostname}" in status, status

    # On a terminal, the first run would have offered this.
    owner.environment["DATABASE_URL"] = database_url
    owner.run("init", "--no-input", "--database=orders")
    assert "k3s: BACKED UP, REBUILD NOT REHEARSED" in owner.run("status").out


@pytest.fixture(scope="module")
def traefik() -> Path:
    """Download Traefik before the test leaves this machine's network."""
    return install_traefik()


@pytest.fixture
def outside_database(postgres: LabPostgres, database: Callable[..., str]) -> OutsideDatabase:
    name = database("create table orders (note text); insert into orders values ('before the backup')", "orders")
    with postgres.dsn(name).connect() as connection:
        ((directory,),) = connection.execute("show unix_socket_directories").fetchall()

    return OutsideDatabase(postgres.address(name), f"{directory}/.s.PGSQL.{postgres.port}")

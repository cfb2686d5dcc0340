"""A k3s server with an external PostgreSQL datastore."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import read_recipe
from drkit_lab.topology import DATABASE_PORT
from tests.support.k3s.cluster import SECRET
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]

PASSWORD = "of-the-database"
DATABASE = "/var/lib/rancher/k3s/server/db"


@pytest.fixture(scope="module")
def database(machines: Machines, docker_engine: DockerClient) -> str:
    """Start an empty PostgreSQL server and return its datastore endpoint."""
    address = machines.add_database(ensure_image(docker_engine, read_recipe("database"), PlainReporter()), PASSWORD)
    return f"postgres://postgres:{PASSWORD}@{address}:{DATABASE_PORT}/k3s"


@pytest.fixture(scope="module")
def servers(machines: Machines, database: str) -> Iterator[list[Node]]:
    """Configure two servers for the database, and start only the first."""
    nodes = machines.add("srv1", "srv2")
    for node in nodes:
        node.configure(datastore_endpoint=database, token=SECRET)
    first = nodes[0]
    first.start()
    until(lambda: first.ready_nodes() == {"srv1"}, what="a ready node")
    first.ok("k3s", "kubectl", "create", "configmap", "kept")
    yield nodes
    machines.remove(*nodes)


def psql(server: Node, database: str, statement: str) -> str:
    return server.ok("psql", "-XqtA", database, "-c", statement)


def test_the_state_is_in_the_database(servers: list[Node], database: str) -> None:
    """Objects and the cluster's identity are rows of the table ``kine``; the server has neither etcd nor SQLite."""
    server = servers[0]
    assert psql(server, database, "select count(*) from kine where name = '/registry/configmaps/default/kept'") == "1"
    assert psql(server, database, "select count(distinct name) from kine where name like '/bootstrap/%'") == "1"
    assert not server.run("test", "-e", f"{DATABASE}/state.db").succeeded
    assert not server.run("test", "-e", f"{DATABASE}/etcd").succeeded
    assert "node-role.kubernetes.io/etcd" not in server.get("node", "srv1")["metadata"]["labels"]


def test_etcd_snapshot_is_refused(servers: list[Node]) -> None:
    refused = servers[0].run("k3s", "etcd-snapshot", "save")
    assert not refused.succeeded
    assert "etcd datastore disabled" in refused.output


def test_server_does_not_start_with_a_wrong_token(servers: list[Node], database: str) -> None:
    """The bootstrap data in the database is encrypted with the token."""
    second = servers[1]
    second.configure(datastore_endpoint=database, token="another-token")
    second.start()
    until(lambda: "bootstrap data already found and encrypted with different token" in second.log(), what="the refusal")
    second.stop()
    second.configure(datastore_endpoint=database, token=SECRET)


def test_objects_and_ca_survive_restart_and_replacement_of_the_server(servers: list[Node]) -> None:
    first, second = servers
    first.stop()
    first.start()
    until(lambda: first.kubectl("get", "configmap/kept").succeeded, what="the server to restart")
    authority = first.sh("sha256sum < /var/lib/rancher/k3s/server/tls/server-ca.crt")
    first.power_off()
    second.start()
    until(
        lambda: second.kubectl("get", "configmap/kept").succeeded, what="the second server with the first one's objects"
    )
    assert second.sh("sha256sum < /var/lib/rancher/k3s/server/tls/server-ca.crt") == authority
    until(lambda: "srv2" in second.ready_nodes(), what="the second server's node")

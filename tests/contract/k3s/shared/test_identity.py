"""The cluster's token and CA, and how a server reacts if they do not match its datastore."""

from __future__ import annotations

import pytest

from tests.support.k3s.cluster import SECRET
from tests.support.k3s.nodes import CONFIG, Node, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]


def test_token_contains_the_ca_hash_and_is_private(server: Node) -> None:
    digest = server.sh("sha256sum < /var/lib/rancher/k3s/server/tls/server-ca.crt").split()[0]
    assert server.sh("cat /var/lib/rancher/k3s/server/token") == f"K10{digest}::server:{SECRET}"
    assert server.sh("stat -c %a /var/lib/rancher/k3s/server/token /etc/rancher/k3s/k3s.yaml") == "600\n600"


def test_server_does_not_start_with_a_wrong_token(server: Node) -> None:
    settings = server.sh(f"cat {CONFIG}")
    server.stop()
    try:
        server.write(CONFIG, settings.replace(SECRET, "another-token"))
        server.start()
        until(
            lambda: "bootstrap data already found and encrypted with different token" in server.log(),
            what="the refusal",
        )
    finally:
        server.stop()
        server.write(CONFIG, settings)
        server.start()
        until(lambda: "srv1" in server.ready_nodes(), what="the server to restart")


def test_files_newer_than_the_datastore_stop_the_server(server: Node) -> None:
    """Once the differing CA file is removed, k3s restores it from the datastore."""
    path = "/var/lib/rancher/k3s/server/tls/request-header-ca.crt"
    server.stop()
    server.sh(
        f"cp -p {path} /var/tmp/kept && cp --no-preserve=all /var/lib/rancher/k3s/server/tls/client-ca.crt {path}"
    )
    server.start()
    until(lambda: f"{path} newer than datastore" in server.log(), what="the refusal")
    server.stop()
    server.sh(f"rm {path}")
    server.start()
    until(lambda: "srv1" in server.ready_nodes(), what="the server to restart")
    server.sh(f"cmp {path} /var/tmp/kept")

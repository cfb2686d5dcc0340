"""A rehearsal on a spare hollow server, in the live server's network. Its pods run real processes."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from drkit.config.loader import update_config
from drkit.target.isolation.machines import DIRECTORY
from drkit.target.isolation.sentry.settings import RECORD_FILE
from tests.support.draws import draw
from tests.support.hollow.host_programs import install
from tests.support.hollow.node_agent import SANDBOX_ANNOTATION, STARTED_PODS
from tests.support.hollow.owner import init, network, owner
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.site import Site
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours  # in CI, the lab's story has a whole rehearsal, and test_packets the rules

OUTSIDE = "10.9.0.1"
PORT = 7000
STATIC_POD = "/var/lib/rancher/k3s/agent/pod-manifests/vip.yaml"
CALL = f"""{sys.executable} -I -S -c '
import socket, time
client = socket.socket(type=socket.SOCK_DGRAM)
try:
    client.sendto(b"order", ("{OUTSIDE}", {PORT}))
finally:
    time.sleep(600)'"""


@pytest.fixture
def listener(network: HollowNetwork) -> Iterator[socket.socket]:
    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as opened:
        opened.bind((OUTSIDE, PORT))
        yield opened


def senders(listener: socket.socket) -> set[str]:
    addresses = set()
    with suppress(BlockingIOError):
        while True:
            _, (address, _) = listener.recvfrom(100)
            addresses.add(address)

    return addresses


def caller(name: str, **pod: Any) -> dict[str, Any]:
    template = {
        "metadata": {"labels": {"app": name}, "annotations": {SANDBOX_ANNOTATION: CALL}},
        "spec": {"containers": [{"name": "a", "image": "x7:1"}], **pod},
    }
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def protect(owner: Site, network: HollowNetwork, settings: dict[str, Any]) -> tuple[HollowServer, HollowServer]:
    """Return the live server and its spare. The gate takes the pod ``agent`` for a network plugin."""
    live = network.boot("live")
    spare = network.boot("spare")
    live.start_k3s({"cluster-init": True, "token": "a-token-for-tests", **settings})

    install(live, {STATIC_POD: "kind: Pod\n"})
    live.apply(caller("web"), caller("agent", hostNetwork=True, tolerations=[{"operator": "Exists"}]))
    live.run("k3s kubectl create cronjob mail --image=x7:1 --schedule='0 3 29 2 *'")
    live.run("k3s kubectl rollout status --timeout=180s deployment")

    init(owner, live, f"--spare={spare.address}", "--no-traffic")
    return live, spare


@pytest.mark.parametrize(("mode", "backend"), draw([("etcd", "vxlan"), ("manifests", "none")], 1))
def test_workloads_start_after_the_proof_and_reach_nothing(
    owner: Site, network: HollowNetwork, listener: socket.socket, mode: str, backend: str
) -> None:
    live, spare = protect(owner, network, {"flannel-backend": backend})

    result = owner.run("rehearse", "--keep", "--to=new-cluster", f"--mode={mode}")
    assert "differs from the backup" not in result.out + result.err

    until(lambda: spare.run(f"grep -c {OUTSIDE} {DIRECTORY}/{RECORD_FILE} || true") == "2\n")
    assert senders(listener) == {live.address}
    assert spare.objects("cronjobs")["mail"]["spec"]["suspend"] is True
    assert spare.run(f"cat {STATIC_POD}") == "kind: Pod\n"

    # In mode etcd, the clone has the UID and the certificates of the live cluster.
    clone = {"name": "clone", "address": spare.address}
    file = owner.path / ".config/drkit/drkit.yaml"
    update_config(file, {("cluster", "kubeconfig"): "ssh", ("cluster", "servers"): [clone]})
    assert "is not the cluster" in owner.run("backup", expect=16).err

    started = spare.run(f"ls -tr {STARTED_PODS} | grep -o 'isolation-test\\|default_[a-z]*'").split()
    assert started[0] == "isolation-test"
    assert "isolation-test" not in started[started.index("default_web") :]


@pytest.mark.release
def test_nothing_starts_if_the_rules_are_lost(owner: Site, network: HollowNetwork, listener: socket.socket) -> None:
    live, spare = protect(owner, network, {})
    flush = f"[Service]\nExecStartPost=sh {DIRECTORY}/sentry unload\n"
    install(spare, {"/etc/systemd/system/k3s.service.d/flush.conf": flush})

    result = owner.run("rehearse", "--keep", "--to=new-cluster", expect=None)

    assert result.status != 0
    assert f"has reached {live.address}:22/tcp" in " ".join((result.out + result.err).split())
    assert all("isolation-test" in name for name in spare.run(f"ls {STARTED_PODS}").split())
    assert not spare.run(f"ls {STATIC_POD} || true")
    assert senders(listener) == {live.address}

"""A cluster behind Cloudflare comes back: records that point at its node, the real Traefik, and a tunnel.

The servers are hollow, so the pods' programs run as processes of their node. Cloudflare's API, its proxy and the
tunnel's connector are stand-ins.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.health_urls import request_site
from drkit.cluster.kube.api import Object
from drkit_lab.cloudflare_api import CloudflareStandIn, serve_cloudflare
from drkit_lab.k3s.standin import paths
from tests.support.hollow.node_agent import PROCESS_ANNOTATION
from tests.support.hollow.owner import init, network, owner, resolve_names, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.kube.gate_objects import workload
from tests.support.lab.k3s_charts import install_traefik
from tests.support.runbooks import guide
from tests.support.site import Site
from tests.support.traffic.cloudflare_edge import CloudflareEdge, serve_edge
from tests.support.traffic.route_objects import (
    TRAEFIK_API,
    TRAEFIK_KINDS,
    TUNNEL,
    TUNNEL_TOKEN,
    definition,
    make_object,
    traefik_route,
)
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = pytest.mark.release

PROXY = "10.9.0.1"
SHOP = "shop.example.com"
ADMIN = "admin.example.com"
WIKI = "wiki.example.com"
AS_BEFORE = {SHOP: 200, ADMIN: 401, WIKI: 200}

RUN_TRAEFIK = (
    f"KUBECONFIG={paths.KUBECONFIG} /mnt/traefik --global.checknewversion=false --entrypoints.web.address=:80"
    " --providers.kubernetescrd --ping.manualrouting"
)


@dataclass
class World:
    owner: Site
    old: HollowServer
    spare: HollowServer
    cloudflare: CloudflareStandIn
    edge: CloudflareEdge

    def statuses(self) -> dict[str, int]:
        """Return what users get. They reach only the admin page without the proxy."""
        addresses = {SHOP: PROXY, WIKI: PROXY, ADMIN: self.cloudflare.values(ADMIN, "A")[0]}
        with suppress(OSError):
            return {name: request_site(f"http://{name}/", address).status for name, address in addresses.items()}
        return {}

    def journal(self) -> str:
        return "".join(file.read_text() for file in self.owner.path.glob("state/drkit/restores/*/*.jsonl"))


def test_sites_behind_cloudflare_come_back_although_the_cutover_is_killed(world: World) -> None:
    owner = world.owner
    deploy_sites(world)
    set_up_drkit(world)
    settings = record_settings(world.cloudflare)

    world.old.lose()
    fenced_at_connection = []
    world.edge.on_connector = lambda _: fenced_at_connection.append('"step":"fence","status":"done"' in world.journal())

    kill_between_two_records(world)
    report = owner.run("restore", "--to=new-cluster", "--resume", "--json").json()

    assert report["verified"] is True
    assert {"dns", "public-names"} <= {step["id"] for step in report["steps"]}
    assert {(old["name"], *old["values"]) for old in report["old_records"]} == {
        (SHOP, world.old.address),
        (ADMIN, world.old.address),
    }
    assert "restored_by" in (owner.path / ".config/drkit/drkit.yaml").read_text()

    assert world.statuses() == AS_BEFORE
    assert record_settings(world.cloudflare) == settings
    assert set(fenced_at_connection) == {True}
    assert world.cloudflare.token not in world.journal() + json.dumps(report)


def deploy_sites(world: World) -> None:
    old = world.old
    old.start_k3s({"cluster-init": True, "token": "a-token-for-tests"})

    old.apply(*(definition(TRAEFIK_API, kind) for kind in TRAEFIK_KINDS))
    old.run("k3s kubectl wait --for=condition=Established --all crd")

    page = [{"kind": "TraefikService", "name": "ping@internal"}]
    token = {"name": "TUNNEL_TOKEN", "valueFrom": {"secretKeyRef": {"name": "tunnel", "key": "token"}}}
    connector = running("connector", f"{sys.executable} -m {serve_edge.__module__} {PROXY} 80", env=[token])
    # With this, it looks like a network plugin, which starts before the fence.
    connector["spec"]["template"]["spec"] |= {"hostNetwork": True, "tolerations": [{"operator": "Exists"}]}

    old.apply(
        make_object("v1", "Secret", "users", stringData={"users": "admin:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g="}),
        make_object("v1", "Secret", "tunnel", stringData={"token": TUNNEL_TOKEN}),
        make_object(TRAEFIK_API, "Middleware", "login", spec={"basicAuth": {"secret": "users"}}),
        traefik_route(SHOP, services=page),
        traefik_route(WIKI, services=page),
        traefik_route(ADMIN, services=page, middlewares=[{"name": "login"}]),
        running("traefik", RUN_TRAEFIK, ports=[{"containerPort": 80, "hostPort": 80}]),
        connector,
    )

    world.cloudflare.add_record(SHOP, "A", old.address, proxied=True, comment="the shop")
    world.cloudflare.add_record(ADMIN, "A", old.address, ttl=60)
    world.cloudflare.add_record(WIKI, "CNAME", TUNNEL, proxied=True)
    until(lambda: world.statuses() == AS_BEFORE, 180, 0.5)


def set_up_drkit(world: World) -> None:
    owner = world.owner
    init(owner, world.old, f"--spare={world.spare.address}")
    take_key(owner, owner.path)
    del owner.environment["CLOUDFLARE_API_TOKEN"]

    assert "k3s: BACKED UP, REBUILD NOT REHEARSED" in owner.run("status").out
    assert f"the credentials see {ADMIN}, {SHOP}" in owner.run("setup", "check", "--verbose").out

    page = guide("public-names")
    notes = [line for line in owner.run_block(page.blocks[0]).out.splitlines() if "example.com" in line]
    assert len(notes) == len(AS_BEFORE)
    assert "\n".join(notes) in page.text


def kill_between_two_records(world: World) -> None:
    cloudflare = world.cloudflare
    restore = world.owner.start("restore", "--to=new-cluster")

    cloudflare.before_request = lambda _method: restore.kill() if cloudflare.changes else None
    _, errors = restore.communicate(timeout=600)
    cloudflare.before_request = lambda _method: None

    assert cloudflare.changes == [("PUT", ADMIN)], errors


def running(name: str, command: str, **container: Any) -> Object:
    deployment = workload(f"default/{name}", containers=[{"name": name, "image": "nameless:1", **container}])
    deployment["spec"]["template"]["metadata"]["annotations"] = {PROCESS_ANNOTATION: command}
    return deployment


def record_settings(cloudflare: CloudflareStandIn) -> list[tuple[object, ...]]:
    return [(record["name"], record["ttl"], record["proxied"], record["comment"]) for record in cloudflare.records()]


@pytest.fixture(scope="module")
def traefik() -> Path:
    """Download Traefik before the test leaves this machine's network."""
    return install_traefik()


@pytest.fixture
def world(owner: Site, network: HollowNetwork, traefik: Path) -> Iterator[World]:
    with serve_cloudflare() as cloudflare, serve_edge(cloudflare, PROXY) as edge:
        old = network.boot("k3s-1")
        spare = network.boot("spare")
        for server in (old, spare):
            shutil.copy(traefik, f"/proc/{server.pid}/root/mnt/traefik")
        cloudflare.add_zone("example.com")

        # For drkit, the admin page keeps its old address, as it does in a resolver's cache.
        resolve_names(owner, {SHOP: PROXY, WIKI: PROXY, ADMIN: old.address})
        owner.environment.update(cloudflare.env)

        yield World(owner, old, spare, cloudflare, edge)

"""Restores that once ended without a way on."""

from __future__ import annotations

import json

import pytest

from drkit.common.errors import PreflightFailed, RestoreFailed, SourceFailed
from drkit.config.loader import update_config
from tests.support.hollow.hetzner_project import HollowProject, hollow_hetzner
from tests.support.hollow.node_agent import STORAGE
from tests.support.hollow.owner import init, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, ORDERS, SHOP
from tests.support.site import Site

__all__ = ["network", "owner"]

pytestmark = pytest.mark.release

NODE = "k3s-1"
RESTORE = ("restore", "--to=new-cluster")


def test_nodes_keep_their_names_and_a_failed_step_is_no_dead_end(owner: Site, network: HollowNetwork) -> None:
    """A workload selects its node by name and fills its quota, the old server exists, and one step is done by hand."""
    with hollow_hetzner(owner, network) as project:
        old = deploy_pinned_shop(project)
        protect_with_failing_dns(owner, old)

        rehearsal = owner.run("rehearse", "--json").json()
        (omitted,) = (text for text in rehearsal["not_tested"] if text.startswith("these steps of a real restore"))
        assert {"fence", "dns"} <= set(omitted.replace(",", "").split())

        old_server = project.cloud.servers.get_by_name(NODE)
        old_server.power_off().wait_until_finished()

        failed = owner.run(*RESTORE, expect=RestoreFailed.exit_code).err
        assert "the zone is locked" in failed
        assert "--resume --done dns" in " ".join(failed.split())

        # A hollow server cannot boot twice, so only the provider reports that it runs again.
        reported = project.api.project.resources["servers"][old_server.id]
        reported["status"] = "running"
        refused = owner.run(*RESTORE, "--resume", "--done=dns", expect=PreflightFailed.exit_code).err
        assert "the old cluster is not dead" in refused

        reported["status"] = "off"
        report = owner.run(*RESTORE, "--resume", "--done=dns", "--json", expect=SourceFailed.exit_code).json()
        assert "done by hand" in str(report["partial"])

        old_server.reload()
        assert f"keep the old {old_server.name} powered off" in str(report["todo"])
        assert old_server.name != NODE

        (new,) = project.servers()
        assert (new.name, list(new.objects("nodes"))) == (NODE, [NODE])
        assert new.run(f"{AWAIT_SHOP} >/dev/null && cat {STORAGE}/*_shop_data/orders") == ORDERS


def deploy_pinned_shop(project: HollowProject) -> HollowServer:
    server = project.order_server(NODE)
    server.start_k3s({**FIRST_SERVER, "tls-san": [server.address]})
    server.run("k3s kubectl apply --filename=-", SHOP)

    server.run("k3s kubectl create quota --namespace=shop --hard=requests.storage=1Gi exactly-used")

    pinned = json.dumps({"spec": {"template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": NODE}}}}})
    server.run("k3s kubectl patch --namespace=shop deployment/web --patch-file=/dev/stdin", pinned)
    server.run(f"{AWAIT_SHOP} && cd {STORAGE}/*_shop_data && cat >orders", ORDERS)

    return server


def protect_with_failing_dns(owner: Site, server: HollowServer) -> None:
    script = owner.path / "set-record"
    script.write_text("#!/bin/sh\necho the zone is locked >&2\nexit 1\n")

    init(owner, server, f"--dns-command={script}")
    update_config(owner.path / ".config/drkit/drkit.yaml", {("targets", "new-cluster", "dns"): ["shop.example.org"]})
    owner.run("backup")
    take_key(owner, owner.path)

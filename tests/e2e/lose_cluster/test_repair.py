"""``drkit restore`` without a target, on hollow servers: only what is lost is replaced."""

import json
import re

import pytest

from drkit.config.loader import load_config
from tests.support.draws import draw
from tests.support.hollow.node_agent import STARTED_PODS, STORAGE
from tests.support.hollow.owner import network, owner
from tests.support.hollow.repairs import (
    ETCD_FILE,
    NEW_APPLICATION,
    READ_ORDERS,
    await_not_ready,
    images_of_shop,
    repair,
    start_shop,
)
from tests.support.hollow.servers import HollowNetwork
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, ORDERS, configure, deploy_shop, kill_at
from tests.support.runbooks import guide
from tests.support.site import Site
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours

AWAIT_BLOG = AWAIT_SHOP.replace("shop", "blog")


@pytest.mark.slow
def test_worker_and_control_plane_are_replaced_one_after_the_other(owner: Site, network: HollowNetwork) -> None:
    server, worker = start_shop(owner, network)
    new_server = network.boot("new-server")
    new_worker = network.boot("new-worker")
    configure(owner, spares=[new_server, new_worker])
    owner.run("backup")

    assert "nothing to repair" in owner.run_block(guide("repair").blocks[0]).out

    worker.lose()
    await_not_ready(server, worker)
    assert "drkit restore" in owner.run("status", expect=None).out

    proposal = owner.run("restore", expect=2).err
    assert "fence worker, and replace it with the spare machine new-worker" in proposal
    assert "the changes to volumes/shop/data of the last" in proposal

    repair(owner)

    server.run(AWAIT_SHOP)
    assert server.objects("nodes").keys() == {"server", "new-worker"}
    assert new_worker.run(READ_ORDERS) == ORDERS
    assert new_worker.run(f"cat {STARTED_PODS}/shop_web-* | sort --unique") == "orders\n"
    with pytest.raises(AssertionError, match="drkit has replaced this node"):
        server.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "worker"}})

    # All of this is newer than the backup with which the repair has ended.
    new_worker.run(f"echo later >>$(echo {STORAGE}/*_shop_data/orders)")
    server.run(f"k3s kubectl set image --namespace=shop deployment/web web=nginx:2; {AWAIT_SHOP}")
    server.run("k3s kubectl apply --filename=-", NEW_APPLICATION)
    server.run(AWAIT_BLOG)
    new_worker.run(f"cd {STORAGE}/*_blog_data; echo first >post")
    server.lose()

    assert "--old-is-dead" in owner.run("restore", "--confirm=k3s", expect=16).err
    repair(owner, "--old-is-dead")

    new_server.run(AWAIT_SHOP)
    assert new_server.objects("nodes").keys() == {"new-server", "new-worker"}
    assert new_worker.run(READ_ORDERS) == f"{ORDERS}later\n"
    assert images_of_shop(new_server) == {"nginx:2"}

    new_server.run("k3s kubectl apply --filename=-", NEW_APPLICATION)
    new_server.run(AWAIT_BLOG)
    assert new_worker.run(f"cat {STARTED_PODS}/blog_web-* | sort --unique").split() == ["post"]

    assert load_config(owner.config).targets["new-cluster"].servers == []


def test_only_node_keeps_what_is_newer_than_its_datastore(owner: Site, network: HollowNetwork) -> None:
    server = network.boot("server")
    server.start_k3s(FIRST_SERVER)
    deploy_shop(owner, [server])
    configure(owner, spares=[])
    owner.run("backup")

    server.run(f"k3s kubectl set image --namespace=shop deployment/web web=nginx:2; {AWAIT_SHOP}")
    server.run("k3s kubectl apply --filename=-", NEW_APPLICATION)
    server.run(f"{AWAIT_BLOG}; cd {STORAGE}/*_blog_data; echo first >post")
    server.run(f"systemctl stop k3s; echo garbage >{ETCD_FILE}; systemctl start --no-block k3s")

    repaired = owner.run("restore", "--confirm=k3s").err
    assert "every application may be interrupted" in repaired
    (saved,) = re.findall(r"are saved in backup (\S+)", repaired)
    assert "volumes/blog/data" in owner.run("backups", "show", saved, "--json").out

    server.run(AWAIT_SHOP)
    assert images_of_shop(server) == {"nginx:2"}

    server.run(f"rm {STARTED_PODS}/blog_web-*; k3s kubectl apply --filename=-; {AWAIT_BLOG}", NEW_APPLICATION)
    assert server.run(f"cat {STARTED_PODS}/blog_web-* | sort --unique").split() == ["post"]

    server.run(f"k3s kubectl set image --namespace=shop deployment/web web=nginx:3; {AWAIT_SHOP}")
    assert "would start on newer files" in owner.run("restore", "teardown", "--confirm=k3s", expect=16).err

    # Only a prune deletes the damaged datastore, once it is a week old and has a backup.
    (previous,) = server.run("ls -d /var/lib/rancher/k3s/server-before-*").split()
    assert f"left by a repair: server:{previous} (" in owner.run("status", "--json", expect=None).out
    assert "deleted" not in owner.run("backups", "prune").err

    (record,) = owner.path.glob("state/drkit/leftovers/nodes/*.json")
    record.write_text(re.sub(r'"since": ?"\d{4}', '"since": "2000', record.read_text()))
    (kept,) = re.findall(r"backup (\S+) has it", owner.run("backups", "prune").err)

    assert server.run(f"ls -d {previous} 2>/dev/null || true") == ""
    owner.run("extract", "--point", kept, "--output", str(owner.path / "previous"))
    assert [file.read_text() for file in owner.path.glob("previous/**/snap/db")] == ["garbage\n"]


def test_intact_datastore_is_not_replaced(owner: Site, network: HollowNetwork) -> None:
    server, _worker = start_shop(owner, network)
    configure(owner, spares=[])
    owner.run("backup")

    def refusal_after(mistake: str, correction: str) -> str:
        server.run(f"systemctl stop k3s; {mistake}; systemctl start --no-block k3s")
        refusal = owner.run("restore", "--confirm=k3s", expect=16).err
        server.run(f"systemctl stop k3s; {correction}")
        return refusal

    settings = "/etc/rancher/k3s/config.yaml"
    assert "invalid YAML" in refusal_after(f"cp {settings} /good; echo ': : [' >>{settings}", f"cp /good {settings}")

    data = "/var/lib/rancher/k3s"
    unmounted = f"mv {data} {data}.away; ln -s /mnt/disk/k3s {data}"
    assert "is not a readable directory" in refusal_after(unmounted, f"rm {data}; mv {data}.away {data}")

    database = f"{data}/server/db"
    server.run(f"mv {database} {database}.away; systemctl start k3s")
    until(lambda: "now runs another cluster" in owner.run("restore", "--confirm=k3s", expect=16).err)

    # The machine stays reachable, as it would through its public address.
    old = server.address
    renumbered = f"ip address del {old}/24 dev eth0; ip address add 10.9.0.250/24 dev eth0"
    renumbered += f"; ip route add local {old} dev lo"
    assert f"no longer has the address {old}" in refusal_after(f"echo garbage >{ETCD_FILE}; {renumbered}", "true")


@pytest.mark.parametrize("fails_again", draw([False, True], 1))
def test_interrupted_repair_is_given_up_once_the_server_has_recovered(
    owner: Site, network: HollowNetwork, *, fails_again: bool
) -> None:
    server, _worker = start_shop(owner, network)
    configure(owner, spares=[])
    owner.run("backup")
    server.run("k3s kubectl create configmap newer")

    drop_in = "/etc/rancher/k3s/config.yaml.d/typo.yaml"
    server.run(f"systemctl stop k3s; install -D /dev/stdin {drop_in}", "datastore-endpoint: typo://\n")
    server.run("systemctl start --no-block k3s")
    until(lambda: re.search("its datastore is intact.*level=fatal", owner.run("restore", expect=16).err))

    # The owner insists, and finds that cause only after the first step has failed.
    data = "/var/lib/rancher/k3s"
    server.run(f"mount --bind -o ro {data} {data}")
    assert "drkit restore --resume" in owner.run("restore", "--confirm=k3s", "--roll-back-datastore", expect=1).err
    assert "you lose:" in owner.run("restore", expect=2).err
    server.run(f"umount {data}; rm {drop_in}; systemctl start k3s; {AWAIT_SHOP}")

    if fails_again:
        owner.run("backup")
        server.run("systemctl stop k3s")

    assert "the API server has recovered" in owner.run("restore", "--resume", "--confirm=k3s").err
    assert "newer" in server.objects("configmaps")


def test_etcd_is_not_reset_from_a_damaged_member(owner: Site, network: HollowNetwork) -> None:
    intact, damaged = (network.boot(name) for name in ("intact", "damaged"))
    intact.start_k3s(FIRST_SERVER)
    damaged.start_k3s({"server": f"https://{intact.address}:6443", "token": FIRST_SERVER["token"]})
    until(lambda: len(intact.objects("nodes --selector=node-role.kubernetes.io/control-plane")) == 2)

    (owner.path / "kubeconfig").write_text(intact.kubeconfig())
    configure(owner, spares=[])
    owner.run("backup")
    damaged.run(f"systemctl stop k3s; echo garbage >{ETCD_FILE}; systemctl start --no-block k3s")

    until(lambda: "whose own data is damaged" in owner.run("restore", "--node=intact", "--plan", expect=None).err)
    assert "reset etcd on intact" in owner.run("restore", "--node=damaged", "--plan").out


def test_repair_of_a_worker_is_killed_in_any_phase(owner: Site, network: HollowNetwork) -> None:
    server, worker = start_shop(owner, network)
    spare = network.boot("spare")
    configure(owner, spares=[spare])
    owner.run("backup")
    worker.lose()
    await_not_ready(server, worker)

    steps = ["fence", "files spare", "remove-nodes", "join spare", "renew-claim shop/data", "merge-files shop/data"]
    for step in draw(steps):
        kill_at(owner, step)
    repair(owner)

    server.run(AWAIT_SHOP)
    assert spare.run(READ_ORDERS) == ORDERS
    assert spare.run(f"cat {STARTED_PODS}/shop_web-* | sort --unique") == "orders\n"


@pytest.mark.release
def test_data_is_not_moved_to_nodes_on_which_its_workload_cannot_run(owner: Site, network: HollowNetwork) -> None:
    server, worker = start_shop(owner, network)
    server.run("k3s kubectl label node worker disk=big")
    selector = json.dumps({"spec": {"template": {"spec": {"nodeSelector": {"disk": "big"}}}}})
    server.run("k3s kubectl patch --namespace=shop deployment/web --patch-file=/dev/stdin", selector)
    server.run(AWAIT_SHOP)

    configure(owner, spares=[])
    owner.run("backup")
    worker.lose()
    await_not_ready(server, worker)

    refusal = owner.run("restore", "--confirm=k3s", expect=16).err
    assert "shop/Deployment/web cannot run on the other nodes" in refusal

    spare = network.boot("spare")
    owner.run("init", f"--spare={spare.address}", "--config-only")
    kill_at(owner, "applications", "--old-is-dead")
    result = repair(owner)

    assert result["data"], "the interrupted check of the applications was left out"
    assert server.objects("nodes")["worker"]["metadata"]["labels"]["disk"] == "big"
    assert spare.run(READ_ORDERS) == ORDERS

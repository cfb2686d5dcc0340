"""What the stories of repairs on hollow servers share."""

from typing import Any

from tests.support.hollow.node_agent import PROVISIONER_LABEL, PROVISIONER_ROLE, STORAGE
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import AWAIT_SHOP, FIRST_SERVER, ORDERS, SHOP
from tests.support.site import Site

ONLY_CONTROL_PLANE = {**FIRST_SERVER, "node-taint": ["control-plane=true:NoSchedule"]}
NEW_APPLICATION = SHOP.replace("shop", "blog")
READ_ORDERS = f"cat {STORAGE}/*_shop_data/orders"
ETCD_FILE = "/var/lib/rancher/k3s/server/db/etcd/member/snap/db"


def start_shop(owner: Site, network: HollowNetwork) -> tuple[HollowServer, HollowServer]:
    """Return a k3s server, and the worker that runs the shop."""
    server = network.boot("server")
    worker = network.boot("worker")
    server.start_k3s(ONLY_CONTROL_PLANE)
    server.run(PROVISIONER_ROLE)

    joining = {"server": f"https://{server.address}:6443", "token": FIRST_SERVER["token"]}
    worker.start_k3s({**joining, "node-label": [PROVISIONER_LABEL]}, "k3s-agent")

    (owner.path / "kubeconfig").write_text(server.kubeconfig())
    server.run("k3s kubectl apply --filename=-", SHOP)
    server.run(AWAIT_SHOP)
    worker.run(f"cd {STORAGE}/*_shop_data; cat >orders", ORDERS)

    return server, worker


def await_not_ready(server: HollowServer, lost: HollowServer) -> None:
    server.run(f"k3s kubectl wait --for=condition=Ready=Unknown --timeout=180s node/{lost.name}")


def repair(owner: Site, *options: str) -> dict[str, Any]:
    result: dict[str, Any] = owner.run("restore", "--confirm=k3s", "--json", *options).json()

    assert any("backed up as" in finding["message"] for finding in result["protection"])
    return result


def images_of_shop(server: HollowServer) -> set[str]:
    pods = server.objects("pods --namespace=shop").values()

    return {pod["spec"]["containers"][0]["image"] for pod in pods}

"""An application with one volume, and a configuration, for the stories on hollow servers."""

import json

from tests.support.hollow.node_agent import STORAGE
from tests.support.hollow.servers import HollowServer
from tests.support.site import PASSPHRASE, Site
from tests.support.waiting import until

FIRST_SERVER = {"cluster-init": True, "token": "a-token-for-tests"}
SHOP = """
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Secret
metadata: {name: key, namespace: shop}
stringData: {word: open}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - {name: web, image: "nginx:1", volumeMounts: [{name: data, mountPath: /data}]}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, namespace: shop}
spec:
  rules: [{host: shop.example.org}]
"""
AWAIT_SHOP = "k3s kubectl rollout status --namespace=shop --timeout=180s deployment/web"
ORDERS = "grüß Gott\n"


def deploy_shop(owner: Site, servers: list[HollowServer]) -> None:
    first = servers[0]
    (owner.path / "kubeconfig").write_text(first.kubeconfig())

    first.run("k3s kubectl apply --filename=-", SHOP)
    first.run(AWAIT_SHOP)
    server_of_shop(servers).run(f"cd {STORAGE}/*_shop_data; cat >orders", ORDERS)


def server_of_shop(servers: list[HollowServer]) -> HollowServer:
    (pod,) = servers[0].objects("pods --namespace=shop --selector=app=web").values()
    address, *_others = servers[0].objects("nodes")[pod["spec"]["nodeName"]]["status"]["addresses"]

    return next(server for server in servers if server.address == address["address"])


def configure(owner: Site, spares: list[HollowServer]) -> None:
    ssh = {"user": "root", "key": ".ssh/id_ed25519", "known_hosts": ".ssh/known_hosts"}
    servers = [{"name": server.name, "address": server.address} for server in spares]
    config = {
        "cluster": {"name": "k3s", "kubeconfig": "kubeconfig", "ssh": ssh},
        "vaults": {"cluster": {"url": "vault", "passphrase": {"env": "PASSPHRASE"}}},
        "schedule": {"external": True},
        "targets": {"new-cluster": {"provider": "ssh", "ssh": ssh, "servers": servers}},
    }

    owner.config.write_text(json.dumps(config))
    owner.environment["PASSPHRASE"] = PASSPHRASE


def has_started(owner: Site, step: str) -> bool:
    journals = owner.path.glob("state/drkit/restores/*/*.jsonl")
    return any(f'"step":"{step}"' in journal.read_text().replace('": "', '":"') for journal in journals)


def kill_at(owner: Site, step: str, *options: str) -> None:
    """Start or continue a restore, and kill it once the journals show that a step has started."""
    if any(option.startswith("--to=") for option in options):
        options += ("--move",)

    with owner.start("restore", "--confirm=k3s", *options) as running:
        until(lambda: has_started(owner, step) or running.poll() is not None, every=0.02, seconds=300)
        running.kill()

    assert has_started(owner, step)

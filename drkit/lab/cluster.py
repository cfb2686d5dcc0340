"""How k3s is told what to be: each node's ``config.yaml``, with k3s's own documented keys (docs.k3s.io). Pure."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from drkit.lab.spec import Datastore
from drkit.lab.topology import DATABASE_PORT, Role

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.lab.topology import Container, Topology

CONFIG = "/etc/rancher/k3s/config.yaml"
RESOLVER = "/etc/rancher/k3s/resolv.conf"
KUBECONFIG = "/etc/rancher/k3s/k3s.yaml"
API_PORT = 6443
DATABASE = "k3s"


def unit(node: Container) -> str:
    """Return the systemd unit that runs k3s on this node."""
    return "k3s" if node.role is Role.SERVER else "k3s-agent"


def settings(topology: Topology, node: Container, token: str, database_password: str = "") -> dict[str, Any]:
    """Return a node's k3s configuration. ``database_password`` is for the PostgreSQL datastore."""
    first_server = topology.the(Role.SERVER)
    config: dict[str, Any] = {
        "token": token,
        "node-name": node.member,
        "node-ip": node.address,
        "resolv-conf": RESOLVER,
        # Makes the kubelet tolerate host-wide sysctls that it cannot set in a container.
        "kubelet-arg": ["feature-gates=KubeletInUserNamespace=true"],
    }
    if node.role is Role.AGENT:
        return {"server": _api(first_server), **config}
    # These would occupy the ports that the sample workload's own ingress needs.
    config["disable"] = ["traefik", "servicelb"]
    config["tls-san"] = [server.address for server in topology.by_role(Role.SERVER)]
    match topology.spec.datastore:
        case Datastore.POSTGRES:
            address = topology.the(Role.DATABASE).address
            config["datastore-endpoint"] = f"postgres://postgres:{database_password}@{address}:{DATABASE_PORT}/{DATABASE}"
        case Datastore.ETCD if node == first_server:
            config["cluster-init"] = True
        case Datastore.ETCD:
            config["server"] = _api(first_server)
    return config


def render(told: Mapping[str, Any]) -> str:
    """Return ``config.yaml``. Values are written as JSON, which is valid YAML."""
    return "".join(f"{key}: {json.dumps(value)}\n" for key, value in told.items())


def resolver(topology: Topology) -> str:
    """Return the pods' resolv.conf. Pods cannot reach Docker's resolver at 127.0.0.11."""
    return f"nameserver {topology.the(Role.DNS).address}\nsearch {topology.zone}\n"


def reachable(kubeconfig: str, topology: Topology) -> str:
    """Replace the loopback address in a server's kubeconfig with the first server's address."""
    api = _api(topology.the(Role.SERVER))
    return kubeconfig.replace(f"https://127.0.0.1:{API_PORT}", api)


def _api(server: Container) -> str:
    return f"https://{server.address}:{API_PORT}"

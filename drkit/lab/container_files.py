"""The files copied into each container before its first start, including k3s's ``config.yaml``."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.lab import dnsmasq, haproxy_config
from drkit.lab.storage_box_server import ACCOUNTS
from drkit.lab.topology import DATABASE_PORT, ContainerRole, LabDatastore

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.lab.topology import LabContainer, LabTopology


AUTHORIZED_KEYS = "/var/lib/lab/authorized_keys"
K3S_CONFIG = "/etc/rancher/k3s/config.yaml"
RESOLV_CONF = "/etc/rancher/k3s/resolv.conf"
KUBECONFIG = "/etc/rancher/k3s/k3s.yaml"
API_PORT = 6443
DATABASE = "k3s"


@dataclass(frozen=True)
class ContainerFile:
    """A root-owned file to copy into a container."""

    path: str
    content: str
    mode: int = 0o644


@dataclass(frozen=True)
class LabCredentials:
    """The public keys and shared secrets of a lab."""

    node_key: str
    append_only_key: str
    full_key: str
    token: str
    database_password: str


def initial_files(
    topology: LabTopology, container: LabContainer, credentials: LabCredentials
) -> tuple[ContainerFile, ...]:
    """Return the files that a container needs before its first start."""
    match container.role:
        case ContainerRole.SERVER | ContainerRole.AGENT:
            k3s_config = k3s_settings(topology, container, credentials.token, credentials.database_password)
            return (
                ContainerFile(AUTHORIZED_KEYS, credentials.node_key + "\n", 0o600),
                ContainerFile(K3S_CONFIG, render_k3s_config(k3s_config), 0o600),
                ContainerFile(RESOLV_CONF, render_resolv_conf(topology)),
            )
        case ContainerRole.BOX:
            return tuple(
                ContainerFile(
                    f"/etc/lab/accounts/{account.user}",
                    account.authorized_keys(credentials.append_only_key, credentials.full_key),
                )
                for account in ACCOUNTS
            )
        case ContainerRole.BALANCER:
            targets = {node.member: node.address for node in topology.ingress}
            config = haproxy_config.render_config(haproxy_config.INGRESS, targets)
            return (ContainerFile(haproxy_config.CONFIG_PATH, config),)
        case ContainerRole.DNS:
            return (
                ContainerFile("/etc/lab/dnsmasq.conf", dnsmasq.render_dnsmasq_config(topology)),
                ContainerFile(f"{dnsmasq.HOSTS_DIRECTORY}/members", dnsmasq.render_member_hosts(topology)),
            )
        case ContainerRole.DATABASE:
            return (ContainerFile("/etc/lab/password", credentials.database_password + "\n"),)


def k3s_unit(node: LabContainer) -> str:
    """Return the systemd unit that runs k3s on this node."""
    return "k3s" if node.role is ContainerRole.SERVER else "k3s-agent"


def k3s_settings(topology: LabTopology, node: LabContainer, token: str, database_password: str = "") -> dict[str, Any]:
    """Return a node's k3s configuration. ``database_password`` is for the PostgreSQL datastore."""
    first_server = topology.first(ContainerRole.SERVER)
    config: dict[str, Any] = {
        "token": token,
        "node-name": node.member,
        "node-ip": node.address,
        "resolv-conf": RESOLV_CONF,
        # Makes the kubelet tolerate host-wide sysctls that it cannot set in a container.
        "kubelet-arg": ["feature-gates=KubeletInUserNamespace=true"],
    }
    if node.role is ContainerRole.AGENT:
        return {"server": _api_url(first_server), **config}
    # These would occupy the ports that the sample workload's own ingress needs.
    config["disable"] = ["traefik", "servicelb"]
    config["tls-san"] = [server.address for server in topology.by_role(ContainerRole.SERVER)]
    match topology.spec.datastore:
        case LabDatastore.POSTGRES:
            address = topology.first(ContainerRole.DATABASE).address
            config["datastore-endpoint"] = (
                f"postgres://postgres:{database_password}@{address}:{DATABASE_PORT}/{DATABASE}"
            )
        case LabDatastore.ETCD if node == first_server:
            config["cluster-init"] = True
        case LabDatastore.ETCD:
            config["server"] = _api_url(first_server)
    return config


def render_k3s_config(config: Mapping[str, Any]) -> str:
    """Return ``config.yaml``. Values are written as JSON, which is valid YAML."""
    return "".join(f"{key}: {json.dumps(value)}\n" for key, value in config.items())


def render_resolv_conf(topology: LabTopology) -> str:
    """Return the pods' resolv.conf. Pods cannot reach Docker's resolver at 127.0.0.11."""
    return f"nameserver {topology.first(ContainerRole.DNS).address}\nsearch {topology.zone}\n"


def external_kubeconfig(kubeconfig: str, topology: LabTopology) -> str:
    """Replace the loopback address in a server's kubeconfig with the first server's address."""
    api = _api_url(topology.first(ContainerRole.SERVER))
    return kubeconfig.replace(f"https://127.0.0.1:{API_PORT}", api)


def _api_url(server: LabContainer) -> str:
    return f"https://{server.address}:{API_PORT}"

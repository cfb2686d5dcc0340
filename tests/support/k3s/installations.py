"""The files that each way of installing k3s leaves on a server and an agent; docs/installations.md shows the table.

Written from these sources: k3s-io/k3s ``install.sh``; vitobotta/hetzner-k3s ``templates/*_install_script.sh``;
kube-hetzner ``init.tf`` and ``locals.tf``; k3s-io/k3s-ansible ``roles/k3s_server`` and ``roles/k3s_agent``.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field

CONFIG = "/etc/rancher/k3s/config.yaml"
ENDPOINT = "postgres://k3s:secret@db.example:5432/k3s"
ETCD = "embedded-etcd"
SQLITE = "sqlite"
POSTGRESQL = "postgresql"
DATASTORES = (ETCD, SQLITE, POSTGRESQL)
_USERS = "/var/lib/rancher/k3s/server/cred/users.csv"
_RESOLVER = "nameserver 127.0.0.53\n"

Files = dict[str, str]


@dataclass(frozen=True, kw_only=True)
class Host:
    """What an installer is given for one node. ``join`` is the server's address, and empty for the server itself."""

    name: str
    address: str
    token: str
    datastore: str
    join: str = ""

    @property
    def url(self) -> str:
        """The server that an agent joins."""
        return f"https://{self.join}:6443"

    @property
    def cluster(self) -> dict[str, object]:
        """The settings that select the server or the datastore."""
        if self.join:
            return {"server": self.url}
        if self.datastore == POSTGRESQL:
            return {"datastore-endpoint": ENDPOINT}
        return {"cluster-init": True} if self.datastore == ETCD else {}

    @property
    def datastore_flags(self) -> str:
        """The flags that select the datastore."""
        return {ETCD: "--cluster-init", SQLITE: "", POSTGRESQL: f"--datastore-endpoint={ENDPOINT}"}[self.datastore]


def _service(host: Host, flags: str = "", **environment: str) -> Files:
    """Return the unit and the environment file in the form that ``install.sh`` writes."""
    role = "agent" if host.join else "server"
    name = "k3s-agent" if host.join else "k3s"
    path = f"/etc/systemd/system/{name}.service"
    arguments = "".join(f"\t'{flag}' \\\n" for flag in flags.split())
    unit = (
        "[Unit]\nDescription=Lightweight Kubernetes\nAfter=network-online.target\n\n"
        "[Install]\nWantedBy=multi-user.target\n\n[Service]\nType=notify\n"
        f"EnvironmentFile=-/etc/default/%N\nEnvironmentFile=-/etc/sysconfig/%N\nEnvironmentFile=-{path}.env\n"
        "KillMode=process\nDelegate=yes\nTasksMax=infinity\nTimeoutStartSec=0\nRestart=always\nRestartSec=5s\n"
        f"ExecStartPre=-/sbin/modprobe overlay\nExecStart=/usr/local/bin/k3s \\\n    {role} \\\n{arguments}\n"
    )
    return {path: unit, f"{path}.env": "".join(f"{key}='{value}'\n" for key, value in environment.items())}


def _yaml(settings: dict[str, object]) -> str:
    return "".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items())


def _script(host: Host) -> Files:
    if host.join:
        return _service(host, K3S_URL=host.url, K3S_TOKEN=host.token)
    return _service(host, host.datastore_flags)


def _script_with_token(host: Host) -> Files:
    return _script(host) if host.join else _service(host, host.datastore_flags, K3S_TOKEN=host.token)


def _config(host: Host) -> Files:
    settings = {**host.cluster, "token-file": "/root/k3s-token", "node-ip": host.address}
    files = {"/root/k3s-token": f"{host.token}\n"}
    if not host.join:
        settings["kube-apiserver-arg"] = [f"token-auth-file={_USERS}"]
        files[_USERS] = "of-a-user,jane,1\n"
    return {**_service(host), CONFIG: _yaml(settings), **files}


def _drop_ins(host: Host) -> Files:
    files = {
        f"{CONFIG}.d/10-cluster.yml": _yaml({**host.cluster, "token": host.token, "kubelet-arg": ["max-pods=50"]}),
        f"{CONFIG}.d/20-node.yaml": _yaml({"node-ip": host.address, "kubelet-arg": ["max-pods=150"]}),
        f"{CONFIG}.d/30-pods.yml": _yaml({"kubelet-arg+": ["pod-max-pids=4096"]}),
    }
    if not host.join:
        files[f"{CONFIG}.d/40-secrets.yml"] = "secrets-encryption: true\n"
    return {**_service(host), **files}


def _hetzner_k3s(host: Host) -> Files:
    flags = (
        f"--node-name={host.name} --kubelet-arg cloud-provider=external --kubelet-arg resolv-conf=/etc/k8s-resolv.conf"
        f" --flannel-iface=enp7s0 --node-ip={host.address} --node-external-ip={host.address}"
    )
    environment = {"K3S_TOKEN": host.token}

    if host.join:
        environment["K3S_URL"] = host.url
    else:
        flags += (
            " --disable-cloud-controller --disable traefik --disable servicelb --disable metrics-server"
            " --write-kubeconfig-mode=644 --cluster-cidr=10.244.0.0/16 --service-cidr=10.43.0.0/16"
            " --cluster-dns=10.43.0.10 --kube-controller-manager-arg=bind-address=0.0.0.0"
            " --kube-proxy-arg=metrics-bind-address=0.0.0.0 --kube-scheduler-arg=bind-address=0.0.0.0"
            " --node-taint CriticalAddonsOnly=true:NoExecute --embedded-registry --disable local-storage"
            f" --advertise-address={host.address} --tls-san={host.address}"
        )
        if host.datastore == ETCD:
            flags += " --etcd-expose-metrics=true --cluster-init"
        else:
            environment["K3S_DATASTORE_ENDPOINT"] = ENDPOINT

    files = {"/etc/k8s-resolv.conf": _RESOLVER, "/etc/rancher/k3s/registries.yaml": 'mirrors:\n  "*":\n'}
    return {**_service(host, flags, **environment), **files}


def _kube_hetzner(host: Host) -> Files:
    settings = {
        **host.cluster,
        "node-name": host.name,
        "token": host.token,
        "kubelet-arg": ["cloud-provider=external", "volume-plugin-dir=/var/lib/kubelet/volumeplugins"],
        "flannel-iface": "eth1",
        "node-ip": host.address,
        "node-label": ["k3s_upgrade=true"],
        "node-taint": [],
        "selinux": True,
    }

    files = _service(host)
    if not host.join:
        path = "/etc/rancher/k3s/authentication_config.yaml"
        files[path] = "apiVersion: apiserver.config.k8s.io/v1beta1\nkind: AuthenticationConfiguration\njwt: []\n"
        settings |= {
            "disable-cloud-controller": True,
            "disable": ["local-storage", "servicelb", "traefik"],
            "kube-apiserver-arg": [f"authentication-config={path}"],
            "kube-controller-manager-arg": "flex-volume-plugin-dir=/var/lib/kubelet/volumeplugins",
            "advertise-address": host.address,
            "tls-san": [host.address],
        }

    # Terraform's yamlencode quotes the keys.
    return {**files, CONFIG: _yaml({f'"{key}"': value for key, value in settings.items()})}


def _ansible(host: Host) -> Files:
    if host.join:
        return _service(host, f"--server {host.url}", K3S_TOKEN=host.token)
    return {**_service(host), CONFIG: _yaml({**host.cluster, "token": host.token, "tls-san": host.address})}


@dataclass(frozen=True)
class Installation:
    """One row of the table.

    Attributes:
        files: what the installer leaves on a node.
        booted: the datastore and the restore mode with which the row is also restored on running machines.
        datastores: those that the installer offers.
        needs: files beside the configuration that a node must get back if it had them.
        settings: what must be in force on the restored server.
    """

    files: Callable[[Host], Files]
    booted: tuple[str, str] = (ETCD, "etcd")
    datastores: tuple[str, ...] = DATASTORES
    needs: tuple[str, ...] = ()
    settings: dict[str, str] = field(default_factory=dict)


INSTALLATIONS = {
    "get.k3s.io": Installation(_script),
    "get.k3s.io-token": Installation(_script_with_token, booted=(ETCD, "manifests")),
    "config.yaml": Installation(_config, needs=(_USERS,)),
    "config.yaml.d": Installation(
        _drop_ins, settings={"kubelet-arg": "max-pods=150,pod-max-pids=4096", "secrets-encryption": "true"}
    ),
    "hetzner-k3s": Installation(
        _hetzner_k3s,
        datastores=(ETCD, POSTGRESQL),
        needs=("/etc/k8s-resolv.conf", "/etc/rancher/k3s/registries.yaml"),
        settings={"cluster-cidr": "10.244.0.0/16", "disable": "traefik,servicelb,metrics-server,local-storage"},
    ),
    "kube-hetzner": Installation(
        _kube_hetzner,
        datastores=(ETCD,),
        needs=("/etc/rancher/k3s/authentication_config.yaml",),
        settings={"flannel-iface": "enp7s0", "selinux": "true"},
    ),
    "k3s-ansible": Installation(_ansible, booted=(SQLITE, "etcd")),
}

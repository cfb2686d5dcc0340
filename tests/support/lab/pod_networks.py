"""Lab clusters that are installed again with another network or datastore: real flannel, WireGuard and Tailscale."""

from __future__ import annotations

import base64
import json
import platform
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from docker.models.containers import Container

from drkit.common.progress import PlainReporter
from drkit_lab import containers, docker_engine, generated_files, lifecycle, packages, running
from drkit_lab.generated_files import K3S_CONFIG, TOKEN, ContainerFile, LabFiles
from drkit_lab.image_recipes import DEBIAN_SUITE, StaticImage, write_image_archive
from drkit_lab.k3s.standin_build import GoModule, compile_module
from drkit_lab.topology import ContainerRole
from tests.support import ROOT
from tests.support.lab.small_clusters import SmallCluster, find_container

_MODULES = ROOT / "tests/support/lab/modules"
FLANNEL = GoModule(
    "flannel", requires=(("github.com/flannel-io/flannel", "0.28.4"),), go="1.25.0", parent_directory=_MODULES
)
TAILNET = GoModule(
    "tailnet",
    requires=(("tailscale.com", "1.102.5"),),
    packages=(".", "tailscale.com/cmd/tailscale", "tailscale.com/cmd/tailscaled"),
    go="1.26.6",
    parent_directory=_MODULES,
)
CANAL_MANIFEST = "/var/lib/rancher/k3s/server/manifests/canal.yaml"
CREATE_TUN = "mkdir -p /dev/net && { [ -e /dev/net/tun ] || mknod /dev/net/tun c 10 200; }"
_FLANNEL_IMAGE = "registry.shop.test/flannel:0.28.4"
"""No such registry exists, so a restored node gets this image from the backup or not at all."""
_CANAL = """
apiVersion: v1
kind: ConfigMap
metadata:
  name: canal-config
  namespace: kube-system
data:
  canal_iface: INTERFACE  # the private one
  net-conf.json: '{"Network": "10.42.0.0/16", "Backend": {"Type": "vxlan"}}'
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: canal, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: canal}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: canal, namespace: kube-system}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: canal, namespace: kube-system}
spec:
  selector: {matchLabels: {k8s-app: canal}}
  template:
    metadata: {labels: {k8s-app: canal}}
    spec:
      hostNetwork: true
      serviceAccountName: canal
      tolerations: [{operator: Exists}]
      containers:
        - name: flannel
          image: IMAGE
          securityContext: {capabilities: {add: [NET_ADMIN]}}
          env:
            - {name: KUBERNETES_SERVICE_HOST, value: "API"}
            - {name: KUBERNETES_SERVICE_PORT, value: "6443"}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: FLANNELD_IFACE, valueFrom: {configMapKeyRef: {name: canal-config, key: canal_iface}}}
          volumeMounts: [{name: config, mountPath: /etc/kube-flannel}, {name: cni, mountPath: /etc/cni/net.d}]
      volumes:
        - {name: config, configMap: {name: canal-config}}
        - {name: cni, hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}}
"""
"""Canal's configuration and its flannel, without Calico. Like Cilium, it also names the API server."""
_UNINSTALL = """
systemctl stop k3s k3s-agent
for id in $(runc --root /run/containerd/runc/k8s.io list -q); do
    runc --root /run/containerd/runc/k8s.io delete --force "$id"
done
rm -rf /var/lib/rancher/k3s/server /var/lib/rancher/k3s/agent/*.crt /var/lib/rancher/k3s/agent/etc/api-servers.json \
    /etc/rancher/node /run/cni/networks /etc/cni/net.d/*
for link in cni0 flannel.1; do ip link delete "$link"; done
ip route flush proto 155
exit 0
"""


def run_in(host: Container, script: str) -> str:
    """Run a shell script that must succeed, and return its output."""
    status, output = docker_engine.exec_in(host, "sh", "-c", script)
    assert status == 0, output
    return output


def reinstall_k3s(
    cluster: SmallCluster, settings: Mapping[str, Mapping[str, Any]], canal: tuple[str, str] | None = None
) -> None:
    """Replace the cluster with an empty one.

    Args:
        settings: by node, the changes to the lab's ``config.yaml``. None removes a key.
        canal: the interface and the API server's address, for a cluster with Canal's flannel.
    """
    files = LabFiles(Path(cluster.lab["config"]).parent)
    for node in reversed(cluster.topology.nodes):
        host = cluster.engine.containers.get(node.name)
        run_in(host, _UNINSTALL)

        config = generated_files.k3s_settings(cluster.topology, node, files.secret(TOKEN)) | {**settings[node.member]}
        if canal:
            _add_canal(cluster, host, *canal, is_server=node.role is ContainerRole.SERVER)
            config["flannel-backend"] = "none"

        text = generated_files.render_k3s_config({key: value for key, value in config.items() if value is not None})
        containers.write_files(host, [ContainerFile(K3S_CONFIG, text, 0o600)])

    lifecycle.start_k3s(cluster.engine, cluster.topology, files, PlainReporter())


def _add_canal(cluster: SmallCluster, host: Container, interface: str, api: str, *, is_server: bool) -> None:
    archive = cluster.site.path / "flannel.tar"
    programs = (("/flannel", compile_module(FLANNEL, print)["flannel"]),)
    write_image_archive(StaticImage(_FLANNEL_IMAGE, programs, ("/flannel",)), archive, platform.machine())
    containers.upload_file(host, "/var/lib/rancher/k3s/agent/images/flannel.tar", archive)
    if is_server:
        text = _CANAL.replace("INTERFACE", interface).replace("IMAGE", _FLANNEL_IMAGE).replace('"API"', f'"{api}"')
        containers.write_files(host, [ContainerFile(CANAL_MANIFEST, text)])


def ssh_addresses(cluster: SmallCluster) -> list[str]:
    """Return the lines of ``cluster`` in drkit.yaml for nodes whose own addresses are inside a VPN."""
    hosts = [{"name": node.member, "address": node.address} for node in cluster.topology.nodes]
    return [f"servers: {json.dumps(hosts[:1])}", f"agents: {json.dumps(hosts[1:])}"]


def provide_wireguard(host: Container) -> None:
    """Install the implementation that wg-quick falls back to if the kernel has none."""
    run_in(host, "lab-make-mutable")  # wireguard-tools come from apt
    files = packages.ensure_debian_files("wireguard-go", ["wireguard-go"], DEBIAN_SUITE)
    containers.upload_file(host, "/usr/bin/wireguard-go", files / "usr/bin/wireguard-go")
    run_in(host, f"chmod 755 /usr/bin/wireguard-go && {CREATE_TUN}")


def start_mesh(cluster: SmallCluster, names: Sequence[str]) -> dict[str, str]:
    """Connect the hosts with wg-quick, and return their addresses in the tunnel."""
    hosts = {name: find_container(cluster, name) for name in names}
    keys = {name: X25519PrivateKey.generate() for name in names}
    inside = {name: f"10.8.0.{number}" for number, name in enumerate(names, 1)}

    for name, host in hosts.items():
        private = base64.b64encode(keys[name].private_bytes_raw()).decode()
        text = f"[Interface]\nAddress = {inside[name]}/24\nListenPort = 51820\nPrivateKey = {private}\n"
        for peer in hosts.keys() - {name}:
            public = base64.b64encode(keys[peer].public_key().public_bytes_raw()).decode()
            endpoint = running.container_address(hosts[peer], cluster.topology)
            text += f"[Peer]\nPublicKey = {public}\nAllowedIPs = {inside[peer]}/32\nEndpoint = {endpoint}:51820\n"

        provide_wireguard(host)
        containers.write_files(host, [ContainerFile("/etc/wireguard/wg0.conf", text, 0o600)])
        run_in(host, "apt-get -q update && apt-get -q -y install --no-install-recommends wireguard-tools")
        run_in(host, "systemctl enable --now wg-quick@wg0")

    return inside

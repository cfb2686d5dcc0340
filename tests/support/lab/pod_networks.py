"""Lab clusters that are installed again with another network or datastore: real flannel, WireGuard and Tailscale."""

from __future__ import annotations

import json
import platform
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from docker.models.containers import Container

from drkit.common.progress import PlainReporter
from drkit_lab import containers, docker_engine, generated_files, lifecycle
from drkit_lab.generated_files import K3S_CONFIG, TOKEN, ContainerFile, LabFiles
from drkit_lab.image_recipes import StaticImage, write_image_archive
from drkit_lab.k3s.standin_build import GoModule, compile_module
from drkit_lab.topology import ContainerRole
from tests.support import ROOT
from tests.support.lab.small_clusters import SmallCluster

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

"""How a node runs pods: whose cgroups they get, and the configuration files of kubelet and containerd. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from . import paths

if TYPE_CHECKING:
    from .settings import Settings


def cgroup_driver(mounts: str) -> str:
    """Choose the cgroup driver for the kubelet and containerd from the content of ``/proc/mounts``.

    On cgroup v2, systemd is the only writer of the single hierarchy (systemd.io/CGROUP_DELEGATION,
    kubernetes.io/docs/setup/production-environment/container-runtimes). On v1, the controllers' hierarchies can be
    written directly, because systemd manages only those that it mounts.
    """
    kinds = {path: kind for _, path, kind, *_ in (line.split() for line in mounts.splitlines())}
    return "systemd" if kinds.get("/sys/fs/cgroup") == "cgroup2" else "cgroupfs"


def kubelet_configuration(settings: Settings, resolv_conf: str, driver: str) -> dict[str, Any]:
    """Return a kubelet configuration for a node that runs in a container and shares the host's kernel."""
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {
            "anonymous": {"enabled": False},
            "webhook": {"enabled": True},
            "x509": {"clientCAFile": str(paths.AGENT / "client-ca.crt")},
        },
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": driver,
        "clusterDNS": [settings.cluster_dns],
        "clusterDomain": settings.cluster_domain,
        "containerRuntimeEndpoint": f"unix://{paths.CONTAINERD_SOCKET}",
        "enforceNodeAllocatable": [],
        "evictionHard": {"imagefs.available": "1%", "nodefs.available": "1%", "memory.available": "10Mi"},
        "failSwapOn": False,
        "featureGates": {"KubeletInUserNamespace": True},
        # Disable image garbage collection: there is no registry to pull from again.
        "imageGCHighThresholdPercent": 100,
        "imageGCLowThresholdPercent": 99,
        "resolvConf": resolv_conf,
        "rotateCertificates": False,
        "serializeImagePulls": False,
        "staticPodPath": str(paths.AGENT / "pod-manifests"),
        "tlsCertFile": str(paths.AGENT / "serving-kubelet.crt"),
        "tlsPrivateKeyFile": str(paths.AGENT / "serving-kubelet.key"),
    }


def containerd_configuration(socket: str, pause: str, driver: str) -> str:
    """Return containerd's configuration file. ``driver`` must match the kubelet's cgroup driver."""
    return _CONTAINERD.format(socket=socket, pause=pause, systemd="true" if driver == "systemd" else "false")


_CONTAINERD = """\
# Written by drkit's stand-in for k3s at each start.
version = 2
root = "/var/lib/containerd"
state = "/run/containerd"

[grpc]
  address = "{socket}"

[plugins."io.containerd.grpc.v1.cri"]
  # A container cannot set an OOM score below its own.
  restrict_oom_score_adj = true
  sandbox_image = "{pause}"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "/etc/cni/net.d"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
      SystemdCgroup = {systemd}
"""

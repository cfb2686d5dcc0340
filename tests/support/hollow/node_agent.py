"""The ``k3s`` command of a hollow server: the lab's stand-in, with stand-ins for the kubelet and local-path.

The kubelet uses the node's own certificate, so the API server restricts it as it does a real one. It reports a pod as
running, but starts no container. A pod that should run to completion fails, because its work has not been done.
Only the test pods of an isolation, and pods that ask for it, get a real sandbox.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from datetime import UTC, datetime
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from drkit_lab.k3s.standin import VERSION, agent, k3s_command, kubectl, paths
from drkit_lab.k3s.standin.api_clients import NodeApiClient
from drkit_lab.k3s.standin.settings import StandInSettings
from tests.support.hollow import sandboxes

STORAGE = paths.DATA / "storage"
STARTED_PODS = Path("/var/log/started-pods")
"""Has a file ``NAMESPACE_POD`` for each pod, which lists the files that its volumes had when it started."""
CSI_VOLUMES = Path("/mnt/csi")
"""Has a directory for each volume of a CSI driver, by its handle. Only a test creates one."""
PROCESS_ANNOTATION = "drkit.dev/test-process"
"""A shell command that runs on the node in place of a pod's containers. Deleting the pod does not stop it."""
SANDBOX_ANNOTATION = "drkit.dev/test-sandbox"
"""A command that runs in the pod's own cgroup and network, until the pod is deleted."""

PROVISIONER_LABEL = "drkit.dev/test-provisions=true"
"""An agent with this label provisions its own volumes. The cluster must have the ``PROVISIONER_ROLE``."""
PROVISIONER_ROLE = (
    "k3s kubectl create clusterrole provisioner --verb=get,list,create --resource=pvc,pv,storageclasses;"
    " k3s kubectl create clusterrolebinding provisioner --clusterrole=provisioner --group=system:nodes"
)
_CONTAINERS = Path("/var/log/containers.jsonl")
_PROBE_LABEL = "drkit.dev/isolation-test"
_HOSTNAME_LABEL = "kubernetes.io/hostname"
_PROVISIONER = "rancher.io/local-path"

Object = dict[str, Any]


class HollowKubelet:
    def __init__(self, settings: StandInSettings, node: agent.AgentNode, api: str, _children: object) -> None:
        """Take the arguments of ``agent.start_agent``, which this class replaces."""
        authority = paths.AGENT / "server-ca.crt"
        self._settings = settings
        self._node = node
        self._kube = NodeApiClient(api, authority, paths.AGENT / "client-kubelet")
        self._addresses = _node_addresses(settings, node)
        self._is_registered = False
        self._sandboxes: dict[str, str] = {}
        """The address of each pod with a sandbox, by its UID."""

        is_server = paths.TLS.exists()
        self._admin = NodeApiClient(api, authority, paths.TLS / "client-admin") if is_server else None

    def refresh(self) -> None:
        # As with a real kubelet, a Node that is deleted later does not come back.
        if not self._is_registered:
            self._register()
            self._is_registered = True

        node = self._get(f"/api/v1/nodes/{self._node.name}")
        was_missed = any(condition["status"] == "Unknown" for condition in node["status"].get("conditions", ()))
        self._report_node_status()

        if self._admin is not None:
            _provision_volumes(self._admin, self._node.name)
        elif PROVISIONER_LABEL in self._settings.node_label:
            _provision_volumes(self._kube, self._node.name)

        pods = self._get(f"/api/v1/pods?fieldSelector=spec.nodeName={self._node.name}")["items"]
        for pod in pods:
            self._sync_pod(pod, was_missed=was_missed)

        for uid in self._sandboxes.keys() - {pod["metadata"]["uid"] for pod in pods}:
            self._stop_sandbox(uid)

    def _stop_sandbox(self, uid: str) -> None:
        if self._sandboxes.pop(uid, None) is not None:
            subprocess.run(["sh", "-c", sandboxes.stop_script(uid)], check=False)

    def _register(self) -> None:
        labels = {_HOSTNAME_LABEL: self._node.name, "kubernetes.io/os": "linux"}
        labels |= dict(label.split("=", 1) for label in self._settings.node_label)
        taints = [_parse_taint(taint) for taint in self._settings.node_taint]

        node = {"metadata": {"name": self._node.name, "labels": labels}, "spec": {"taints": taints}}
        self._kube.create("/api/v1/nodes", node)

    def _report_node_status(self) -> None:
        status = {
            "addresses": self._addresses,
            "capacity": {"pods": "110", "cpu": "2", "memory": "4Gi"},
            "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": _now()}],
            "nodeInfo": {"kubeletVersion": VERSION},
        }
        self._kube.patch(f"/api/v1/nodes/{self._node.name}/status", {"status": status})

    def _sync_pod(self, pod: Object, *, was_missed: bool = False) -> None:
        metadata = pod["metadata"]
        path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"

        if "deletionTimestamp" in metadata:
            self._stop_sandbox(metadata["uid"])  # a kubelet removes a pod only after its processes have ended
            self._kube.delete(f"{path}?gracePeriodSeconds=0")
        elif pod["status"]["phase"] == "Pending":
            self._mount_volumes(pod)
            _start_process(pod)
            _record_containers(pod)
            self._kube.patch(f"{path}/status", {"status": _status_after_start(pod) | self._ensure_sandbox(pod)})
        elif was_missed and pod["status"]["phase"] == "Running":  # the node controller has marked it as not ready
            self._kube.patch(f"{path}/status", {"status": _status_after_start(pod)})

    def _ensure_sandbox(self, pod: Object) -> Object:
        """Return what a sandbox adds to the pod's status; nothing for a pod that gets none."""
        metadata = pod["metadata"]
        uid = metadata["uid"]
        command = metadata.get("annotations", {}).get(SANDBOX_ANNOTATION)
        if not command and _PROBE_LABEL not in metadata.get("labels", {}):
            return {}

        if uid not in self._sandboxes:
            own_addresses = [] if pod["spec"].get("hostNetwork") else [self._free_pod_address()]
            subprocess.run(["sh", "-ec", sandboxes.start_script(uid, *own_addresses)], check=True)
            self._sandboxes[uid] = next(iter(own_addresses), self._node.address)
            if command:
                subprocess.Popen(["sh", "-c", sandboxes.enter_command(uid, command)])

        return {"podIP": self._sandboxes[uid], "podIPs": [{"ip": self._sandboxes[uid]}]}

    def _free_pod_address(self) -> str:
        pod_range = self._get(f"/api/v1/nodes/{self._node.name}")["spec"].get("podCIDR")
        if pod_range is None:
            raise FileNotFoundError("the node has no range for pods yet")

        used = len(list(Path("/run/netns").glob("*")))
        return str(ip_network(pod_range)[used + 2])

    def _mount_volumes(self, pod: Object) -> None:
        namespace = pod["metadata"]["namespace"]
        files: list[Path] = []

        for volume in pod["spec"].get("volumes", ()):
            if source := volume.get("persistentVolumeClaim"):
                claim = self._get(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{source['claimName']}")
                bound = self._get(f"/api/v1/persistentvolumes/{claim['spec']['volumeName']}")
                directory = self._mount(bound, pod)
                files += [file.relative_to(directory) for file in directory.iterdir()]
            elif source := volume.get("hostPath"):
                files += [file.relative_to(source["path"]) for file in Path(source["path"]).glob("*")]

        STARTED_PODS.mkdir(exist_ok=True)
        (STARTED_PODS / f"{namespace}_{pod['metadata']['name']}").write_text("".join(f"{file}\n" for file in files))

    def _mount(self, volume: Object, pod: Object) -> Path:
        """Return a volume's directory. A network volume is a bind mount, so an NFS server must be this node."""
        spec = volume["spec"]
        if "local" in spec:
            return Path(spec["local"]["path"])

        name: str = volume["metadata"]["name"]
        plugins = Path("/var/lib/kubelet/pods", pod["metadata"]["uid"], "volumes")
        if "csi" in spec:
            source = CSI_VOLUMES / spec["csi"]["volumeHandle"]
            target = plugins / "kubernetes.io~csi" / name / "mount"
        else:
            source = self._exported_path(spec["nfs"])
            target = plugins / "kubernetes.io~nfs" / name

        target.mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "--bind", source.resolve(strict=True), target], check=True)
        return target

    def _exported_path(self, share: Object) -> Path:
        directory, clients = Path("/var/lib/nfs/etab").read_text().split()
        path = Path(share["path"])

        is_served = share["server"] == self._node.address and path.is_relative_to(directory)
        if not (is_served and clients.startswith(f"{self._node.address}(") and shutil.which("mount.nfs")):
            raise PermissionError(f"cannot mount {share}")
        return path

    def _get(self, path: str) -> Object:
        found = self._kube.get(path)
        if found is None:
            raise FileNotFoundError(path)

        return found


def _node_addresses(settings: StandInSettings, node: agent.AgentNode) -> list[Object]:
    """Return what k3s reports (``pkg/cloudprovider/instances.go``). Without ``node-ip``, that includes IPv6."""
    internal = [node.address]
    if not settings.node_ip:
        listing = subprocess.check_output(["ip", "-6", "-oneline", "address", "show", "eth0", "scope", "global"])
        internal += re.findall(r"inet6 ([^/]+)", listing.decode())[:1]

    addresses = [{"type": "InternalIP", "address": address} for address in internal]
    if settings.node_external_ip:
        addresses.append({"type": "ExternalIP", "address": settings.node_external_ip})

    return [*addresses, {"type": "Hostname", "address": node.name}]


def _provision_volumes(admin: NodeApiClient, node: str) -> None:
    """Create a directory and a volume for each claim that was scheduled to this node."""
    for claim in admin.list("/api/v1/persistentvolumeclaims"):
        metadata = claim["metadata"]
        selected_node = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")
        if selected_node != node or claim["spec"].get("volumeName"):
            continue

        storage_class = admin.get(f"/apis/storage.k8s.io/v1/storageclasses/{claim['spec'].get('storageClassName')}")
        if (storage_class or {}).get("provisioner") != _PROVISIONER:
            continue

        name = f"pvc-{metadata['uid']}"
        directory = STORAGE / f"{name}_{metadata['namespace']}_{metadata['name']}"
        directory.mkdir(parents=True, exist_ok=True)

        on_this_node = {"matchExpressions": [{"key": _HOSTNAME_LABEL, "operator": "In", "values": [node]}]}
        volume = {
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": _PROVISIONER}},
            "spec": {
                "accessModes": claim["spec"]["accessModes"],
                "capacity": claim["spec"]["resources"]["requests"],
                "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
                "local": {"path": str(directory)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [on_this_node]}},
                "storageClassName": claim["spec"]["storageClassName"],
            },
        }
        admin.create("/api/v1/persistentvolumes", volume)


def _start_process(pod: Object) -> None:
    if command := pod["metadata"].get("annotations", {}).get(PROCESS_ANNOTATION):
        subprocess.Popen(["sh", "-c", command])


def _record_containers(pod: Object) -> None:
    """Keep what ``crictl ps --all --output json`` would list of a pod (k8s.io/cri-api, message ``Container``)."""
    metadata = pod["metadata"]
    labels = {f"io.kubernetes.pod.{key}": metadata[key] for key in ("namespace", "name", "uid")}

    with _CONTAINERS.open("a") as file:
        for container in pod["spec"]["containers"]:
            listed = {
                "metadata": {"name": container["name"]},
                "image": {"userSpecifiedImage": container["image"]},
                "createdAt": str(time.time_ns()),
                "labels": labels,
            }
            file.write(f"{json.dumps(listed)}\n")


def _list_containers() -> None:
    lines = _CONTAINERS.read_text().splitlines() if _CONTAINERS.exists() else []
    json.dump({"containers": [json.loads(line) for line in lines]}, sys.stdout)


def _status_after_start(pod: Object) -> Object:
    if pod["spec"]["restartPolicy"] != "Always":
        return {"phase": "Failed", "message": "a hollow node runs no containers"}

    running = {"imageID": "", "ready": True, "restartCount": 0, "state": {"running": {"startedAt": _now()}}}
    return {
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": _now()}],
        "containerStatuses": [
            {"name": container["name"], "image": container["image"], **running}
            for container in pod["spec"]["containers"]
        ],
    }


def _parse_taint(text: str) -> Object:
    """Parse ``KEY[=VALUE]:EFFECT``."""
    pair, _, effect = text.rpartition(":")
    key, _, value = pair.partition("=")

    return {"key": key, "value": value, "effect": effect}


def _now() -> str:
    return f"{datetime.now(UTC):%FT%TZ}"


if __name__ == "__main__":
    if sys.argv[1] == "kubectl":
        kubectl.exec_kubectl(sys.argv[2:])
    if sys.argv[1:] == ["crictl", "ps", "--all", "--output", "json"]:
        _list_containers()
        sys.exit(0)

    agent.start_agent = HollowKubelet  # type: ignore[assignment]  # its caller uses only refresh()
    sys.exit(k3s_command.main())

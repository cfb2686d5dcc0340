"""A stand-in for the controller of Hetzner's CSI driver, with its provisioner and attacher.

It follows github.com/hetznercloud/csi-driver: the handle is the volume's id, a volume is bound to its location, and it
is not attached while another server has it. A volume's files move between nodes as a tar archive.
"""

from __future__ import annotations

import logging
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.kubeconfig import parse_remote_kubeconfig
from drkit.cluster.kube.transport import DEFAULT_LIMITS, FAIL_FAST_LIMITS, RequestLimits
from drkit.cluster.workloads import claims
from drkit.common.errors import DrkitError
from drkit.sources.volumes import claim_access
from drkit.sources.volumes.steps import SELECTED_NODE
from drkit_lab.hetzner_api.project_state import SimulatedProject
from drkit_lab.k3s.standin.agent import PAUSE_IMAGE
from drkit_lab.topology import docker_name

DRIVER = "csi.hetzner.cloud"
ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
_DISKS = "/var/lib/csi-stand-in"
_KUBECONFIG = Path("/etc/rancher/k3s/k3s.yaml")
_log = logging.getLogger(__name__)


class CsiController:
    """Serves the volumes of a simulated project to one cluster at a time."""

    def __init__(self, lab: str, project: SimulatedProject) -> None:
        self._lab = lab
        self._project = project
        self._archives: dict[int, bytes] = {}
        self.volumes = project.resources["volumes"]

    def servers(self) -> dict[str, dict[str, Any]]:
        with self._project.lock:
            return {server["name"]: server for server in self._project.resources["servers"].values()}

    def _find_server(self, planned: str) -> str:
        """Return the name of a server, to which a restore adds a suffix, or an empty string."""
        return next((name for name in self.servers() if name.startswith(planned)), "")

    def connect(self, planned: str, limits: RequestLimits = DEFAULT_LIMITS) -> KubeClient:
        server = self._find_server(planned)
        address = self.servers()[server]["public_net"]["ipv4"]["ip"]
        content = self._run(server, f"cat {_KUBECONFIG}")
        return connect(parse_remote_kubeconfig(_KUBECONFIG, content, f"https://{address}:6443"), limits)

    @contextmanager
    def serving(self, server: str) -> Iterator[None]:
        """Serve the cluster of a server, which need not exist yet."""
        done = threading.Event()
        thread = threading.Thread(target=self._serve, args=(server, done))
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def save(self, volume: int) -> None:
        """Copy an attached volume's files, so that they outlive its server."""
        (node,) = (name for name, server in self.servers().items() if server["id"] == self.volumes[volume]["server"])
        self._archives[volume] = self._run(node, f"tar -cS --format=posix --numeric-owner -C {_DISKS} {volume}")

    def _serve(self, server: str, done: threading.Event) -> None:
        api = None
        while not done.wait(1 if api else 3):
            if not self._find_server(server):
                continue
            try:
                api = api or self.connect(server, FAIL_FAST_LIMITS)
                self._reconcile(api)
            except (DrkitError, subprocess.SubprocessError) as error:
                _log.warning("CSI stand-in: %s", error)
                api = None

    def _reconcile(self, api: KubeClient) -> None:
        volumes = {fields.name(volume): volume for volume in api.get(claims.VOLUMES)["items"]}
        for claim in api.get(claims.CLAIMS)["items"]:
            annotations = fields.mapping(claim, "metadata", "annotations")
            name = f"pvc-{claim['metadata']['uid']}"
            is_requested = annotations.get("volume.kubernetes.io/storage-provisioner") == DRIVER
            is_provisioned = claim["spec"].get("volumeName") or name in volumes
            if is_requested and SELECTED_NODE in annotations and not is_provisioned:
                api.create(claims.VOLUMES, self._provision(name, claim, annotations[SELECTED_NODE]))

        for attachment in api.get(ATTACHMENTS)["items"]:
            handle = fields.text(
                volumes, attachment["spec"]["source"]["persistentVolumeName"], "spec", "csi", "volumeHandle"
            )
            if handle and int(handle) in self.volumes:
                self._attach_or_detach(api, attachment, int(handle))

    def _provision(self, name: str, claim: Object, node: str) -> Object:
        location = self.servers()[node]["location"]
        with self._project.lock:
            existing = next((volume for volume in self.volumes.values() if volume["name"] == name), None)
            volume = existing or self._project.add("volumes", {"name": name}, server=None, location=location)

        affinity = {"key": f"{DRIVER}/location", "operator": "In", "values": [location["name"]]}
        reference = {key: claim["metadata"][key] for key in ("namespace", "name", "uid")}
        return {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}},
            "spec": {
                "accessModes": claim["spec"]["accessModes"],
                "capacity": claim["spec"]["resources"]["requests"],
                "storageClassName": claim["spec"]["storageClassName"],
                "persistentVolumeReclaimPolicy": "Delete",
                "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", **reference},
                "csi": {"driver": DRIVER, "volumeHandle": str(volume["id"]), "fsType": "ext4"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [affinity]}]}},
            },
        }

    def _attach_or_detach(self, api: KubeClient, attachment: Object, handle: int) -> None:
        path = f"{ATTACHMENTS}/{fields.name(attachment)}"
        node = attachment["spec"]["nodeName"]
        volume = self.volumes[handle]
        server = self.servers()[node]["id"]

        if attachment["metadata"].get("deletionTimestamp"):
            if volume["server"] == server:
                self.save(handle)
                self._run(node, f"rm -r {_DISKS}/{handle}")
                volume["server"] = None
            api.patch(path, {"metadata": {"finalizers": None}})
        elif not attachment["status"]["attached"] and volume["server"] in {None, server}:
            api.patch(path, {"metadata": {"finalizers": ["external-attacher/csi-hetzner-cloud"]}})

            # The real k3s has this image. Without it, the temporary pod would contact a registry.
            tag = f"k3s ctr images tag --force {PAUSE_IMAGE} {claim_access._IMAGE}"
            self._run(node, f"{{ [ -d {_DISKS} ] || {tag}; }} && mkdir -p {_DISKS}/{handle}/lost+found")

            if volume["server"] is None and handle in self._archives:
                self._run(node, f"tar -x -C {_DISKS}", self._archives[handle])

            volume["server"] = server
            api.patch(f"{path}/status", {"status": {"attached": True}})

    def _run(self, node: str, script: str, stdin: bytes = b"") -> bytes:
        argv = ["docker", "exec", "-i", docker_name(self._lab, node), "sh", "-c", script]
        return subprocess.run(argv, input=stdin, capture_output=True, timeout=120, check=True).stdout

"""Boot the cluster of a history, and wait until it has settled."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from drkit_lab.k3s.standin import paths
from drkit_lab.k3s.standin.api_clients import NodeApiClient, NodeApiError
from drkit_lab.packages import ensure_debian_files
from tests.histories.rig import forked_agent, kubelet, local_path
from tests.histories.rig.api import Object, OwnersClient, watch
from tests.support import ROOT
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.kube.database_servers import MARIADB
from tests.support.waiting import until

SERVER = "one"
WORKER = "two"
RETAINING_CLASS = "local-path-retain"
MARIADB_ON_NODE = "/usr/local/mariadb"
DATABASE_ACCOUNT = "database:*:999:999::/tmp:/bin/sh\n"

_TOKEN = "a-token"
_AGENT_UNIT = f"[Service]\nExecStart=env -i {sys.executable} -m {forked_agent.__name__}\n"
_SETTLE_SECONDS = 120
_CRASH_LOOP_RESTARTS = 2
_STUCK_SECONDS = 2.0
"""A pod that has no node after this time counts as one that cannot get any."""

# The controllers' limits on requests would make many applications wait for each other.
_CONTROLLER_OPTIONS = ["leader-elect=false", "kube-api-qps=500", "kube-api-burst=500"]
_SERVER_SETTINGS = {
    "cluster-init": True,
    "token": _TOKEN,
    "disable": ["coredns"],
    "etcd-arg": ["unsafe-no-fsync=true"],
    "kube-scheduler-arg": _CONTROLLER_OPTIONS,
    "kube-controller-manager-arg": [*_CONTROLLER_OPTIONS, "pvclaimbinder-sync-period=1s"],
    # The kubelet's stand-in speaks WebSocket, and no SPDY.
    "kube-apiserver-arg": ["feature-gates=TranslateStreamCloseWebsocketRequests=false"],
}


class Cluster:
    """Production: a server, and perhaps a worker."""

    def __init__(self, network: HollowNetwork) -> None:
        self._network = network
        self._unscheduled_since: dict[str, float] = {}

        self.nodes: dict[str, HollowServer] = {}
        self.disks: dict[str, Path] = {}
        """The root directory of each living node."""

        self.server = self._boot(SERVER)
        self.server.start_k3s(_SERVER_SETTINGS)
        self.api = connect(self.server)

        self._control("persistentvolumeclaims", local_path.provision)
        self._control("persistentvolumes", local_path.reclaim)
        self._add_retaining_class()
        self._wait_for_node(SERVER)

        # k3s labels its node some time after it has registered.
        until(lambda: self.server.objects("nodes --selector=node-role.kubernetes.io/control-plane"), _SETTLE_SECONDS)

    def add_worker(self) -> None:
        settings = {"server": f"https://{self.server.address}:6443", "token": _TOKEN}
        self._boot(WORKER).start_k3s(settings, "k3s-agent")
        self._wait_for_node(WORKER)

    def lose_worker(self) -> None:
        """Cut the worker's power, and remove its Node and its pods as the owner would."""
        del self.disks[WORKER]
        self.nodes.pop(WORKER).lose()

        self.api.delete(f"/api/v1/nodes/{WORKER}")
        self.kubectl("delete", "pods", "--all-namespaces", "--force", f"--field-selector=spec.nodeName={WORKER}")

    def install_mariadb(self) -> None:
        for disk in self.disks.values():
            target = disk / MARIADB_ON_NODE.removeprefix("/")
            if not target.exists():
                shutil.copytree(mariadb_prefix(), target, symlinks=True)

    def kubectl(self, *arguments: str) -> None:
        self.server.run(shlex.join([paths.program("kubectl"), f"--kubeconfig={paths.KUBECONFIG}", *arguments]))

    def list(self, path: str) -> list[Object]:
        """Return the current objects of a collection."""
        listing = self.api.get(path)
        assert listing is not None
        return [*listing["items"]]

    def run_in_pod(self, namespace: str, workload: str, script: str) -> bool:
        """Return whether a running pod of the workload has run the script to its end."""
        for name, disk in self.disks.items():
            for entrance in (disk / kubelet.ENTRANCES.relative_to("/") / namespace).glob(f"{workload}-*"):
                argv = ["nsenter", f"--target={self.nodes[name].pid}", "--mount", "--pid"]
                argv += ["sh", f"/{entrance.relative_to(disk)}", "sh", "-ec", script]
                return subprocess.run(argv, capture_output=True, check=False).returncode == 0

        return False

    def settle(self) -> None:
        """Wait until the controllers, the kubelets and the provisioner have nothing more to do."""
        try:
            until(lambda: not any(self._unsettled()), _SETTLE_SECONDS, every=0.5)
        except AssertionError as error:
            raise AssertionError(f"the cluster does not settle: {', '.join(self._unsettled())}") from error

    def _unsettled(self) -> Iterator[str]:
        """Yield what is still changing. Causes come before their effects, so that no change slips through."""
        for namespace in self.list("/api/v1/namespaces"):
            if _is_deleted(namespace):
                yield _describe("namespace", namespace)

        owners = set[str]()
        for kind in ("deployments", "replicasets", "statefulsets"):
            for workload in self.list(f"/apis/apps/v1/{kind}"):
                owners.add(workload["metadata"]["uid"])
                if not _has_its_pods(workload) or _awaits_collection(workload, owners):
                    yield _describe(kind, workload)

        pods = self.list("/api/v1/pods")
        for pod in pods:
            if _is_deleted(pod) or _awaits_collection(pod, owners) or not (_is_ready(pod) or self._is_stuck(pod)):
                yield _describe("pod", pod)

        yield from self._unsettled_storage(pods)

    def _unsettled_storage(self, pods: Sequence[Object]) -> Iterator[str]:
        claims = {claim["metadata"]["uid"]: claim for claim in self.list("/api/v1/persistentvolumeclaims")}
        for claim in claims.values():
            if _is_deleted(claim) and not any(_holds(pod, claim) for pod in pods):
                yield _describe("claim", claim)

        for volume in self.list("/api/v1/persistentvolumes"):
            is_bound = volume["status"].get("phase") == "Bound"
            has_lost_claim = is_bound and volume["spec"].get("claimRef", {}).get("uid") not in claims
            if has_lost_claim or local_path.awaits_removal(volume, self.disks):
                yield _describe("volume", volume)

    def _is_stuck(self, pod: Object) -> bool:
        if pod["spec"].get("nodeName") in self.disks:
            containers = pod["status"].get("containerStatuses", ())
            is_crashing = any(container["restartCount"] >= _CRASH_LOOP_RESTARTS for container in containers)
            return is_crashing or self._lacks_directory(pod)

        since = self._unscheduled_since.setdefault(pod["metadata"]["uid"], time.monotonic())
        return time.monotonic() - since > _STUCK_SECONDS

    def _lacks_directory(self, pod: Object) -> bool:
        """Return whether the directory of one of a pod's claims is gone, so that no kubelet can start the pod."""
        disk = self.disks[pod["spec"]["nodeName"]]

        for volume in self.list("/api/v1/persistentvolumes"):
            claim = volume["spec"].get("claimRef")
            is_mounted = volume["status"].get("phase") == "Bound" and _holds(pod, {"metadata": claim})
            if is_mounted and not local_path.directory_of(volume, disk).exists():
                return True

        return False

    def _boot(self, name: str) -> HollowServer:
        node = self._network.boot(name)
        node.run("cat >/usr/local/bin/k3s", f'#!/bin/sh\nexec {sys.executable} -m {kubelet.__name__} "$@"\n')
        node.run("cat >>/etc/passwd", DATABASE_ACCOUNT)

        client = f"{sys.executable} -IS {ROOT}/tests/support/forked_borg/client.py {forked_agent.SOCKET}"
        node.run(
            f"install /dev/stdin {forked_agent.PYTHON}", f'#!/bin/sh\nLC_CTYPE=C.UTF-8 exec {client} /bin/false "$@"\n'
        )
        node.run("cat >/etc/systemd/system/forked-agent.service && systemctl start forked-agent", _AGENT_UNIT)

        self.nodes[name] = node
        self.disks[name] = _disk_of(node)
        return node

    def _wait_for_node(self, name: str) -> None:
        def accepts_pods() -> bool:
            node = self.api.get(f"/api/v1/nodes/{name}")
            return node is not None and not node["spec"].get("taints")

        until(accepts_pods, _SETTLE_SECONDS, every=0.25)

    def _add_retaining_class(self) -> None:
        storage_class = {
            "metadata": {"name": RETAINING_CLASS},
            "provisioner": local_path.PROVISIONER,
            "reclaimPolicy": "Retain",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        self.api.create("/apis/storage.k8s.io/v1/storageclasses", storage_class)

    def _control(self, collection: str, react: Callable[[NodeApiClient, Mapping[str, Path], Object], None]) -> None:
        def react_to_changes() -> None:
            for change, item in watch(self.api, f"/api/v1/{collection}?watch=true", self._is_running):
                with suppress(NodeApiError, OSError):
                    if change != "DELETED":
                        react(self.api, self.disks, item)

        threading.Thread(target=react_to_changes, daemon=True).start()

    def _is_running(self) -> bool:
        return self.disks[SERVER].exists()


def boot_staging(network: HollowNetwork) -> HollowServer:
    """Return the server of another cluster, which has only an API."""
    server = network.boot("staging")
    switches = {"disable-agent": True, "disable-scheduler": True, "disable-controller-manager": True}
    server.start_k3s({**_SERVER_SETTINGS, **switches})

    return server


def connect(server: HollowServer) -> NodeApiClient:
    """Return the administrator's client."""
    certificates = _disk_of(server) / paths.TLS.relative_to("/")
    url = f"https://{server.address}:6443"

    return OwnersClient(url, certificates / "server-ca.crt", certificates / "client-admin")


@cache
def mariadb_prefix() -> Path:
    """Return the directory with the ``bin``, ``sbin`` and ``lib`` of Debian's MariaDB. The first call downloads it."""
    root = ensure_debian_files("mariadb-10.11", MARIADB, "bookworm")

    for library in root.glob("lib/*-linux-gnu/*.so.*"):
        with suppress(FileExistsError):
            (root / "usr" / library.relative_to(root)).hardlink_to(library.resolve())

    return root / "usr"


def _disk_of(node: HollowServer) -> Path:
    return Path(f"/proc/{node.pid}/root")


def _describe(kind: str, item: Object) -> str:
    return f"{kind} {item['metadata'].get('namespace', '-')}/{item['metadata']['name']} {json.dumps(item['status'])}"


def _is_deleted(item: Object) -> bool:
    return "deletionTimestamp" in item["metadata"]


def _awaits_collection(item: Object, owners: Collection[str]) -> bool:
    """Return whether the workload that owns an object is gone, so that the garbage collector will delete it."""
    references = item["metadata"].get("ownerReferences", ())
    workloads = [owner for owner in references if owner["kind"] in {"Deployment", "ReplicaSet", "StatefulSet"}]

    return any(owner["uid"] not in owners for owner in workloads)


def _holds(pod: Object, claim: Object) -> bool:
    is_neighbor = pod["metadata"]["namespace"] == claim["metadata"]["namespace"]
    names = [volume.get("persistentVolumeClaim", {}).get("claimName") for volume in pod["spec"].get("volumes", ())]

    return is_neighbor and "nodeName" in pod["spec"] and claim["metadata"]["name"] in names


def _is_ready(pod: Object) -> bool:
    return any(container["ready"] for container in pod["status"].get("containerStatuses", ()))


def _has_its_pods(workload: Object) -> bool:
    status = workload["status"]
    is_noticed = status.get("observedGeneration") == workload["metadata"]["generation"]

    return bool(is_noticed and status.get("replicas", 0) == workload["spec"]["replicas"])

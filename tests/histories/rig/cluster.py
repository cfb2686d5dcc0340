"""Boot the cluster of a history, and wait until it has settled."""

from __future__ import annotations

import json
import shlex
import shutil
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from drkit_lab.k3s.standin import paths
from drkit_lab.k3s.standin.api_clients import NodeApiClient, NodeApiError
from drkit_lab.packages import ensure_debian_files
from tests.histories.rig import local_path
from tests.histories.rig.api import Object, OwnersClient
from tests.histories.rig.machines import Machine, Provider
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.kube.database_servers import MARIADB
from tests.support.waiting import until

SERVER = "one"
WORKER = "two"
NODE_NAMES = (SERVER, WORKER, "three")
RETAINING_CLASS = "local-path-retain"
MARIADB_ON_NODE = "/usr/local/mariadb"
PLACE_LABEL = "histories/place"
"""The owner's own label. Its value is the first name of a node, and stays with each replacement."""

_TOKEN = "a-token"
_SETTLE_SECONDS = 120
_CRASH_LOOP_RESTARTS = 2
_STUCK_SECONDS = 2.0
"""A pod that has no node after this time counts as one that cannot get any."""

# The controllers' limits on requests would make many applications wait for each other.
_CONTROLLER_OPTIONS = ["kube-api-qps=500", "kube-api-burst=500"]
_MANAGER_OPTIONS = ["pvclaimbinder-sync-period=1s", "node-monitor-period=1s", "node-monitor-grace-period=12s"]
_ETCD_SETTINGS = {"cluster-init": True, "etcd-arg": ["unsafe-no-fsync=true"]}
_SERVER_SETTINGS = {
    "token": _TOKEN,
    "disable": ["coredns"],
    # The kubelet's stand-in speaks WebSocket, and no SPDY.
    "kube-apiserver-arg": ["feature-gates=TranslateStreamCloseWebsocketRequests=false"],
}


@dataclass(frozen=True, kw_only=True)
class Shape:
    servers: int = 1
    workers: int = 0
    has_etcd: bool = True
    """Otherwise the datastore is SQLite."""


class Cluster:
    """Production. It has no node before ``start``."""

    provider: Provider
    api: NodeApiClient
    server: HollowServer
    """The k3s server that ``api`` leads to."""

    def __init__(self) -> None:
        self._unscheduled_since: dict[str, float] = {}

        self.members: dict[str, Machine] = {}
        """The machine of each node, by the hostname with which volumes select it."""
        self.disks: dict[str, Path] = {}
        """The root directory of each living node."""

    @property
    def nodes(self) -> dict[str, HollowServer]:
        return {name: self.members[name].server for name in self.disks}

    def start(self, provider: Provider, shape: Shape) -> None:
        self.provider = provider
        names = NODE_NAMES[: shape.servers + shape.workers]

        # Only several servers need a leader, and a missed lease would restart k3s.
        controllers = [*_CONTROLLER_OPTIONS, f"leader-elect={shape.servers > 1}"]
        server_settings = {
            **_SERVER_SETTINGS,
            **(_ETCD_SETTINGS if shape.has_etcd else {}),
            "kube-scheduler-arg": controllers,
            "kube-controller-manager-arg": [*controllers, *_MANAGER_OPTIONS],
        }

        self.server = self._start_node(SERVER, "k3s", server_settings)
        self.api = connect(self.server)
        local_path.grant_access(self.api)
        self._add_retaining_class()

        joining = self._joining_settings()
        for name in names[1 : shape.servers]:
            self._start_node(name, "k3s", {**server_settings, "cluster-init": False, **joining})
        for name in names[shape.servers :]:
            self._start_node(name, "k3s-agent", joining)

        for name in names:
            self._wait_for_node(name)

        # k3s labels its node some time after it has registered.
        servers = "/api/v1/nodes?labelSelector=node-role.kubernetes.io/control-plane"
        until(lambda: len(self.list(servers)) == shape.servers, _SETTLE_SECONDS, every=0.25)

    def add_worker(self) -> None:
        self._start_node(WORKER, "k3s-agent", self._joining_settings())
        self._wait_for_node(WORKER)

    def _joining_settings(self) -> Object:
        return {"server": f"https://{self.server.private_address or self.server.address}:6443", "token": _TOKEN}

    def locate(self) -> bool:
        """Find the cluster's API server and its machines, which drkit may have replaced. Return whether it has an API.

        If two clusters answer, the one on the newer machine counts.
        """
        for machine in reversed(self.provider.machines):
            if not (machine.answers and machine.is_server):
                continue

            with suppress(NodeApiError, OSError):
                api = connect(machine.server)
                nodes = (api.get("/api/v1/nodes") or {})["items"]

                self.api = api
                self.server = machine.server
                self._find_members(nodes)
                return True

        return False

    def _find_members(self, nodes: Sequence[Object]) -> None:
        # A replacement may have the address of a machine that is off.
        machines = sorted(self.provider.machines, key=lambda machine: machine.server.is_on)
        by_address = {address: machine for machine in machines for address in machine.addresses}

        self.members.clear()
        for node in nodes:
            addresses = [item["address"] for item in node["status"].get("addresses", ())]
            if machine := next((by_address[address] for address in addresses if address in by_address), None):
                self.members[node["metadata"]["labels"][local_path.HOSTNAME_LABEL]] = machine

        self.disks.clear()
        self.disks.update({name: machine.root for name, machine in self.members.items() if machine.server.is_on})

    def ready_members(self) -> Collection[Machine]:
        """Return the machines whose nodes the API server reports as ready."""
        ready = [node["metadata"]["labels"] for node in self.list("/api/v1/nodes") if is_node_ready(node)]
        names = {labels[local_path.HOSTNAME_LABEL] for labels in ready}

        return [machine for name, machine in self.members.items() if name in names]

    def lose_worker(self) -> None:
        """Cut the worker's power, and remove its Node and its pods as the owner would."""
        del self.disks[WORKER]
        self.members.pop(WORKER).server.lose()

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
        for name in self.disks:
            if (namespace, workload) in self.members[name].running_pods():
                return self.members[name].run_in_pod(namespace, workload, script)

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
            has_started = _is_ready(pod) or pod["status"]["phase"] == "Failed"  # as that of a Job on a hollow node does
            if _is_deleted(pod) or _awaits_collection(pod, owners) or not (has_started or self._is_stuck(pod)):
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

    def _start_node(self, name: str, unit: str, settings: Object) -> HollowServer:
        machine = self.provider.order(name)
        server = machine.server

        own: Object = {"node-label": [f"{PLACE_LABEL}={name}"]}
        if server.private_address:
            own["node-ip"] = server.private_address
        if server.private_address and unit == "k3s":
            own["tls-san"] = [server.address]
        server.start_k3s({**settings, **own}, unit)

        self.members[name] = machine
        self.disks[name] = machine.root
        return server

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


def boot_staging(network: HollowNetwork) -> HollowServer:
    """Return the server of another cluster, which has only an API."""
    server = network.boot("staging")
    switches = {"disable-agent": True, "disable-scheduler": True, "disable-controller-manager": True}
    server.start_k3s({**_SERVER_SETTINGS, **_ETCD_SETTINGS, **switches})

    return server


def connect(server: HollowServer) -> NodeApiClient:
    """Return the administrator's client."""
    certificates = server.disk / paths.TLS.relative_to("/")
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


def is_node_ready(node: Object) -> bool:
    return any(item["type"] == "Ready" and item["status"] == "True" for item in node["status"].get("conditions", ()))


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

"""The ``k3s`` command of a node: a stand-in for the kubelet that runs the pods of histories.

Such a pod is process 1 of its own namespaces, in its own cgroup, and has its volumes as bind mounts. Its image is the
node's ``/usr``. It has no network. In place of a Service, the pods of one namespace and node share ``/run/sockets``.
All other pods stay hollow.

As with the real kubelet, a container outlives k3s. The next start of k3s adopts it, or ends it if its pod is missing.
"""

from __future__ import annotations

import json
import os
import secrets
import select
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from io import BufferedReader
from pathlib import Path
from typing import IO, cast
from urllib.parse import parse_qs, urlsplit

from drkit.common.system_calls import pidfd_open
from drkit_lab.k3s.standin import agent, k3s_command, kubectl, paths, startup
from drkit_lab.k3s.standin.api_clients import NodeApiError
from drkit_lab.k3s.standin.settings import StandInSettings
from tests.histories.rig import local_path
from tests.histories.rig.api import Object, watch
from tests.support.hollow.node_agent import HollowKubelet, _now

# The API server passes a command in the query of the request. websockets reads its limit when it is imported.
os.environ["WEBSOCKETS_MAX_LINE_LENGTH"] = "1000000"

from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response
from websockets.sync.server import ServerConnection, serve
from websockets.typing import Subprotocol

IMAGE_PREFIX = "histories/"
ENTRANCES = Path("/run/pods")
"""Has a script ``NAMESPACE/POD`` for each running pod, which runs its arguments in the container."""
SOCKETS = Path("/run/sockets")
"""Has a directory for each namespace. A pod with a readiness probe is ready once a socket there accepts connections."""
LOGS = Path("/var/log/pods")
STARTS = Path("/var/log/container-starts.jsonl")
"""Has a line for each start of a container, with its image and the files that its volumes had."""

KILL_ALL_SCRIPT = f"""#!/bin/sh
systemctl stop k3s k3s-agent
find /sys/fs/cgroup/kubepods -name cgroup.procs -exec cat {{}} + | xargs -r kill -KILL
rm -rf {ENTRANCES}
"""
"""A stand-in for the ``k3s-killall.sh`` of k3s's installer."""

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""What containerd sets if an image has no PATH."""
_POD_DIRECTORIES = paths.KUBELET_STATE / "pods"
_PORT = 10250
_STARTUP_SECONDS = 15.0
_RECONCILE_SECONDS = 10.0
_HEARTBEAT_SECONDS = 3.0
_RESTART_SECONDS = 1.0
_PROBE_SECONDS = 0.1

# The channels of Kubernetes' protocol v5.channel.k8s.io.
_STDOUT = b"\x01"
_STDERR = b"\x02"
_STATUS = b"\x03"
_CLOSE = b"\xff"


class Kubelet(HollowKubelet):
    def __init__(self, settings: StandInSettings, node: agent.AgentNode, api: str, children: object) -> None:
        super().__init__(settings, node, api, children)
        self._pods: dict[str, Pod] = {}
        self._started = time.monotonic()

        threading.Thread(target=self._watch_pods, daemon=True).start()
        threading.Thread(target=self._send_heartbeats, daemon=True).start()
        threading.Thread(target=_serve_exec, args=(node.address,), daemon=True).start()
        local_path.start(self._admin or self._kube, node.name)

    def refresh(self) -> None:
        if not self._is_registered:
            self._register()
            self._report_node_status()
            self._is_registered = True

        # Once k3s's stand-in has set up the cluster, its frequent passes only take time from drkit.
        if time.monotonic() > self._started + _STARTUP_SECONDS:
            startup._RECONCILE_SECONDS = _RECONCILE_SECONDS

    def _send_heartbeats(self) -> None:
        while True:
            with suppress(NodeApiError):
                self._report_node_status()
            time.sleep(_HEARTBEAT_SECONDS)

    def _watch_pods(self) -> None:
        collection = f"/api/v1/pods?fieldSelector=spec.nodeName={self._node.name}"

        def before_each_watch() -> bool:
            with suppress(NodeApiError, OSError):
                self._remove_orphans({pod["metadata"]["uid"] for pod in self._get(collection)["items"]})
            return True

        for change, pod in watch(self._kube, f"{collection}&watch=true", before_each_watch):
            with suppress(NodeApiError, OSError):  # the pod is gone already
                self._follow(pod, is_gone=change == "DELETED")

    def _remove_orphans(self, uids: set[str]) -> None:
        """End the pods that were deleted while this node was not watching."""
        for uid in (self._pods.keys() | Container.read_all().keys()) - uids:
            self._end_pod(uid)

    def _end_pod(self, uid: str) -> None:
        if uid in self._pods and self._pods[uid].is_alive():
            self._pods[uid].stop()
        else:
            _remove_pod(uid)

    def _follow(self, pod: Object, *, is_gone: bool) -> None:
        uid = pod["metadata"]["uid"]
        is_ending = is_gone or "deletionTimestamp" in pod["metadata"]
        is_supervised = uid in self._pods and self._pods[uid].is_alive()

        if not pod["spec"]["containers"][0]["image"].startswith(IMAGE_PREFIX):
            if not is_gone:
                self._sync_pod(pod)
        elif is_ending:
            self._end_pod(uid)
            if not (is_supervised or is_gone):
                self.confirm_deletion(pod)
        elif is_supervised:
            self._pods[uid].correct_status(pod["status"])
        else:
            self._pods[uid] = Pod(self, pod)
            self._pods[uid].start()

    def confirm_deletion(self, pod: Object) -> None:
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
        with suppress(NodeApiError):
            self._kube._json("DELETE", _path_of(pod), options)


@dataclass(frozen=True, kw_only=True)
class Container:
    """The last container of a pod. Its record outlives k3s, and is removed with the pod."""

    id: str
    pid: int
    cgroup: str
    entrance: str
    listing: Object
    """What ``crictl ps`` shows (k8s.io/cri-api, message ``Container``)."""

    @classmethod
    def read_all(cls) -> dict[str, Container]:
        """Return the containers by the UIDs of their pods."""
        containers = {}
        for file in _POD_DIRECTORIES.glob("*/container.json"):
            with suppress(FileNotFoundError):
                containers[file.parent.name] = cls(**json.loads(file.read_text()))

        return containers

    def record(self, uid: str) -> None:
        new = _POD_DIRECTORIES / uid / "container.new"
        new.parent.mkdir(parents=True, exist_ok=True)
        new.write_text(json.dumps(asdict(self)))
        new.replace(new.with_suffix(".json"))

    @property
    def is_running(self) -> bool:
        processes = Path(self.cgroup, "cgroup.procs")
        return processes.exists() and str(self.pid) in processes.read_text().split()

    def wait(self, seconds: float | None = None) -> None:
        """Wait for the exit of process 1. It need not be a child of this process."""
        with suppress(ProcessLookupError), os.fdopen(pidfd_open(self.pid)) as process:
            select.select([process], [], [], seconds)

    def stop(self, stop_signal: signal.Signals, seconds: float) -> None:
        for number in (stop_signal, signal.SIGKILL):
            with suppress(ProcessLookupError):
                if self.is_running:
                    os.kill(self.pid, number)
                    self.wait(seconds)

        # A pod of a StatefulSet may have a successor of its name by now.
        with suppress(FileNotFoundError):
            if self.cgroup in Path(self.entrance).read_text():
                Path(self.entrance).unlink()


def _remove_pod(uid: str) -> None:
    if (_POD_DIRECTORIES / uid).exists() and (container := Container.read_all().get(uid)):
        container.stop(signal.SIGTERM, _RESTART_SECONDS)
        shutil.rmtree(_POD_DIRECTORIES / uid, ignore_errors=True)


def _path_of(pod: Object) -> str:
    return f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{pod['metadata']['name']}"


class Pod(threading.Thread):
    """Restarts a pod's only container until the pod is deleted."""

    def __init__(self, kubelet: Kubelet, pod: Object) -> None:
        super().__init__(daemon=True)
        self._kubelet = kubelet
        self._pod = pod
        self._container = pod["spec"]["containers"][0]

        self._uid = pod["metadata"]["uid"]
        self._namespace = pod["metadata"]["namespace"]
        self._entrance = ENTRANCES / self._namespace / pod["metadata"]["name"]

        self._is_deleted = threading.Event()
        self._should_end = threading.Event()
        self._restarts = 0
        self._status: Object = {}
        self._status_lock = threading.Lock()

    def stop(self) -> None:
        self._is_deleted.set()
        self._should_end.set()

    def run(self) -> None:
        while not self._is_deleted.is_set():
            with suppress(NodeApiError, FileNotFoundError):  # a pod whose volume is missing stays Pending
                self._run_container()
            self._is_deleted.wait(_RESTART_SECONDS)

        _remove_pod(self._uid)
        self._kubelet.confirm_deletion(self._pod)

    def correct_status(self, stored: Object) -> None:
        """Report the status again if a report has failed, or if the node controller has marked the pod as not ready."""
        with self._status_lock:
            if self._status and _summarize(stored) != _summarize(self._status):
                self._send_status()

    def _run_container(self) -> None:
        container = Container.read_all().get(self._uid)
        if container is None or not container.is_running:
            container = self._start_container()

        exit_watch = threading.Thread(target=self._notice_exit, args=(container,), daemon=True)
        exit_watch.start()

        # PostgreSQL's image declares SIGINT as its stop signal.
        stop_signal = signal.SIGINT if "postgres" in self._container["image"] else signal.SIGTERM
        try:
            self._supervise(container.id)
        finally:
            container.stop(stop_signal, self._pod["spec"]["terminationGracePeriodSeconds"])
            exit_watch.join()

        if not self._is_deleted.is_set():
            self._should_end.clear()
            self._restarts += 1
            self._report(container.id, {"waiting": {"reason": "CrashLoopBackOff"}}, is_ready=False)

    def _start_container(self) -> Container:
        container_id = secrets.token_hex(32)
        cgroup = Path("/sys/fs/cgroup/kubepods", f"pod{self._uid}", container_id)
        mounts = self._mounts()

        for directory in (cgroup, LOGS, self._entrance.parent):
            directory.mkdir(parents=True, exist_ok=True)

        files = [file.name for _option, source, _target in mounts for file in Path(source).iterdir()]
        with STARTS.open("a") as starts:
            starts.write(
                json.dumps({"namespace": self._namespace, "image": self._container["image"], "files": files}) + "\n"
            )

        variables = [f"{variable['name']}={variable['value']}" for variable in self._container.get("env", ())]
        prefix = f"echo $$ >{cgroup}/cgroup.procs && exec env -i PATH={_PATH} {shlex.join(variables)}"
        log = LOGS / f"{self._namespace}_{self._entrance.name}"
        argv = self._sandbox_command([word for mount in mounts for word in mount])
        script = f"{prefix} {shlex.join(argv)} 3>&1 >>{log} 2>&1"

        sandbox = subprocess.Popen(["sh", "-c", script], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        assert sandbox.stdout is not None
        pid = json.loads(sandbox.stdout.readline())["child-pid"]
        threading.Thread(target=sandbox.communicate, daemon=True).start()

        container = Container(
            id=container_id, pid=pid, cgroup=str(cgroup), entrance=str(self._entrance), listing=self._listing()
        )
        container.record(self._uid)

        _wait_for_mounts(pid)
        self._entrance.write_text(f'{prefix} nsenter --target={pid} --mount --pid --net --ipc setsid "$@"')
        return container

    def _listing(self) -> Object:
        metadata = self._pod["metadata"]

        return {
            "metadata": {"name": self._container["name"]},
            "image": {"userSpecifiedImage": self._container["image"]},
            "createdAt": str(time.time_ns()),
            "labels": {f"io.kubernetes.pod.{key}": metadata[key] for key in ("namespace", "name", "uid")},
        }

    def _notice_exit(self, container: Container) -> None:
        container.wait()
        self._should_end.set()

    def _supervise(self, container_id: str) -> None:
        running = {"running": {"startedAt": _now()}}

        if "readinessProbe" in self._container:
            self._report(container_id, running, is_ready=False)
            while not _accepts_connections(SOCKETS / self._namespace):
                if self._should_end.wait(_PROBE_SECONDS):
                    return

        self._report(container_id, running, is_ready=True)
        self._should_end.wait()

    def _sandbox_command(self, mounts: list[str]) -> list[str]:
        sockets = SOCKETS / self._namespace
        sockets.mkdir(parents=True, exist_ok=True)
        sockets.chmod(0o777)

        argv = ["bwrap", "--json-status-fd", "3", "--as-pid-1", "--unshare-pid", "--unshare-net", "--unshare-ipc"]
        argv += ["--dev", "/dev", "--chmod", "1777", "/dev/shm", "--proc", "/proc"]
        argv += ["--perms", "1777", "--tmpfs", "/tmp"]

        for directory in ("/etc", "/run"):
            argv += ["--perms", "755", "--dir", directory]
        for shared in ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/alternatives", "/etc/passwd", "/etc/hosts"):
            argv += ["--ro-bind-try", shared, shared]

        return [*argv, "--bind", str(sockets), str(SOCKETS), *mounts, *self._container["command"]]

    def _mounts(self) -> list[tuple[str, str, str]]:
        """Return the option, the source and the target of each volume, for bwrap."""
        volumes = {volume["name"]: volume for volume in self._pod["spec"]["volumes"]}

        options = []
        for mount in self._container["volumeMounts"]:
            is_token = "projected" in volumes[mount["name"]]
            if is_token:
                continue

            source = self._directory_of(volumes[mount["name"]]) / mount.get("subPath", "")
            source.mkdir(exist_ok=True)
            options.append(("--ro-bind" if mount.get("readOnly") else "--bind", str(source), mount["mountPath"]))

        return options

    def _directory_of(self, volume: Object) -> Path:
        if "hostPath" in volume:
            directory = Path(volume["hostPath"]["path"])
            directory.mkdir(parents=True, exist_ok=True)
            return directory

        name = volume["persistentVolumeClaim"]["claimName"]
        claim = self._kubelet._get(f"/api/v1/namespaces/{self._namespace}/persistentvolumeclaims/{name}")
        bound = self._kubelet._get(f"/api/v1/persistentvolumes/{claim['spec']['volumeName']}")
        return Path(bound["spec"]["local"]["path"]).resolve(strict=True)

    def _report(self, container_id: str, state: Object, *, is_ready: bool) -> None:
        container = {
            "name": self._container["name"],
            "image": self._container["image"],
            "imageID": "",
            "containerID": f"containerd://{container_id}",
            "ready": is_ready,
            "restartCount": self._restarts,
            "state": state,
        }
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": _now()}

        with self._status_lock:
            self._status = {"phase": "Running", "containerStatuses": [container], "conditions": [condition]}
            self._send_status()

    def _send_status(self) -> None:
        change = {"metadata": {"uid": self._uid}, "status": self._status}
        with suppress(NodeApiError):  # the container runs on without the API server
            self._kubelet._kube.patch(f"{_path_of(self._pod)}/status", change)


def _summarize(status: Object) -> list[str]:
    ids = [container.get("containerID", "") for container in status.get("containerStatuses", ())]
    readiness = [condition["status"] for condition in status.get("conditions", ()) if condition["type"] == "Ready"]

    return [*ids, *readiness]


def _wait_for_mounts(pid: int) -> None:
    """Wait until bwrap has started the program. A command that enters earlier would see the node's files."""
    with suppress(FileNotFoundError, ProcessLookupError):  # the program has exited already
        while Path(f"/proc/{pid}/comm").read_text() == "bwrap\n":
            time.sleep(0.01)


def _accepts_connections(directory: Path) -> bool:
    for file in directory.iterdir():
        with socket.socket(socket.AF_UNIX) as probe:
            if probe.connect_ex(str(file)) == 0:
                return True

    return False


def _serve_exec(address: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(paths.AGENT / "serving-kubelet.crt", paths.AGENT / "serving-kubelet.key")

    server = serve(
        _execute,
        address,
        _PORT,
        ssl=context,
        subprotocols=[Subprotocol("v5.channel.k8s.io")],
        process_request=_refuse_missing_container,
        compression=None,
        max_size=None,
        ping_interval=None,
    )
    server.serve_forever()


def _entrance_of(request: Request) -> Path:
    _root, _verb, namespace, pod, _container = urlsplit(request.path).path.split("/")
    return ENTRANCES / namespace / pod


def _refuse_missing_container(connection: ServerConnection, request: Request) -> Response | None:
    return None if _entrance_of(request).exists() else connection.respond(500, "container not found")


def _execute(connection: ServerConnection) -> None:
    assert connection.request is not None
    query = parse_qs(urlsplit(connection.request.path).query, keep_blank_values=True)
    argv = ["sh", str(_entrance_of(connection.request)), *query["command"]]

    stdin = subprocess.PIPE if "input" in query else subprocess.DEVNULL
    child = subprocess.Popen(argv, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    if child.stdin:
        threading.Thread(target=_receive, args=(connection, child.stdin), daemon=True).start()

    errors = threading.Thread(target=_send, args=(connection, _STDERR, child.stderr))
    errors.start()
    _send(connection, _STDOUT, cast("BufferedReader", child.stdout))
    errors.join()

    with suppress(ConnectionClosed):
        connection.send(_STATUS + json.dumps(_describe_exit(child.wait())).encode())


def _receive(connection: ServerConnection, stdin: IO[bytes]) -> None:
    with suppress(ConnectionClosed, OSError), stdin:
        while not (message := connection.recv(decode=False)).startswith(_CLOSE):
            stdin.write(message[1:])
            stdin.flush()

    # Unread messages would keep the connection from closing.
    with suppress(ConnectionClosed):
        for _message in connection:
            pass


def _send(connection: ServerConnection, channel: bytes, stream: BufferedReader) -> None:
    with suppress(ConnectionClosed), stream:
        while block := stream.read1(32768):
            connection.send(channel + block)


def _describe_exit(status: int) -> Object:
    if status == 0:
        return {"status": "Success"}

    code = status if status > 0 else 128 - status
    cause = {"reason": "ExitCode", "message": str(code)}
    return {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [cause]}}


if __name__ == "__main__":
    if sys.argv[1] == "kubectl":
        kubectl.exec_kubectl(sys.argv[2:])
    if sys.argv[1:] == ["crictl", "ps", "--all", "--output", "json"]:
        json.dump({"containers": [container.listing for container in Container.read_all().values()]}, sys.stdout)
        sys.exit(0)

    agent.start_agent = Kubelet  # type: ignore[assignment]  # its caller uses only refresh()
    sys.exit(k3s_command.main())

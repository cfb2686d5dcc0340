"""The ``k3s`` command of a node: a stand-in for the kubelet that runs the pods of histories.

Such a pod is process 1 of its own namespaces, in its own cgroup, and has its volumes as bind mounts. Its image is the
node's ``/usr``. It has no network. In place of a Service, the pods of one namespace and node share ``/run/sockets``.
All other pods stay hollow.
"""

from __future__ import annotations

import json
import os
import secrets
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from typing import IO, cast
from urllib.parse import parse_qs, urlsplit

from drkit_lab.k3s.standin import agent, k3s_command, kubectl, paths, startup
from drkit_lab.k3s.standin.api_clients import NodeApiError
from drkit_lab.k3s.standin.settings import StandInSettings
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

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""What containerd sets if an image has no PATH."""
_PORT = 10250
_STARTUP_SECONDS = 15.0
_HEARTBEAT_SECONDS = 10.0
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
        threading.Thread(target=_serve_exec, args=(node.address,), daemon=True).start()

    def refresh(self) -> None:
        if not self._is_registered:
            self._register()
            self._is_registered = True

        self._report_node_status()

        # Once k3s's stand-in has set up the cluster, its frequent passes only take time from drkit.
        if time.monotonic() > self._started + _STARTUP_SECONDS:
            startup._RECONCILE_SECONDS = _HEARTBEAT_SECONDS

    def _watch_pods(self) -> None:
        path = f"/api/v1/pods?watch=true&fieldSelector=spec.nodeName={self._node.name}"

        for change, pod in watch(self._kube, path):
            with suppress(NodeApiError, OSError):  # the pod is gone already
                self._follow(pod, is_gone=change == "DELETED")

    def _follow(self, pod: Object, *, is_gone: bool) -> None:
        uid = pod["metadata"]["uid"]
        is_ending = is_gone or "deletionTimestamp" in pod["metadata"]
        really_runs = pod["spec"]["containers"][0]["image"].startswith(IMAGE_PREFIX)

        if uid in self._pods:
            if is_ending:
                self._pods[uid].stop()
        elif really_runs and not is_ending:
            self._pods[uid] = Pod(self, pod)
            self._pods[uid].start()
        elif not is_gone:
            self._sync_pod(pod)


class Pod(threading.Thread):
    """Restarts a pod's only container until the pod is deleted."""

    def __init__(self, kubelet: Kubelet, pod: Object) -> None:
        super().__init__(daemon=True)
        self._kubelet = kubelet
        self._pod = pod
        self._container = pod["spec"]["containers"][0]

        self._uid = pod["metadata"]["uid"]
        self._namespace = pod["metadata"]["namespace"]
        self._path = f"/api/v1/namespaces/{self._namespace}/pods/{pod['metadata']['name']}"
        self._entrance = ENTRANCES / self._namespace / pod["metadata"]["name"]

        self._is_deleted = threading.Event()
        self._should_end = threading.Event()
        self._restarts = 0

    def stop(self) -> None:
        self._is_deleted.set()
        self._should_end.set()

    def run(self) -> None:
        while not self._is_deleted.is_set():
            with suppress(NodeApiError, FileNotFoundError):  # a pod whose volume is missing stays Pending
                self._run_container()
            self._is_deleted.wait(_RESTART_SECONDS)

        with suppress(NodeApiError):
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}}
            self._kubelet._kube._json("DELETE", self._path, options)

    def _run_container(self) -> None:
        container_id = secrets.token_hex(32)
        cgroup = Path("/sys/fs/cgroup/kubepods", f"pod{self._uid}", container_id)
        mounts = self._mount_options()

        for directory in (cgroup, LOGS, self._entrance.parent):
            directory.mkdir(parents=True, exist_ok=True)

        variables = [f"{variable['name']}={variable['value']}" for variable in self._container.get("env", ())]
        prefix = f"echo $$ >{cgroup}/cgroup.procs && exec env -i PATH={_PATH} {shlex.join(variables)}"
        log = LOGS / f"{self._namespace}_{self._entrance.name}"
        script = f"{prefix} {shlex.join(self._sandbox_command(mounts))} 3>&1 >>{log} 2>&1"

        with subprocess.Popen(["sh", "-c", script], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as sandbox:
            assert sandbox.stdout is not None
            pid = json.loads(sandbox.stdout.readline())["child-pid"]
            threading.Thread(target=self._notice_exit, args=(sandbox,), daemon=True).start()

            try:
                self._wait_for_start(pid)
                self._entrance.write_text(f'{prefix} nsenter --target={pid} --mount --pid --net --ipc setsid "$@"')
                self._supervise(container_id)
            finally:
                self._terminate(sandbox, pid)
                self._entrance.unlink(missing_ok=True)

        if not self._is_deleted.is_set():
            self._should_end.clear()
            self._restarts += 1
            self._report(container_id, {"waiting": {"reason": "CrashLoopBackOff"}}, is_ready=False)

    def _notice_exit(self, sandbox: subprocess.Popen[bytes]) -> None:
        sandbox.wait()
        self._should_end.set()

    def _wait_for_start(self, pid: int) -> None:
        """Wait until the mounts are in place. A command that enters earlier would see the node's files."""
        while Path(f"/proc/{pid}/comm").read_text() == "bwrap\n" and not self._should_end.wait(0.01):
            pass

    def _supervise(self, container_id: str) -> None:
        running = {"running": {"startedAt": _now()}}

        if "readinessProbe" in self._container:
            self._report(container_id, running, is_ready=False)
            while not _accepts_connections(SOCKETS / self._namespace):
                if self._should_end.wait(_PROBE_SECONDS):
                    return

        self._report(container_id, running, is_ready=True)
        self._should_end.wait()

    def _terminate(self, sandbox: subprocess.Popen[bytes], pid: int) -> None:
        # PostgreSQL's image declares SIGINT as its stop signal.
        stop_signal = signal.SIGINT if "postgres" in self._container["image"] else signal.SIGTERM

        for number in (stop_signal, signal.SIGKILL):
            with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                if sandbox.returncode is None:
                    os.kill(pid, number)
                sandbox.wait(self._pod["spec"]["terminationGracePeriodSeconds"])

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

    def _mount_options(self) -> list[str]:
        volumes = {volume["name"]: volume for volume in self._pod["spec"]["volumes"]}

        options = []
        for mount in self._container["volumeMounts"]:
            is_token = "projected" in volumes[mount["name"]]
            if is_token:
                continue

            source = self._directory_of(volumes[mount["name"]]) / mount.get("subPath", "")
            source.mkdir(exist_ok=True)
            options += ["--ro-bind" if mount.get("readOnly") else "--bind", str(source), mount["mountPath"]]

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
        status = {"phase": "Running", "containerStatuses": [container], "conditions": [condition]}

        self._kubelet._kube.patch(f"{self._path}/status", {"metadata": {"uid": self._uid}, "status": status})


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

    agent.start_agent = Kubelet  # type: ignore[assignment]  # its caller uses only refresh()
    sys.exit(k3s_command.main())

"""A Kubernetes control plane without nodes or containers.

etcd, the API server and the controller manager run as processes on loopback. They are the same upstream programs as in
the lab (``drkit_lab.packages``). The cluster accepts every object but runs no pods.
"""

from __future__ import annotations

import base64
import json
import secrets
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Final, NamedTuple

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from drkit.cluster.kube.kubeconfig import ApiAccess, KubeCredentials
from drkit.cluster.kube.transport import HttpTransport
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, KubeUnreachable
from drkit.common.state import write_durably
from drkit.common.waiting import NotReady, wait_for
from drkit_lab import packages
from drkit_lab.k3s.standin.processes import GO_RUNTIME
from drkit_lab.ports import free_port

SERVICE_CIDR: Final = "10.43.0.0/16"

_ETCD: Final = "etcd"
_API_SERVER: Final = "kube-apiserver"
_CONTROLLER_MANAGER: Final = "kube-controller-manager"

_CERTIFICATE: Final = "tls/apiserver.crt"
"""The API server generates this certificate at startup. The file is complete once its key appears beside it."""
_ADMINISTRATORS: Final = "system:masters"
_ISSUER: Final = "https://kubernetes.default.svc.cluster.local"

_START_SECONDS: Final = 120.0
_POLL_SECONDS: Final = 0.05


@dataclass(frozen=True)
class ControlPlane:
    """A running control plane.

    Attributes:
        kubeconfig: the administrator's kubeconfig file.
        access: the address and credentials in that file.
        programs: a directory with ``kubectl`` and the components.
    """

    kubeconfig: Path
    access: ApiAccess
    programs: Path
    _processes: _Processes

    @property
    def pids(self) -> dict[str, int]:
        """The process ID of each component, by the name of its program."""
        return self._processes.pids()

    def stop_api(self) -> None:
        """Kill the API server to simulate a crash."""
        self._processes.kill(_API_SERVER)

    def start_api(self) -> None:
        """Restart the API server and wait until it is ready."""
        self._processes.start(_API_SERVER)
        _wait_for_api(self)


@contextmanager
def control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Run a temporary control plane. Startup takes about three seconds once the programs are cached.

    Args:
        directory: an existing directory for its data and private keys. The caller removes it.

    Raises:
        PreflightFailed: the programs cannot be downloaded.
        DrkitError: a component did not start.
    """
    programs = {**packages.ensure_kubernetes(), **packages.ensure_etcd()}

    directory.chmod(0o700)
    (directory / "programs").mkdir()
    for name, program in programs.items():
        (directory / "programs" / name).symlink_to(program)

    ports = _Ports(etcd_client=free_port(), etcd_peer=free_port(), api_server=free_port())
    token = _write_credentials(directory)
    processes = _Processes(directory, _component_arguments(directory, ports))

    with ExitStack() as stack:
        stack.callback(processes.stop)
        processes.start(_ETCD)
        processes.start(_API_SERVER)

        certificate = directory / _CERTIFICATE
        _wait_until(certificate.with_suffix(".key").exists, processes)
        access = ApiAccess(
            server=f"https://127.0.0.1:{ports.api_server}",
            authority=certificate.read_bytes(),
            server_name="",
            credentials=KubeCredentials(token=token),
        )
        _write_kubeconfig(directory, access.server, access.authority, token)

        plane = ControlPlane(directory / "kubeconfig", access, directory / "programs", processes)
        _wait_for_api(plane)

        # The controller manager creates the default service account, so that account shows that it is working.
        processes.start(_CONTROLLER_MANAGER)
        _wait_for_api(plane, "/api/v1/namespaces/default/serviceaccounts/default")

        yield plane


class _Ports(NamedTuple):
    etcd_client: int
    etcd_peer: int
    api_server: int


class _Processes:
    """The components as child processes, by the names of their programs. Each one logs to ``<name>.log``."""

    def __init__(self, directory: Path, arguments: dict[str, list[str]]) -> None:
        self._directory = directory
        self._arguments = arguments
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        with (self._directory / f"{name}.log").open("ab") as log:
            self._running[name] = process.spawn(
                [str(self._directory / "programs" / name), *self._arguments[name]],
                env={**process.clean_environment(), **GO_RUNTIME},
                cwd=str(self._directory),
                stdout=log,
                stderr=log,
            )

    def kill(self, name: str) -> None:
        self._running[name].kill()
        process.stop(self._running.pop(name))

    def pids(self) -> dict[str, int]:
        return {name: child.pid for name, child in self._running.items()}

    def describe_exit(self) -> str:
        """Return the name and log tail of a component that has exited, or an empty string."""
        for name, child in self._running.items():
            if child.poll() is not None:
                log = (self._directory / f"{name}.log").read_text(encoding="utf-8", errors="replace")
                return f"{name} exited\n{process.tail(log)}"

        return ""

    def stop(self) -> None:
        for child in reversed(self._running.values()):
            process.stop(child)


def _write_credentials(directory: Path) -> str:
    """Write the token file and the service account key, and return the administrator's token."""
    token = secrets.token_urlsafe(24)
    write_durably(directory / "tokens.csv", f'{token},admin,admin,"{_ADMINISTRATORS}"\n')

    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    write_durably(directory / "accounts.key", pem.decode())

    return token


def _write_kubeconfig(directory: Path, server: str, authority: bytes, token: str) -> None:
    """Write a kubeconfig with embedded credentials, as k3s does."""
    cluster = {"server": server, "certificate-authority-data": base64.b64encode(authority).decode()}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "lab", "cluster": cluster}],
        "users": [{"name": "lab", "user": {"token": token}}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        "current-context": "lab",
    }

    write_durably(directory / "kubeconfig", json.dumps(kubeconfig))


def _component_arguments(directory: Path, ports: _Ports) -> dict[str, list[str]]:
    client_url = f"http://127.0.0.1:{ports.etcd_client}"
    peer_url = f"http://127.0.0.1:{ports.etcd_peer}"
    service_account_key = directory / "accounts.key"

    return {
        _ETCD: [
            f"--data-dir={directory}/etcd",
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=default={peer_url}",
            "--unsafe-no-fsync",  # the data is temporary
            "--log-level=error",
        ],
        _API_SERVER: [
            f"--etcd-servers={client_url}",
            "--bind-address=127.0.0.1",
            f"--secure-port={ports.api_server}",
            f"--cert-dir={directory}/tls",
            f"--token-auth-file={directory}/tokens.csv",
            "--authorization-mode=RBAC",
            f"--service-cluster-ip-range={SERVICE_CIDR}",
            f"--service-account-issuer={_ISSUER}",
            f"--service-account-key-file={service_account_key}",
            f"--service-account-signing-key-file={service_account_key}",
            # The endpoints of the kubernetes Service may not be loopback addresses.
            "--endpoint-reconciler-type=none",
            "--allow-privileged=true",
            "--profiling=false",
        ],
        _CONTROLLER_MANAGER: [
            f"--kubeconfig={directory}/kubeconfig",
            f"--service-account-private-key-file={service_account_key}",
            f"--root-ca-file={directory}/{_CERTIFICATE}",
            "--leader-elect=false",
            "--secure-port=0",
            "--profiling=false",
        ],
    }


def _wait_for_api(plane: ControlPlane, path: str = "/readyz") -> None:
    transport = HttpTransport(plane.access, SystemClock())
    _wait_until(lambda: _responds_ok(transport, path), plane._processes)  # noqa: SLF001 - same module
    transport.close()


def _responds_ok(transport: HttpTransport, path: str) -> bool:
    try:
        return transport.request("GET", path, headers={}, retry=False).status == HTTPStatus.OK
    except KubeUnreachable:
        return False


def _wait_until(is_ready: Callable[[], bool], processes: _Processes) -> None:
    """Wait for a condition, but fail at once if a component exits."""

    def attempt() -> None:
        if is_ready():
            return

        if failure := processes.describe_exit():
            raise DrkitError(f"the lab's control plane did not start: {failure}")
        raise NotReady

    wait_for("the lab's control plane", attempt, seconds=_START_SECONDS, interval=_POLL_SECONDS)

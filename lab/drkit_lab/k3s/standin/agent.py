"""The part of k3s that runs pods: certificates, containerd, kubelet and kube-proxy, on servers and agents alike."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from . import api_clients, components, log, networking, node_state, paths, pki
from .api_clients import NodeApiClient
from .log import FatalError
from .processes import ComponentProcesses, run, wait_for
from .settings import StandInSettings

PAUSE_IMAGE = "docker.io/drkit-lab/pause:1"

_CERTIFICATES = ("client-kubelet", "serving-kubelet", "client-kube-proxy", "client-k3s-controller")
_CERTIFICATE_BY_KUBECONFIG = {
    "kubelet": "client-kubelet",
    "kubeproxy": "client-kube-proxy",
    "k3scontroller": "client-k3s-controller",
}
_RETRY_SECONDS = 1.0
_MOUNTS = Path("/proc/mounts")
_MAIN_RESOLV_CONF = Path("/etc/resolv.conf")


@dataclass(frozen=True)
class AgentNode:
    """This node's name and address."""

    name: str
    address: str


class SupervisorLogin(NamedTuple):
    """A k3s server's URL, and the credentials for its supervisor. ``user`` applies if the token names none."""

    url: str
    token: str
    user: str


class ResolvConf(NamedTuple):
    """The resolv.conf for pods, and those of its name servers that pods can reach, which may be none."""

    path: str
    nameservers: list[str]


def start_agent(
    settings: StandInSettings, node: AgentNode, api: str, children: ComponentProcesses
) -> networking.PodNetwork:
    """Start containerd, the kubelet, kube-proxy and kube-router. The node must have fetched its certificates.

    Args:
        api: the URL at which these components reach the API server.

    Returns:
        The pod network, which the caller must refresh periodically.

    Raises:
        FatalError: a component did not start.
    """
    networking.remove_stale_cni()
    cgroup_driver = components.cgroup_driver(_MOUNTS.read_text())
    start_containerd(children, cgroup_driver)

    authority = paths.AGENT / "server-ca.crt"
    for name, stem in _CERTIFICATE_BY_KUBECONFIG.items():
        pki.write_kubeconfig(paths.AGENT / f"{name}.kubeconfig", api, authority, paths.AGENT / stem)

    _write_kubelet_files(settings, cgroup_driver)
    children.start("kubelet", components.kubelet_args(settings, node.name, node.address))

    kube = NodeApiClient(api, authority, paths.AGENT / "client-k3s-controller")
    replaces_flannel = settings.flannel_backend != "none"
    network = networking.PodNetwork(kube, node.name, settings.cluster_cidr, is_enabled=replaces_flannel)
    network.prepare()

    # Without the Node object, kube-router exits and kube-proxy backs off exponentially.
    wait_for("this node's registration", network.is_node_registered, children)
    children.start("kube-proxy", components.kube_proxy_args(settings, node.name))

    if not settings.disable_network_policy:
        # kube-router rewrites entire tables and would remove chains that kube-proxy creates at the same time.
        # kube-proxy then fails its first sync and retries only when a Service changes.
        wait_for("kube-proxy's first sync", networking.services_are_routed, children)
        children.start("kube-router", components.kube_router_args(settings, node.name))

    return network


def _write_kubelet_files(settings: StandInSettings, cgroup_driver: str) -> None:
    (paths.AGENT / "pod-manifests").mkdir(exist_ok=True)
    resolv_conf = write_resolv_conf(settings)

    configuration = components.kubelet_configuration(settings, resolv_conf.path, cgroup_driver)
    (paths.AGENT_ETC / "kubelet.json").write_text(json.dumps(configuration, indent=1))
    paths.KUBELET_DROP_INS.mkdir(mode=0o700, exist_ok=True)


def detect_node(settings: StandInSettings) -> AgentNode:
    """Determine this node's name and address. With ``vpn-auth``, this also logs in to the VPN.

    Raises:
        FatalError: the login to the VPN failed, or the node has neither a configured address nor a default route.
    """
    name = settings.node_name or socket.gethostname()
    if settings.with_node_id:
        name += f"-{node_state.local_password()[:8]}"

    if settings.vpn_auth:
        address = networking.start_tailscale(settings.vpn_auth)
    elif settings.node_ip:
        address = settings.node_ip[0]
    else:
        address = _default_route_address()

    return AgentNode(name.lower(), address)


def _default_route_address() -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # sends nothing: it only asks the kernel for the source address
        except OSError as error:
            raise FatalError("unable to select an IP from the default route; set node-ip") from error

        address, _port = probe.getsockname()
        return str(address)


def fetch_certificates(client: api_clients.SupervisorClient, node: AgentNode) -> None:
    """Get this node's certificates from a server.

    Raises:
        SupervisorUnavailable: the server is unreachable or not ready.
        SupervisorRejected: the server rejected the token or the node password.
    """
    paths.AGENT.mkdir(mode=0o755, parents=True, exist_ok=True)
    pki.write_private(paths.AGENT / "server-ca.crt", client.authority)
    pki.write_private(paths.AGENT / "client-ca.crt", client.request("GET", "/v1-k3s/client-ca.crt"))

    headers = {
        "k3s-node-name": node.name,
        "k3s-node-password": node_state.local_password(),
        "k3s-node-ip": node.address,
    }
    for stem in _CERTIFICATES:
        request = pki.create_csr(paths.AGENT / stem, node.name)
        certificate = client.request("POST", f"/v1-k3s/certificates/{stem}.crt", request, headers)
        pki.write_private(paths.AGENT / f"{stem}.crt", certificate)


def fetch_certificates_with_retry(
    logins: list[SupervisorLogin], node: AgentNode, children: ComponentProcesses
) -> api_clients.SupervisorClient:
    """Try the k3s servers in turn until one issues this node's certificates, and return the client for that one.

    There is no deadline.

    Raises:
        FatalError: the token is malformed or belongs to another cluster, or a component exited.
    """
    last_error = ""
    while True:
        for login in logins:
            try:
                client = api_clients.connect_supervisor(login.url, login.token, login.user)
                fetch_certificates(client, node)
            except (api_clients.SupervisorUnavailable, api_clients.SupervisorRejected) as error:
                if str(error) != last_error:
                    last_error = str(error)
                    log.error(f"Waiting to retrieve agent configuration; server is not ready: {last_error}")
            else:
                return client

        children.check()
        time.sleep(_RETRY_SECONDS)


def parse_nameservers(text: str) -> list[str]:
    """Return the name servers in a resolv.conf, except loopback addresses, which pods cannot reach."""
    addresses = [line.split()[1] for line in text.splitlines() if line.startswith("nameserver ")]
    return [address for address in addresses if not address.startswith("127.") and address != "::1"]


def write_resolv_conf(settings: StandInSettings) -> ResolvConf:
    """Derive the pods' resolv.conf from the node's. If the user has configured a file, return that one instead."""
    if settings.resolv_conf:
        return ResolvConf(settings.resolv_conf, parse_nameservers(Path(settings.resolv_conf).read_text()))

    nameservers = parse_nameservers(_MAIN_RESOLV_CONF.read_text()) if _MAIN_RESOLV_CONF.exists() else []

    path = paths.AGENT_ETC / "resolv.conf"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"nameserver {address}\n" for address in nameservers))
    return ResolvConf(str(path), nameservers)


def start_containerd(children: ComponentProcesses, cgroup_driver: str) -> None:
    """Start containerd with the given cgroup driver unless it is running, and import local images.

    Raises:
        FatalError: containerd did not start.
    """
    if not _is_containerd_ready():
        _adopt_preloaded_images()

        configuration = components.containerd_configuration(str(paths.CONTAINERD_SOCKET), PAUSE_IMAGE, cgroup_driver)
        config_file = paths.AGENT_ETC / "containerd/config.toml"
        config_file.parent.mkdir(parents=True, exist_ok=True)
        config_file.write_text(configuration)

        paths.CONTAINERD_SOCKET.parent.mkdir(parents=True, exist_ok=True)
        containerd = shutil.which("containerd") or "/usr/bin/containerd"
        children.start_program("containerd", [containerd, "--log-level", "warn", "--config", str(config_file)])
        wait_for("containerd", _is_containerd_ready, children, seconds=60.0)

    _import_images()


def _adopt_preloaded_images() -> None:
    """Give a new containerd the preloaded state. The rename makes this safe against a power cut."""
    if paths.PRELOADED.exists() and not any(paths.CONTAINERD_STATE.glob("*")):
        staged = paths.CONTAINERD_STATE.with_suffix(".new")
        shutil.rmtree(staged, ignore_errors=True)
        shutil.copytree(paths.PRELOADED / "state", staged, symlinks=True)
        staged.rename(paths.CONTAINERD_STATE)


def _is_containerd_ready() -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(paths.CONTAINERD_SOCKET))
        except OSError:
            return False  # ctr would block until the socket is served

    result = subprocess.run(
        ["ctr", "--address", str(paths.CONTAINERD_SOCKET), "--connect-timeout", "2s", "version"],
        capture_output=True,
        check=False,
    )
    return result.returncode == 0


def _import_images() -> None:
    """Import new and changed image archives. The record is stored with containerd's own state."""
    record = paths.CONTAINERD_STATE / "imported-by-k3s-standin.json"
    imported: dict[str, str] = node_state.read_json(record, {})

    for directory in (paths.PACKAGED_IMAGES, paths.AGENT_IMAGES):
        for path in sorted(directory.glob("*.tar*")):
            stat = path.stat()
            signature = f"{stat.st_size}:{stat.st_mtime_ns}"
            if imported.get(str(path)) == signature:
                continue

            log.info(f"Importing images from {path}")
            run(
                ["ctr", "--address", str(paths.CONTAINERD_SOCKET), "-n", "k8s.io", "images", "import", str(path)],
                seconds=600.0,
            )

            imported[str(path)] = signature
            node_state.write_json(record, imported)

"""``k3s server`` and ``k3s agent``: start the components in order and supervise them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from . import (
    VERSION,
    agent,
    api_clients,
    components,
    datastore_member,
    etcd_client,
    log,
    node_state,
    paths,
    pki,
    snapshots,
    supervisor,
)
from .api_clients import NodeApiClient, NodeApiError
from .datastore_member import DatastoreMember, StorageBackend
from .deploy_controller import Deployer, install_crd_with_retry, node_hosts, write_packaged
from .etcd_client import ETCD_LABEL, EtcdctlClient
from .log import FatalError
from .networking import ApiServerProxy
from .processes import ComponentProcesses, interrupt_on_sigterm, notify_systemd, wait_for
from .settings import StandInSettings

_LOCAL_API_URL = f"https://127.0.0.1:{components.API_PORT}"
_RECONCILE_SECONDS = 2.0


class _RunningDatastore(NamedTuple):
    endpoint: str
    """Where the API server connects to etcd or kine."""
    embedded_etcd: EtcdctlClient | None
    """This k3s server's etcd member, or None for other datastores."""


def run_server(settings: StandInSettings) -> None:
    """Run a server until it is stopped, or perform a cluster reset.

    Raises:
        FatalError: startup failed, or a component exited.
    """
    interrupt_on_sigterm()
    node = agent.detect_node(settings)
    for directory in (paths.SERVER, paths.TLS / "etcd", paths.CRED, paths.MANIFESTS):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    kind = datastore_member.select_backend(settings, has_etcd=paths.ETCD_MEMBER.exists())
    password = datastore_member.resolve_password(settings, kind)
    member = DatastoreMember(settings, node.name, node.address, password)

    log.info(f"Starting drkit's stand-in for k3s {VERSION} (not k3s itself)")
    if settings.cluster_reset:
        datastore_member.reset_cluster(member)
        return

    children = ComponentProcesses()
    try:
        _serve(settings, node, member, kind, children)
    finally:
        children.stop_all()


def _serve(
    settings: StandInSettings,
    node: agent.AgentNode,
    member: DatastoreMember,
    kind: StorageBackend,
    children: ComponentProcesses,
) -> None:
    was_reset = paths.RESET_FLAG.exists()  # read first, because starting etcd removes the flag
    endpoint, embedded_etcd = _start_datastore(member, kind, children)
    datastore_member.write_token(member.password)

    kube = NodeApiClient(_LOCAL_API_URL, pki.SERVER_CA.certificate, paths.TLS / "client-supervisor")
    children.start("kube-apiserver", components.api_server_args(settings, node.address, endpoint))
    wait_for("the API server", kube.is_ready, children)
    write_kubeconfig(settings)

    if was_reset:
        # A restored datastore may hold another machine's password for this node's name.
        kube.delete(f"/api/v1/namespaces/kube-system/secrets/{node_state.password_secret_name(node.name)}")

    leader_elect = kind is not StorageBackend.SQLITE
    _start_controllers(settings, children, leader_elect=leader_elect)
    if Path(paths.program("helm-controller")).exists():
        _start_helm_controller(kube, children, leader_elect=leader_elect)

    joining = supervisor.JoinActivity()
    supervisor.serve(supervisor.SupervisorContext(settings, kube, embedded_etcd, joining))

    nameservers = agent.write_resolv_conf(settings).nameservers
    _in_background(lambda: _deploy_forever(kube, settings, nameservers))
    if embedded_etcd is not None:
        _in_background(lambda: _repeat([lambda: etcd_client.watch_finalizers(kube, embedded_etcd)]))
    if embedded_etcd is not None and not settings.etcd_disable_snapshots:
        _in_background(lambda: snapshots.run_schedule(settings, node.name))

    log.info("k3s is up and running (drkit's stand-in)")
    notify_systemd("READY=1")

    tasks = [ServerController(kube, node.name, embedded_etcd, joining).refresh]
    if not settings.disable_agent:
        # The control plane keeps running while the node password is rejected, so that the user can fix the cause.
        login = agent.SupervisorLogin(_LOCAL_API_URL, token=member.password, user="server")
        agent.fetch_certificates_with_retry([login], node, children)

        network = agent.start_agent(settings, node, _LOCAL_API_URL, children)
        tasks.append(network.refresh)

    _supervise(children, tasks)


def _start_datastore(member: DatastoreMember, kind: StorageBackend, children: ComponentProcesses) -> _RunningDatastore:
    if kind is StorageBackend.ETCD:
        embedded_etcd = datastore_member.start_etcd(member, children)
        return _RunningDatastore(embedded_etcd.endpoint, embedded_etcd)

    settings = member.settings
    if settings.has_external_etcd:
        store = EtcdctlClient(settings.datastore_endpoint, components.etcd_client_files(settings))
        datastore_member.open_datastore(member, store, children)
    else:
        store = datastore_member.start_kine(member, kind, children)

    return _RunningDatastore(store.endpoint, embedded_etcd=None)


def _start_controllers(settings: StandInSettings, children: ComponentProcesses, *, leader_elect: bool) -> None:
    if not settings.disable_controller_manager:
        arguments = components.controller_manager_args(settings, leader_elect=leader_elect)
        children.start("kube-controller-manager", arguments)

    if not settings.disable_scheduler:
        arguments = components.scheduler_args(settings, leader_elect=leader_elect)
        children.start("kube-scheduler", arguments)


def _start_helm_controller(kube: NodeApiClient, children: ComponentProcesses, *, leader_elect: bool) -> None:
    if not leader_elect:
        # Unlike the controller inside k3s, this program always waits for its lease, which a lost server may still hold.
        kube.delete("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/helm-controller-lock")

    arguments = [f"--kubeconfig={paths.KUBECONFIG}", f"--default-job-image={components.HELM_JOB_IMAGE}"]
    children.start("helm-controller", arguments)


def write_kubeconfig(settings: StandInSettings) -> None:
    """Write the administrator's kubeconfig with embedded certificates."""
    stem = paths.TLS / "client-admin"
    authority = pki.read_base64(str(pki.SERVER_CA.certificate))
    certificate = pki.read_base64(f"{stem}.crt")
    key = pki.read_base64(f"{stem}.key")

    text = f"""\
apiVersion: v1
clusters:
- cluster:
    certificate-authority-data: {authority}
    server: {_LOCAL_API_URL}
  name: default
contexts:
- context:
    cluster: default
    user: default
  name: default
current-context: default
kind: Config
preferences: {{}}
users:
- name: default
  user:
    client-certificate-data: {certificate}
    client-key-data: {key}
"""

    pki.write_private(paths.KUBECONFIG, text.encode())
    paths.KUBECONFIG.chmod(int(settings.write_kubeconfig_mode, 8))


def _deploy_forever(kube: NodeApiClient, settings: StandInSettings, nameservers: list[str]) -> None:
    disabled = write_packaged(settings, nameservers)

    deployer = Deployer(kube)
    install_crd_with_retry(deployer)
    for path in disabled:
        deployer.remove(path)

    _repeat([deployer.refresh])


class ServerController:
    """A controller for this server's node labels, CoreDNS's node names and etcd's members."""

    def __init__(
        self, kube: NodeApiClient, node: str, store: EtcdctlClient | None, joining: supervisor.JoinActivity
    ) -> None:
        self._kube = kube
        self._node = node
        self._store = store
        self._joining = joining

    def refresh(self) -> None:
        """Run one reconcile pass.

        Raises:
            NodeApiError: an API request failed.
            FatalError: an etcd request failed.
        """
        nodes = self._kube.list("/api/v1/nodes")
        for node in nodes:
            if self._is_this_node(node):
                self._label_node(node["metadata"])

        self._update_node_hosts(node_hosts(nodes))

        if self._store is None:
            return

        if self._joining.is_recent():
            etcd_client.promote_learners(self._store)

        # This node comes last, because the other members are removed through its etcd member.
        for node in sorted(nodes, key=self._is_this_node):
            etcd_client.reconcile_finalizer(self._kube, self._store, node["metadata"])

    def _is_this_node(self, node: dict[str, Any]) -> bool:
        name: str = node["metadata"]["name"]
        return name == self._node

    def _label_node(self, metadata: dict[str, Any]) -> None:
        desired: dict[str, dict[str, str]] = {"labels": {"node-role.kubernetes.io/control-plane": "true"}}
        if self._store is not None:
            desired["labels"][ETCD_LABEL] = "true"
            # The member name changes when a server rejoins with an empty database.
            desired["annotations"] = {etcd_client.MEMBER_ANNOTATION: paths.ETCD_NAME.read_text().strip()}

        has_all_entries = all(entries.items() <= metadata.get(key, {}).items() for key, entries in desired.items())
        if not has_all_entries:
            self._kube.patch(f"/api/v1/nodes/{self._node}", {"metadata": desired})

    def _update_node_hosts(self, hosts: str) -> None:
        path = "/api/v1/namespaces/kube-system/configmaps/coredns"
        config_map = self._kube.get(path)
        if config_map is not None and config_map.get("data", {}).get("NodeHosts") != hosts:
            self._kube.patch(path, {"data": {"NodeHosts": hosts}})


def run_agent(settings: StandInSettings) -> None:
    """Run an agent until it is stopped.

    Raises:
        FatalError: startup failed, or a component exited.
    """
    interrupt_on_sigterm()
    if not settings.server or not settings.token:
        raise FatalError("--server and --token are required to join a cluster")

    log.info(f"Starting drkit's stand-in for the k3s agent {VERSION}")
    node = agent.detect_node(settings)

    # The API servers that an earlier run has recorded let the agent start while the configured one is down.
    # They count only for the same setting ``server`` (pkg/agent/loadbalancer/config.go).
    servers_file = paths.AGENT_ETC / "api-servers.json"
    recorded: dict[str, list[str]] = node_state.read_json(servers_file, {})
    addresses = recorded.get(settings.server, [])
    urls = [settings.server, *(f"https://{address}" for address in addresses)]
    logins = [agent.SupervisorLogin(url, settings.token, user="node") for url in urls]

    children = ComponentProcesses()
    try:
        client = agent.fetch_certificates_with_retry(logins, node, children)
        cluster_settings = {name.replace("-", "_"): value for name, value in client.get("/v1-k3s/config").items()}

        balancer = ApiServerProxy(addresses or [f"{client.host}:{components.API_PORT}"])
        balancer.start()

        balancer_url = f"https://127.0.0.1:{components.BALANCER_PORT}"
        network = agent.start_agent(replace(settings, **cluster_settings), node, balancer_url, children)

        log.info("k3s agent is up and running (drkit's stand-in)")
        notify_systemd("READY=1")
        _supervise(children, [network.refresh, lambda: _refresh_api_servers(settings, balancer, servers_file)])
    finally:
        children.stop_all()


def _refresh_api_servers(settings: StandInSettings, balancer: ApiServerProxy, servers_file: Path) -> None:
    """Get the list of API servers from the first supervisor that answers, and record it for the next start."""
    urls = [settings.server, *(f"https://{address}" for address in balancer.servers)]

    for url in urls:
        try:
            client = api_clients.connect_supervisor(url, settings.token, user="node")
            addresses = client.get("/v1-k3s/apiservers")
        except (api_clients.SupervisorUnavailable, api_clients.SupervisorRejected):
            continue

        if balancer.set_servers(addresses):
            log.info(f"Using API servers {', '.join(addresses)}")
        node_state.write_json(servers_file, {settings.server: balancer.servers})
        return


def _supervise(children: ComponentProcesses, tasks: list[Callable[[], None]]) -> None:
    """Repeat the tasks in the background, and raise ``FatalError`` as soon as a component exits."""
    _in_background(lambda: _repeat(tasks))

    while True:
        children.check()
        time.sleep(0.5)


def _in_background(work: Callable[[], None]) -> None:
    threading.Thread(target=work, daemon=True).start()


def _repeat(tasks: list[Callable[[], None]]) -> None:
    """Run the tasks in turn, forever. A task that keeps failing with the same error is logged only once."""
    last_errors: dict[int, str] = {}

    while True:
        for number, task in enumerate(tasks):
            try:
                task()
                last_errors.pop(number, None)
            except (NodeApiError, FatalError, OSError) as error:
                if last_errors.get(number) != str(error):
                    log.error(str(error))
                    last_errors[number] = str(error)

        time.sleep(_RECONCILE_SECONDS)

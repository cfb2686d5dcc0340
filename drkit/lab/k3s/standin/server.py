"""``k3s server`` and ``k3s agent``: start the components in order and supervise them."""

from __future__ import annotations

import threading
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from . import (
    VERSION,
    addons,
    agent,
    components,
    datastore,
    identity,
    join,
    log,
    members,
    memory,
    nodepassword,
    paths,
    pki,
    reset,
    snapshots,
    supervisor,
)
from .balancer import Balancer
from .kube import ApiError, Kube
from .problem import Fatal
from .processes import Children, end_on_signals, notify, wait_for

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from .settings import Settings
    from .store import Store

_LOCAL = f"https://127.0.0.1:{components.API_PORT}"
_ROUND = 2.0


def run_server(settings: Settings) -> None:
    """Run a server until it is stopped, or perform a cluster reset.

    Raises:
        FatalError: startup failed, or a component exited.
    """
    end_on_signals()
    node = agent.node_of(settings)
    for directory in (paths.SERVER, paths.TLS / "etcd", paths.CRED, paths.MANIFESTS):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    kind = datastore.kind_of(settings, has_etcd=(paths.ETCD / "member").exists())
    member = datastore.Server(settings, node.name, node.address, datastore.password_of(settings, kind))
    log.info(f"Starting drkit's stand-in for k3s {VERSION} (not k3s itself)")
    if settings.cluster_reset:
        reset.perform(member)
        return
    children = Children()
    try:
        _serve(settings, node, member, kind, children)
    finally:
        children.stop_all()


def _serve(
    settings: Settings, node: agent.Node, member: datastore.Server, kind: datastore.Kind, children: Children
) -> None:
    store: Store | None = None
    was_reset = paths.RESET_FLAG.exists()
    endpoint = f"https://127.0.0.1:{components.ETCD_CLIENT_PORT}"
    if kind is datastore.Kind.ETCD:
        store = datastore.start_etcd(member, children)
    else:
        endpoint = datastore.start_kine(member, kind, children).endpoint
    datastore.write_token(member.password)
    kube = Kube(_LOCAL, identity.SERVER_CA.certificate, paths.TLS / "client-supervisor")
    leader_elect = kind is not datastore.Kind.SQLITE
    children.start("kube-apiserver", components.api_server(settings, node.address, endpoint))
    wait_for("the API server", kube.ready, children)
    write_kubeconfig(settings)
    if was_reset:
        kube.delete(f"/api/v1/namespaces/kube-system/secrets/{nodepassword.secret_name(node.name)}")
    if not settings.disable_controller_manager:
        children.start("kube-controller-manager", components.controller_manager(settings, elected=leader_elect))
    if not settings.disable_scheduler:
        children.start("kube-scheduler", components.scheduler(settings, elected=leader_elect))
    joining = supervisor.Joining()
    supervisor.serve(supervisor.Cluster(settings, kube, store, joining))
    upstream = agent.write_resolv_conf(settings)[1]
    _in_background(lambda: _deploy(kube, addons.write_packaged(settings, upstream)))
    if store is not None and not settings.etcd_disable_snapshots:
        _in_background(lambda: snapshots.run_schedule(settings, node.name))
    log.info("k3s is up and running (drkit's stand-in)")
    notify("READY=1")
    tasks = [Upkeep(kube, node.name, store, joining).refresh]
    if not settings.disable_agent:
        # The control plane keeps running while the node password is rejected, so that the user can fix the cause.
        agent.fetch_patiently([(_LOCAL, member.password, "server")], node, children)
        tasks.append(agent.start(settings, node, _LOCAL, children).refresh)
    _watch(children, tasks)


def write_kubeconfig(settings: Settings) -> None:
    """Write the administrator's kubeconfig with embedded certificates."""
    stem = paths.TLS / "client-admin"
    files = (identity.SERVER_CA.certificate, f"{stem}.crt", f"{stem}.key")
    authority, certificate, key = (pki.encoded(str(file)) for file in files)
    text = f"""\
apiVersion: v1
clusters:
- cluster:
    certificate-authority-data: {authority}
    server: {_LOCAL}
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


def _deploy(kube: Kube, disabled: list[Path]) -> None:
    deployer = addons.Deployer(kube)
    addons.wait_for_prepare(deployer)
    for path in disabled:
        deployer.remove(path)
    _repeat([deployer.refresh])


class Upkeep:
    """A controller for this server's node labels, CoreDNS's node names and etcd's members."""

    def __init__(self, kube: Kube, node: str, store: Store | None, joining: supervisor.Joining) -> None:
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
            if node["metadata"]["name"] == self._node:
                self._mark(node["metadata"])
        self._name_nodes(addons.node_hosts(nodes))
        if self._store is None:
            return
        if self._joining.likely():
            members.promote_learners(self._store)
        for node in sorted(nodes, key=lambda node: node["metadata"]["name"] == self._node):
            members.finalize(self._kube, self._store, node["metadata"])

    def _mark(self, found: dict[str, Any]) -> None:
        desired: dict[str, dict[str, str]] = {"labels": {"node-role.kubernetes.io/control-plane": "true"}}
        if self._store is not None:
            desired["labels"]["node-role.kubernetes.io/etcd"] = "true"
            # The member name changes when a server rejoins with an empty database.
            desired["annotations"] = {members.ANNOTATION: paths.ETCD_NAME.read_text().strip()}
        if any(not entries.items() <= found.get(key, {}).items() for key, entries in desired.items()):
            self._kube.patch(f"/api/v1/nodes/{self._node}", {"metadata": desired})

    def _name_nodes(self, hosts: str) -> None:
        path = "/api/v1/namespaces/kube-system/configmaps/coredns"
        config_map = self._kube.get(path)
        if config_map is not None and config_map.get("data", {}).get("NodeHosts") != hosts:
            self._kube.patch(path, {"data": {"NodeHosts": hosts}})


def run_agent(settings: Settings) -> None:
    """Run an agent until it is stopped.

    Raises:
        FatalError: startup failed, or a component exited.
    """
    end_on_signals()
    if not settings.server or not settings.token:
        raise Fatal("--server and --token are required to join a cluster")
    log.info(f"Starting drkit's stand-in for the k3s agent {VERSION}")
    node = agent.node_of(settings)
    children = Children()
    servers_file = paths.AGENT_ETC / "api-servers.json"
    addresses: list[str] = memory.recall(servers_file, [])
    urls = [settings.server, *(f"https://{address}" for address in addresses)]
    try:
        client = agent.fetch_patiently([(url, settings.token, "node") for url in urls], node, children)
        cluster_settings = {name.replace("-", "_"): value for name, value in client.get("/v1-k3s/config").items()}
        balancer = Balancer(addresses or [f"{client.host}:{components.API_PORT}"])
        balancer.start()
        network = agent.start(
            replace(settings, **cluster_settings), node, f"https://127.0.0.1:{components.BALANCER_PORT}", children
        )
        log.info("k3s agent is up and running (drkit's stand-in)")
        notify("READY=1")
        _watch(children, [network.refresh, lambda: _learn_servers(settings, balancer, servers_file)])
    finally:
        children.stop_all()


def _learn_servers(settings: Settings, balancer: Balancer, known: Path) -> None:
    for server in [settings.server, *(f"https://{address}" for address in balancer.servers)]:
        try:
            addresses = join.connect(server, settings.token, "node").get("/v1-k3s/apiservers")
        except (join.Unreachable, join.Rejected):
            continue
        if balancer.use(addresses):
            log.info(f"Using API servers {', '.join(addresses)}")
        memory.remember(known, balancer.servers)
        return


def _watch(children: Children, tasks: list[Callable[[], None]]) -> None:
    _in_background(lambda: _repeat(tasks))
    while True:
        children.check()
        time.sleep(0.5)


def _in_background(work: Callable[[], None]) -> None:
    threading.Thread(target=work, daemon=True).start()


def _repeat(tasks: list[Callable[[], None]]) -> None:
    last_errors: dict[int, str] = {}
    while True:
        for number, task in enumerate(tasks):
            try:
                task()
                last_errors.pop(number, None)
            except (ApiError, Fatal, OSError) as error:
                if last_errors.get(number) != str(error):
                    log.error(str(error))
                    last_errors[number] = str(error)
        time.sleep(_ROUND)

"""``drkit lab up`` and ``drkit lab down``. Both can be interrupted and run again.

``up`` builds the images, creates the network and the keys, boots the containers, starts k3s and writes ``drkit.yaml``.
Each step keeps what exists already. So the same code creates a lab, continues one, and restarts one after a reboot.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path

from docker import DockerClient
from docker.errors import DockerException
from docker.models.containers import Container

from drkit.backup import prepare_vaults
from drkit.common import process, shutdown
from drkit.common.errors import ConfigurationError, DrkitError, TargetNotEmpty
from drkit.common.progress import Reporter
from drkit.common.state import exclusive_lock, write_durably
from drkit.config.cluster_identity import identity_record
from drkit.config.loader import load_config
from drkit.vault.borg_command import vault_identity
from drkit_lab import containers, docker_engine, generated_files, releases, routing_config
from drkit_lab.containers import RUNNING, check_inotify
from drkit_lab.docker_engine import ExecResult
from drkit_lab.generated_files import (
    APPEND_KEY,
    DATABASE_PASSWORD,
    FULL_KEY,
    NODE_KEY,
    TOKEN,
    LabCredentials,
    LabFiles,
    initial_files,
    locate_lab_files,
    render_drkit_yaml,
)
from drkit_lab.image_build import concurrently, ensure_image, ensure_lab_node, k3s_capabilities
from drkit_lab.image_recipes import read_recipe
from drkit_lab.k3s import standin_build
from drkit_lab.k3s.released import CustomK3s
from drkit_lab.preloaded_image import ensure_preloaded
from drkit_lab.stand_in_policy import check_stand_in_allowed
from drkit_lab.topology import (
    BOX_PORT,
    DATABASE_PORT,
    DNS_PORT,
    NODE_IMAGE,
    SSH_PORT,
    ContainerRole,
    LabContainer,
    LabSpec,
    LabTopology,
    required_recipes,
)
from drkit_lab.workload import artifacts
from drkit_lab.workload.deploy import deploy_workload

LOCK_TIMEOUT_SECONDS = 1800.0

NEXT_RELEASE = "2"
"""The second release of the stand-in for k3s, which a drill upgrades nodes to."""

_BOOT_SECONDS = 120.0
_READY_SECONDS = 300.0
_DNS_SECONDS = 180.0
_MAX_RESTARTS = 2
_KUBELET_PORT = 10250


@contextmanager
def lock_lab(lab: str, purpose: str, reporter: Reporter) -> Iterator[None]:
    """Lock a lab so that only one command changes it at a time.

    Raises:
        DrkitError: the lock timed out, or a Docker request failed inside the context.
    """

    def still_locked(holder: str) -> DrkitError:
        return DrkitError(f"the lab {lab} is still locked by {holder}", "wait for that process, or stop it")

    lock = exclusive_lock(
        f"lab-{lab}",
        activity=purpose,
        wait=LOCK_TIMEOUT_SECONDS,
        make_error=still_locked,
        on_wait=lambda holder: reporter.note(f"the lab {lab} is locked by {holder}: waiting for it"),
    )

    try:
        with lock:
            yield
    except DockerException as error:
        raise DrkitError(f"Docker request failed: {error}", "see the Docker daemon's log") from error


def up(
    engine: DockerClient, spec: LabSpec, reporter: Reporter, *, k3s: CustomK3s | None = None, workload: bool = False
) -> LabTopology:
    """Create or start a lab, optionally with the sample workload.

    A new lab runs the supplied ``k3s``, else the release from a registry, else the stand-in. It keeps that choice.

    Ctrl-C removes a new lab but keeps an existing one. A lab that fails to start is kept, and the next run continues
    it.

    Raises:
        TargetNotEmpty: a lab with this name exists and has a different spec or owner.
        PreflightFailed: the images are unavailable.
        DrkitError: a container did not start. The message includes the end of its log.
    """
    with lock_lab(spec.name, "drkit lab up", reporter):
        existing = _find_existing_spec(engine, spec)
        if existing is None:
            check_inotify(spec)
            if not spec.k3s:
                pulled_image = releases.pull(engine, releases.K3S, reporter)
                spec = replace(spec, k3s=pulled_image or "")

        try:
            lab = _start_cluster(engine, existing or spec, k3s, reporter, workload=workload)
            if workload:
                deploy_workload(engine, lab, locate_lab_files(spec.name), reporter)
            process.check_interrupt()
        except KeyboardInterrupt:
            process.clear_interrupt()
            if existing is None:
                reporter.note(f"interrupted: removing the lab {spec.name}")
                with shutdown.reverting():
                    _remove(engine, spec.name)
            raise

        return lab


def down(engine: DockerClient, lab: str, reporter: Reporter) -> int:
    """Remove a complete or partial lab. Return the number of removed containers, networks and volumes."""
    with lock_lab(lab, "drkit lab down", reporter):
        return _remove(engine, lab)


def _remove(engine: DockerClient, lab: str) -> int:
    lab_files = locate_lab_files(lab)
    _forget_records(lab_files, containers.find_lab(engine, lab))

    removed = containers.remove_all(engine, lab)
    lab_files.remove()

    return removed


def _forget_records(lab_files: LabFiles, topology: LabTopology | None) -> None:
    """Drop the local records, because the next lab has the same name, and its Storage Box may reuse the address."""
    urls = generated_files.vault_urls(topology) if topology else []  # the user may have edited drkit.yaml

    with suppress(ConfigurationError):
        config = load_config(lab_files.config)
        identity_record(config.cluster).remove()
        urls += [vault.url for vault in config.vaults.values()]

    for url in urls:
        prepare_vaults.remove_vault_records(vault_identity(url))


def _find_existing_spec(engine: DockerClient, spec: LabSpec) -> LabSpec | None:
    """Return the spec of a matching existing lab. If there is no lab, remove leftovers and return None."""
    existing = containers.find_lab(engine, spec.name)
    if existing is None:
        # Containers and keys are useless without their network.
        _remove(engine, spec.name)
        return None

    # The user does not name a pulled image, so a request without a binary matches the image that the lab has.
    requested = spec
    if not spec.k3s and existing.spec.k3s_image is not None:
        requested = replace(spec, k3s=existing.spec.k3s_image)

    hint = f"run drkit lab down --name {spec.name}, or choose another --name"
    if existing.spec != requested:
        raise TargetNotEmpty(f"the lab {spec.name} already exists with {existing.spec}", hint)

    directory = containers.find_lab_directory(engine, spec.name)
    if directory != locate_lab_files(spec.name).directory:
        raise TargetNotEmpty(f"the lab {spec.name} belongs to another user: its keys are in {directory}", hint)

    return existing.spec


def _start_cluster(
    engine: DockerClient, spec: LabSpec, k3s: CustomK3s | None, reporter: Reporter, *, workload: bool
) -> LabTopology:
    """Start the cluster. If a pulled k3s has never become ready, start over with the stand-in."""
    images = _ensure_images(engine, spec, k3s, reporter, workload=workload)

    try:
        return _converge(engine, spec, images, k3s_capabilities(k3s or spec.k3s_image), reporter)
    except (DrkitError, DockerException) as error:
        if spec.k3s_image is None or locate_lab_files(spec.name).was_ready:
            raise

        check_stand_in_allowed("k3s", f"{spec.k3s_image} did not become ready: {error}")
        reporter.warn(
            f"{spec.k3s_image} did not become ready: {error}\n"
            f"continuing with the stand-in for k3s; {releases.REGISTRY_VARIABLE}=none skips this attempt"
        )

    _remove(engine, spec.name)
    return _start_cluster(engine, replace(spec, k3s=""), None, reporter, workload=workload)


def _ensure_images(
    engine: DockerClient, spec: LabSpec, k3s: CustomK3s | None, reporter: Reporter, *, workload: bool
) -> dict[str, str]:
    """Build all missing images at the same time, and return the containers' image tags by recipe name."""
    tags: dict[str, str] = {}

    # The nodes of a new lab with the stand-in start from an image in which the workload's images are unpacked.
    preload = workload and spec.uses_k3s_stand_in and containers.find_lab(engine, spec.name) is None

    def ensure_recipe(name: str) -> None:
        if name == NODE_IMAGE:
            tags[name] = ensure_lab_node(engine, spec, k3s, reporter)
        else:
            tags[name] = ensure_image(engine, read_recipe(name), reporter)

    def save_workload() -> Path:
        workload_images = artifacts.ensure_images(engine, reporter)
        return artifacts.save_archive(sorted(workload_images.values()))

    def ensure_workload() -> None:
        if preload:
            save_workload()  # fills the cache while the node image is built
        elif workload:
            artifacts.ensure_images(engine, reporter)

    recipe_builds = [partial(ensure_recipe, name) for name in required_recipes(spec)]
    concurrently(ensure_workload, *recipe_builds)

    if preload:
        tags[NODE_IMAGE] = ensure_preloaded(engine, tags[NODE_IMAGE], save_workload(), reporter)

    return tags


def _converge(
    engine: DockerClient,
    spec: LabSpec,
    images: Mapping[str, str],
    node_capabilities: Iterable[str],
    reporter: Reporter,
) -> LabTopology:
    """Create and start whatever is missing of a lab, and write the files with which the user reaches it."""
    lab_files = locate_lab_files(spec.name)
    lab = containers.find_lab(engine, spec.name) or containers.create_lab_network(engine, spec, lab_files.directory)
    lab_files.create_missing()

    def start(container: LabContainer) -> None:
        if containers.find_container(engine, container.name) is None:
            capabilities = node_capabilities if container.role.is_node else ()
            containers.create_container(engine, lab, container, images[container.role.image], capabilities)
        _start_container(engine, lab, container, _read_credentials(lab_files))

    with reporter.task(f"starting the lab {spec.name}: {len(lab.containers)} containers on {lab.subnet}"):
        # The pool waits for its threads after Ctrl-C, so that no container appears after the lab was removed.
        with ThreadPoolExecutor() as pool:
            list(pool.map(start, lab.containers))

        # The containers boot concurrently, so waiting in sequence costs no extra time.
        known_hosts_lines = [_wait_for_boot(engine, container) for container in lab.containers]
    write_durably(lab_files.known_hosts, "".join(known_hosts_lines))

    start_k3s(engine, lab, lab_files, reporter)

    if spec.uses_k3s_stand_in:
        write_durably(lab_files.next_k3s, standin_build.render_launcher(NEXT_RELEASE))
    write_durably(lab_files.config, render_drkit_yaml(lab))
    return lab


def _read_credentials(lab_files: LabFiles) -> LabCredentials:
    return LabCredentials(
        node_key=lab_files.public_key(NODE_KEY),
        append_only_key=lab_files.public_key(APPEND_KEY),
        full_key=lab_files.public_key(FULL_KEY),
        token=lab_files.secret(TOKEN),
        database_password=lab_files.secret(DATABASE_PASSWORD),
    )


def _start_container(engine: DockerClient, lab: LabTopology, spec: LabContainer, credentials: LabCredentials) -> None:
    container = engine.containers.get(spec.name)
    if container.status != RUNNING:
        # Always write the files: an interrupted run may have copied only some.
        containers.write_files(container, initial_files(lab, spec, credentials))
        container.start()


def _wait_for_boot(engine: DockerClient, spec: LabContainer) -> str:
    """Wait until a container is healthy, and return its known_hosts line. That is empty if it has no sshd."""
    container = engine.containers.get(spec.name)
    containers.wait_until(
        f"{spec.member} did not come up",
        lambda: _is_healthy(container, spec),
        timeout=_BOOT_SECONDS,
        explain=lambda: _container_log_tail(container),
    )

    if spec.role.is_node:
        return f"{spec.address} {containers.read_host_key(container)}\n"
    if spec.role is ContainerRole.BOX:
        return f"[{spec.address}]:{BOX_PORT} {containers.read_host_key(container)}\n"
    return ""


def _is_healthy(container: Container, spec: LabContainer) -> bool:
    container.reload()
    if container.status != RUNNING:
        raise DrkitError(f"{spec.member} has exited\n{_container_log_tail(container)}")

    match spec.role:
        case ContainerRole.SERVER | ContainerRole.AGENT:
            # These states mean that systemd has reached basic.target. k3s may take longer.
            state = docker_engine.exec_in(container, "systemctl", "is-system-running").output.strip()
            booted = state in {"starting", "running", "degraded"}
            return booted and containers.is_listening(spec.address, SSH_PORT, b"SSH-")
        case ContainerRole.BOX:
            return containers.is_listening(spec.address, BOX_PORT, b"SSH-")
        case ContainerRole.BALANCER:
            return containers.is_listening(spec.address, routing_config.INGRESS_SERVICES[0].listen)
        case ContainerRole.DNS:
            return containers.is_listening(spec.address, DNS_PORT)
        case ContainerRole.DATABASE:
            return containers.is_listening(spec.address, DATABASE_PORT)


def _container_log_tail(container: Container) -> str:
    return process.tail(container.logs(tail=process.TAIL_LINES).decode(errors="replace"))


def start_k3s(engine: DockerClient, lab: LabTopology, files: LabFiles, reporter: Reporter) -> None:
    """Enable and start k3s on all nodes, wait until they are Ready, and write the kubeconfig.

    Raises:
        DrkitError: a node did not become Ready. The message includes the node list and logs.
    """
    first_server = engine.containers.get(lab.first(ContainerRole.SERVER).name)
    agents = lab.by_role(ContainerRole.AGENT)

    # A pulled k3s may not work on this machine. Its first start is checked closely, so that the stand-in can take over.
    is_untested_release = lab.spec.k3s_image is not None and not files.was_ready

    with reporter.task("starting the cluster"):
        if not is_untested_release:
            # An agent can start early, because it waits for the k3s server by itself.
            for agent in agents:
                _enable_k3s(engine, agent)

        # The k3s servers start one at a time, because etcd allows only one learner.
        for server in lab.by_role(ContainerRole.SERVER):
            _start_nodes(engine, first_server, [server], fail_fast=is_untested_release)
        _start_nodes(engine, first_server, agents, fail_fast=is_untested_release)

        if is_untested_release:
            _wait_for_dns(first_server)

    kubeconfig = containers.read_file(first_server, generated_files.KUBECONFIG)
    write_durably(files.kubeconfig, generated_files.external_kubeconfig(kubeconfig, lab))


def _start_nodes(engine: DockerClient, server: Container, nodes: Sequence[LabContainer], *, fail_fast: bool) -> None:
    """Start k3s on nodes, and wait until the k3s server in ``server`` reports them as Ready.

    Args:
        fail_fast: whether to give up before the timeout if k3s keeps exiting.
    """
    names = {node.member for node in nodes}

    def are_ready() -> bool:
        if fail_fast:
            for node in nodes:
                _check_restarts(engine, node)

        # Each kubectl call takes processor time from the starting nodes; a connection attempt does not.
        if not all(containers.is_listening(node.address, _KUBELET_PORT) for node in nodes):
            return False

        return names <= set(_ready_nodes(engine, server, nodes))

    def explain() -> str:
        node_table = process.tail(_kubectl(server, "get", "nodes", "-o", "wide").output)
        return "\n".join([node_table, *(_k3s_log_tail(engine, node) for node in nodes)])

    for node in nodes:
        _enable_k3s(engine, node)

    containers.wait_until(
        f"{', '.join(sorted(names))} did not become Ready",
        are_ready,
        timeout=_READY_SECONDS,
        explain=explain,
        interval=containers.CLUSTER_POLL_SECONDS,
    )


def _check_restarts(engine: DockerClient, node: LabContainer) -> None:
    argv = ("systemctl", "show", "--property=NRestarts", "--value", generated_files.k3s_unit(node))
    status, restarts = docker_engine.exec_in(engine.containers.get(node.name), *argv)
    if status == 0 and int(restarts) > _MAX_RESTARTS:
        raise DrkitError(f"k3s keeps exiting on {node.member}\n{_k3s_log_tail(engine, node)}")


def _k3s_log_tail(engine: DockerClient, node: LabContainer) -> str:
    argv = ("journalctl", f"--unit={generated_files.k3s_unit(node)}", f"--lines={process.TAIL_LINES}", "--no-pager")
    return process.tail(docker_engine.exec_in(engine.containers.get(node.name), *argv).output)


def _wait_for_dns(server: Container) -> None:
    """Verify that pods run: nodes also become Ready if they cannot pull images or create containers."""
    arguments = ("wait", "-n", "kube-system", "deployment/coredns", "--for=condition=Available", "--timeout=5s")

    containers.wait_until(
        "CoreDNS did not start",
        lambda: _kubectl(server, *arguments).status == 0,
        timeout=_DNS_SECONDS,
        explain=lambda: process.tail(_kubectl(server, "events", "-n", "kube-system", "--types=Warning").output),
        interval=containers.CLUSTER_POLL_SECONDS,
    )


def _enable_k3s(engine: DockerClient, node: LabContainer) -> None:
    # Do not block: a k3s server may need the other k3s servers to become ready.
    argv = ("systemctl", "enable", "--now", "--no-block", generated_files.k3s_unit(node))
    docker_engine.exec_in(engine.containers.get(node.name), *argv)


def _kubectl(server: Container, *arguments: str) -> ExecResult:
    return docker_engine.exec_in(server, "k3s", "kubectl", *arguments)


def list_ready_nodes(engine: DockerClient, lab: LabTopology) -> list[str]:
    """Return the names of the Ready nodes, or an empty list if no k3s server responds."""
    for server in lab.by_role(ContainerRole.SERVER):
        container = containers.find_container(engine, server.name)
        if container is None or container.status != RUNNING:
            continue

        if names := _ready_nodes(engine, container, lab.nodes):
            return names

    return []


def _ready_nodes(engine: DockerClient, server: Container, nodes: Iterable[LabContainer]) -> list[str]:
    """Return the names of the nodes that have reported Ready since their k3s started.

    A stopped node stays Ready until its grace period ends, so an earlier heartbeat does not count.
    """
    status, output = _kubectl(server, "get", "nodes", "-o", "json", "--request-timeout=5s")
    if status != 0:
        return []

    heartbeats = parse_heartbeats(output)
    return [
        node.member
        for node in nodes
        if node.member in heartbeats and heartbeats[node.member] > _k3s_start_time(engine, node)
    ]


def _k3s_start_time(engine: DockerClient, node: LabContainer) -> float:
    """Return when k3s started on a node in Unix seconds, or infinity if it is not running."""
    container = containers.find_container(engine, node.name)
    if container is None or container.status != RUNNING:
        return math.inf

    unit = generated_files.k3s_unit(node)
    argv = ("systemctl", "show", "--property=MainPID,ExecMainStartTimestamp", "--timestamp=unix", unit)
    return parse_start_time(docker_engine.exec_in(container, *argv).output)


def parse_start_time(output: str) -> float:
    """Return a unit's start in Unix seconds from ``systemctl show``, or infinity if it is not running."""
    properties = dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    is_running = properties.get("MainPID", "0") != "0"
    started = properties.get("ExecMainStartTimestamp", "").removeprefix("@")

    return float(started) if is_running and started else math.inf


def parse_heartbeats(output: str) -> dict[str, float]:
    """Return each Ready node's last heartbeat in Unix seconds, from ``kubectl get nodes -o json``.

    A kubelet reports at startup, on changes, and every five minutes.
    """
    heartbeats = {}
    for node in json.loads(output)["items"]:
        for condition in node["status"]["conditions"]:
            if condition["type"] == "Ready" and condition["status"] == "True":
                name = node["metadata"]["name"]
                heartbeats[name] = datetime.fromisoformat(condition["lastHeartbeatTime"]).timestamp()

    return heartbeats

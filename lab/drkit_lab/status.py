"""The report of ``drkit lab status``."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict
from typing import Any

from docker import DockerClient

from drkit.common.errors import PreflightFailed
from drkit_lab import containers, docker_engine, routing_config
from drkit_lab.containers import RUNNING
from drkit_lab.generated_files import APPEND_KEY, FULL_KEY, NODE_KEY, VOLUME_KEY, LabFiles, locate_lab_files
from drkit_lab.k3s.released import is_stand_in, parse_version_line
from drkit_lab.lifecycle import list_ready_nodes
from drkit_lab.storage_box_server import ACCOUNTS, BACKUP_ACCOUNT
from drkit_lab.topology import BOX_PORT, ContainerRole, LabTopology
from drkit_lab.workload.deploy import workload_status

MISSING = "missing"


def collect_status(engine: DockerClient, lab: str) -> dict[str, Any]:
    """Return the document for ``drkit lab status --json``.

    Raises:
        PreflightFailed: the lab does not exist.
    """
    topology = containers.find_lab(engine, lab)
    if topology is None:
        others = ", ".join(containers.list_labs(engine))
        raise PreflightFailed(
            f"there is no lab {lab}",
            f"create it: drkit lab up --name {lab}" + (f"; existing labs: {others}" if others else ""),
        )
    document = describe_lab(
        topology,
        containers.container_states(engine, lab),
        list_ready_nodes(engine, topology),
        read_k3s_version(engine, topology),
        locate_lab_files(lab),
    )
    return {**document, "workload": workload_status(engine, topology)}


def read_k3s_version(engine: DockerClient, lab: LabTopology) -> str | None:
    """Return the k3s version line of the first running node, or None."""
    for node in lab.nodes:
        container = containers.find_container(engine, node.name)
        if container is not None and container.status == RUNNING:
            return parse_version_line(docker_engine.exec_in(container, "k3s", "--version")[1])
    return None


def describe_lab(
    lab: LabTopology, states: Mapping[str, str], ready: Collection[str], k3s: str | None, files: LabFiles
) -> dict[str, Any]:
    """Build the status document from collected values.

    Args:
        states: the Docker state of each existing container, by name.
        ready: the names of the Ready nodes.
        k3s: the k3s version line.
    """
    all_running = all(states.get(container.name) == RUNNING for container in lab.containers)
    all_ready = {node.member for node in lab.nodes} <= set(ready)
    box = lab.first(ContainerRole.BOX).address
    databases = lab.by_role(ContainerRole.DATABASE)
    return {
        "name": lab.spec.name,
        "state": "up" if all_running and all_ready and files.config.exists() else "incomplete",
        "datastore": str(lab.spec.datastore),
        "k3s": {"kind": _k3s_kind(k3s), "version": k3s},
        "network": str(lab.subnet),
        "nodes": [
            {
                "name": node.member,
                "role": str(node.role),
                "address": node.address,
                "container": node.name,
                "state": states.get(node.name, MISSING),
                "ready": node.member in ready,
            }
            for node in lab.nodes
        ],
        "ssh": {"user": "root", "key": str(files.key(NODE_KEY)), "known_hosts": str(files.known_hosts)},
        "kubeconfig": str(files.kubeconfig) if files.kubeconfig.exists() else None,
        "config": str(files.config),
        "box": {
            "url": BACKUP_ACCOUNT.url(box, BOX_PORT, ""),
            "address": box,
            "port": BOX_PORT,
            "accounts": [asdict(account) for account in ACCOUNTS],
            "append_only_key": str(files.key(APPEND_KEY)),
            "full_access_key": str(files.key(FULL_KEY)),
            "volume_key": str(files.key(VOLUME_KEY)),
        },
        "load_balancer": {
            "address": lab.first(ContainerRole.BALANCER).address,
            "ports": [service.listen for service in routing_config.INGRESS_SERVICES],
        },
        "dns": {"address": lab.first(ContainerRole.DNS).address, "zone": lab.zone},
        "database": databases[0].address if databases else None,
        "services": {
            container.member: states.get(container.name, MISSING)
            for container in lab.containers
            if not container.role.is_node
        },
    }


def _k3s_kind(version: str | None) -> str | None:
    if version is None:
        return None
    return "stand-in" if is_stand_in(version) else "real"

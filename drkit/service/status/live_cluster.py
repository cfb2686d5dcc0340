"""Whether the live cluster is up, and what a restore has left waiting there: pods at the gate, Flux and Argo CD."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from drkit.cluster import lease
from drkit.cluster.kube import restorable
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.kube.connect import connect_cluster, connect_to_servers
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.nodes.inventory import list_nodes
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.workloads.claims import node_names
from drkit.common.errors import DrkitError, KubeUnreachable, NodeUnreachable, OtherCluster
from drkit.common.findings import Finding
from drkit.common.text_format import join_truncated
from drkit.config.model import Config
from drkit.config.sections import ClusterConfig
from drkit.restore.gitops.report import list_pauses
from drkit.service.status.facts import Answer, ClusterHealth
from drkit.service.status.findings import note, risk
from drkit.service.status.leftovers import check_previous_volumes
from drkit.service.status.model import NEW_STORAGE
from drkit.sources.inventory.record import InventoryRecord, last_inventory
from drkit.sources.inventory.run import list_given_storage, pinned_directory
from drkit.sources.inventory.storage import ClusterStorage, read_storage
from drkit.target.gate.admission_policy import read_gate
from drkit.target.gate.held_claims import command_to_keep

_HEALTH_LIMITS = replace(FAIL_FAST_LIMITS, connect_seconds=2.5)
"""One lost packet, which TCP repeats after a second, must not look like a dead cluster."""
_REPAIR_COMMAND = "drkit restore  # looks at every node, and asks before it changes anything"
_MAX_NAMES = 3

_log = logging.getLogger(__name__)


class LiveCluster(NamedTuple):
    """``health`` is None if there is no cluster. One that does not answer has no findings."""

    health: ClusterHealth | None
    findings: tuple[Finding, ...] = ()


def read_cluster_health(config: Config) -> ClusterHealth | None:
    """Ask the API server for its nodes, for a few seconds at most. Return None if there is no cluster."""
    return read_live_cluster(config, with_findings=False).health


def read_live_cluster(config: Config, *, with_findings: bool = True) -> LiveCluster:
    """Read the health and the findings over one connection. An error of the cluster becomes its health."""
    try:
        api = connect_cluster(config.cluster, _HEALTH_LIMITS)
    except DrkitError as error:
        return LiveCluster(_health_after(error))
    if api is None:
        return LiveCluster(health=None)

    with closing(api):  # a process that serves metrics reads the status again and again
        try:
            health = _read_health(api)
        except OtherCluster as error:
            return LiveCluster(_health_after(error), (risk("cluster", error.message, error.hint),))
        except DrkitError as error:
            health = _health_after(error)

        if health.is_down:
            return LiveCluster(_ask_other_servers(config.cluster, api.server) or health)
        if not with_findings:
            return LiveCluster(health)

        return LiveCluster(health, _read_findings(api, config))


def _health_after(error: DrkitError) -> ClusterHealth:
    if isinstance(error, KubeUnreachable | NodeUnreachable):
        _log.info("the cluster does not answer: %s", error.message)
        return ClusterHealth(Answer.NO, "its API server does not answer", _REPAIR_COMMAND)

    return ClusterHealth(Answer.UNKNOWN, error.message, "drkit setup check")


def _ask_other_servers(cluster: ClusterConfig, silent_address: str) -> ClusterHealth | None:
    """Return the health as any k3s server tells it over SSH. A kubeconfig has the address of only one."""
    if not isinstance(cluster.kubeconfig, Path) or len(cluster.servers) <= 1:
        return None

    try:
        with closing(connect_to_servers(cluster, _HEALTH_LIMITS)) as api:
            detail = _read_health(api).detail
    except DrkitError as error:
        _log.info("no other k3s server answers: %s", error.message)
        return None

    return ClusterHealth(Answer.PARTLY, f"{silent_address} does not answer; {detail}", _REPAIR_COMMAND)


def _read_health(api: KubeApi) -> ClusterHealth:
    nodes = NodeView.read_all(api)
    unready = [node.name for node in nodes if not node.ready]
    detail = f"{len(nodes) - len(unready)} of {len(nodes)} nodes are ready"
    if unready:
        detail += f", but not {join_truncated(unready, _MAX_NAMES)}"

    if unready or not nodes:
        return ClusterHealth(Answer.PARTLY, detail, _REPAIR_COMMAND)
    return ClusterHealth(Answer.YES, detail)


def _read_findings(api: KubeApi, config: Config) -> tuple[Finding, ...]:
    try:
        return (*_check_gate(api), *list_pauses(api), *_check_storage(api, config), *check_previous_volumes(api))
    except DrkitError as error:
        _log.info("not looking for a closed gate, paused deployments or changed storage: %s", error.message)
        return ()


def _check_gate(api: KubeApi) -> Iterator[Finding]:
    """Yield a risk if the gate is closed, or only a note while a restore is still at work."""
    gate = read_gate(api)
    if gate is None or gate.is_open:
        return

    if lease.seems_held(api):
        yield note("gate", gate.describe(), gate.next_command)
    else:
        yield risk("gate", gate.describe(), gate.next_command)


def _check_storage(api: KubeApi, config: Config) -> Iterator[Finding]:
    """Yield the risks that show in a comparison with what the last backup has found."""
    record = last_inventory(config).read()
    if record is None:
        return

    storage = read_storage(api)
    yield from _check_new_storage(storage, record)
    yield from _check_deleted_claims(storage, record)
    yield from _check_lost_volumes(storage, record, node_names(list_nodes(api)))


def _check_new_storage(storage: ClusterStorage, record: InventoryRecord) -> Iterator[Finding]:
    """Yield a risk for storage that no backup has seen yet. Its files may be much older than the last backup."""
    new_storage = [ref for ref in list_given_storage(storage) if ref not in record.given_storage]

    if new_storage:
        names = join_truncated([f"{ref.name} in {ref.namespace}" for ref in new_storage], _MAX_NAMES)
        yield risk(NEW_STORAGE, f"in use since the last backup, and perhaps with older files: {names}", "drkit backup")


def _check_deleted_claims(storage: ClusterStorage, record: InventoryRecord) -> Iterator[Finding]:
    """Yield a risk for each deleted claim that only its pod still holds. Its application seems healthy."""
    for claim in record.volumes:
        if restorable.is_being_deleted(storage.claims.get(claim)):
            message = f"the claim {claim} is being deleted, and will be gone when its pod stops"
            yield risk(f"claim/{claim}", message, f"{command_to_keep([claim])}  # keeps its data")


def _check_lost_volumes(
    storage: ClusterStorage, record: InventoryRecord, node_by_hostname: Mapping[str, str]
) -> Iterator[Finding]:
    """Yield a risk for each volume whose node was deleted. The remaining nodes may all be ready."""
    existing = {*node_by_hostname, *node_by_hostname.values()}

    for claim in record.volumes:
        directory = pinned_directory(storage, claim)
        if directory and directory.node and directory.node not in existing:
            message = f"the volume {claim} is on {directory.node}, which is no longer a node of the cluster"
            hint = f"drkit undo volumes/{claim}  # restores it on another node"
            yield risk(f"source/volumes/{claim}", message, hint)

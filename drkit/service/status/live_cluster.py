"""Whether the live cluster is up, and what a restore has left waiting there: pods at the gate, Flux and Argo CD."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

from drkit.cluster import lease
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import DrkitError, KubeUnreachable, NodeUnreachable
from drkit.common.findings import Finding
from drkit.common.text_format import join_truncated
from drkit.config.model import Config
from drkit.service.status.facts import Answer, ClusterHealth
from drkit.service.status.findings import note, risk
from drkit.sources.objects.gate.admission_policy import read_gate
from drkit.sources.objects.gitops.report import list_pauses

_HEALTH_LIMITS = replace(FAIL_FAST_LIMITS, connect_seconds=2.5)
"""One lost packet, which TCP repeats after a second, must not look like a dead cluster."""
_MAX_NAMED_NODES = 3

_log = logging.getLogger(__name__)


def read_cluster_health(config: Config) -> ClusterHealth | None:
    """Ask the API server for its nodes, for a few seconds at most. Return None if there is no cluster."""
    try:
        api = connect_cluster(config.cluster, _HEALTH_LIMITS)
        if api is None:
            return None

        with closing(api):
            nodes = NodeView.read_all(api)
    except (KubeUnreachable, NodeUnreachable) as error:
        _log.info("the cluster does not answer: %s", error.message)
        return ClusterHealth(Answer.NO, "its API server does not answer", _rebuild_hint(config))
    except DrkitError as error:
        return ClusterHealth(Answer.UNKNOWN, error.message, "drkit check")

    unready = [node.name for node in nodes if not node.ready]
    detail = f"{len(nodes) - len(unready)} of {len(nodes)} nodes are ready"
    if unready:
        detail += f", but not {join_truncated(unready, _MAX_NAMED_NODES)}"

    if unready or not nodes:
        return ClusterHealth(Answer.PARTLY, detail, "kubectl describe nodes")
    return ClusterHealth(Answer.YES, detail)


def _rebuild_hint(config: Config) -> str:
    if targets := config.rebuild_targets:
        return f"drkit restore --to {shlex.quote(targets[0])}  # if it is lost"
    return "drkit runbook every-node-lost"


def read_live_findings(config: Config) -> tuple[Finding, ...]:
    """Return the findings; none if the cluster does not answer, because the status has to work after its loss."""
    try:
        api = connect_cluster(config.cluster, FAIL_FAST_LIMITS)
        if api is None:
            return ()

        with closing(api):  # a process that serves metrics reads the status again and again
            return (*_check_gate(api), *list_pauses(api))
    except DrkitError as error:
        _log.info("not looking for a closed gate or paused deployments: %s", error.message)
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

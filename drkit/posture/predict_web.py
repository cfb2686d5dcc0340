"""Failure paths for each kind of probe: HTTP and TCP, DNS, the Kubernetes API and PostgreSQL.

Two effects are not modeled. An ingress that retries on another pod shortens outages. An ingress that reaches its pods
through kube-proxy on other nodes has the same outage as the application.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.verdict import BALANCER, DETECTION, ENDPOINTS, RESCHEDULING
from drkit.posture import windows
from drkit.posture.paths import (
    DRAINED,
    NODE_DOWN,
    NODE_ISOLATED,
    POD_DELETED,
    TARGET_REMOVED,
    Failure,
    Path,
    Target,
    perhaps,
    until_undone,
)
from drkit.posture.span import Span

if TYPE_CHECKING:
    from drkit.posture.settings import Settings, Workload

_NOTICED = Span(0, 1)
"""Time until a load balancer applies a change of its targets."""
_MAJORITY = 2


def page(settings: Settings, target: Target, failure: Failure) -> list[Path]:
    """Return the failure paths of HTTP and TCP probes: load balancer to node, and node to pod."""
    backend = next((workload for workload in settings.workloads if str(workload) == target.workload), None)
    lookups = looked_up(settings, failure) if backend is not None else []
    return [*_balanced(settings, target, failure, backend), *_served(settings, failure, backend), *lookups]


def _balanced(settings: Settings, target: Target, failure: Failure, behind: Workload | None) -> list[Path]:
    check = next((check for check in settings.checks if check.port == target.port), None)
    if check is None or failure.node not in check.targets:
        return []
    share = 1 / len(check.targets)
    if failure.kind == TARGET_REMOVED:
        return [Path(((BALANCER, _NOTICED),), share, even=True)]
    if failure.kind == NODE_ISOLATED:
        return _cut_off(failure, behind, share)
    if failure.kind != NODE_DOWN:
        return []
    if share == 1:
        return [until_undone(failure.lasts, windows.refused(check))]
    return [Path(((BALANCER, windows.black_holed(check)),), share, even=True)]


def _cut_off(failure: Failure, behind: Workload | None, share: float) -> list[Path]:
    """Model an isolated target: it passes health checks but cannot forward requests to other nodes."""
    path = until_undone(failure.lasts, share=share, even=True)
    if behind is None or set(behind.nodes) != {failure.node}:
        return [path]
    # The local pod still responds, unless it needs a database on another node.
    return [perhaps(path)] if behind.asks else []


def _served(settings: Settings, failure: Failure, workload: Workload | None) -> list[Path]:
    if workload is None or failure.kind == TARGET_REMOVED:
        return []
    if failure.kind == POD_DELETED:
        return [_deleted(workload, whole=failure.whole)] if failure.pod_of == str(workload) else []
    affected = sum(node == failure.node for node in workload.nodes)
    return [_without(settings, failure, workload, affected / len(workload.nodes))] if affected else []


def _without(settings: Settings, failure: Failure, workload: Workload, share: float) -> Path:
    """Model a workload that had ``share`` of its pods on the failed node."""
    if failure.kind == DRAINED:
        if share < 1:
            return Path(((ENDPOINTS, windows.REMOVAL),), share)
        return Path(((RESCHEDULING, windows.started(workload)),))
    detection = windows.noticed(settings, failure.node)
    if detection is None:
        return until_undone(failure.lasts, windows.REBOOT, share)
    if share < 1:
        return Path(((DETECTION, detection), (ENDPOINTS, windows.REMOVAL)), share)
    eviction = workload.eviction.value
    if eviction > failure.lasts:
        # The node returns before its pods are evicted.
        return until_undone(failure.lasts, windows.REBOOT)
    return Path(((DETECTION, detection), (RESCHEDULING, Span(eviction, eviction) + windows.started(workload))))


def _deleted(workload: Workload, *, whole: bool) -> Path:
    """Model a deleted pod, which may exit before all nodes have removed its endpoint."""
    if len(workload.nodes) > 1 and not whole:
        return Path(((ENDPOINTS, windows.REMOVAL),), 1 / len(workload.nodes))
    return Path(((ENDPOINTS, windows.REMOVAL), (RESCHEDULING, windows.started(workload))))


def names(settings: Settings, failure: Failure) -> list[Path]:
    """Return the failure paths from an unaffected node to CoreDNS."""
    return _served(settings, failure, coredns(settings))


def looked_up(settings: Settings, failure: Failure) -> list[Path]:
    """Return the optional paths by which the loss of CoreDNS pods affects clients that resolve names.

    Clients with persistent connections are unaffected. Clients that resolve a name for each request hit the resolver
    timeout of 5 s (resolv.conf(5)) until the endpoints are removed. The settings do not show which kind a client is. If
    the only control-plane node is lost with a CoreDNS pod, that endpoint is never removed.
    """
    if failure.kind not in {POD_DELETED, NODE_DOWN}:
        return []
    return [perhaps(path) for path in _served(settings, failure, coredns(settings))]


def coredns(settings: Settings) -> Workload | None:
    """Return the CoreDNS workload, if there is one."""
    matching = (workload for workload in settings.workloads if workload.name == "coredns" and workload.namespace == "kube-system")
    return next(matching, None)


def api(settings: Settings, target: Target, failure: Failure) -> list[Path]:
    """Return the failure paths of kube-api probes: API server and datastore."""
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED} or failure.node not in settings.servers:
        return []
    remaining = settings.etcd - 1
    without_quorum = settings.etcd > 1 and remaining < settings.etcd // 2 + 1
    server = target.server or settings.servers[0]
    if server == failure.node and (failure.kind == NODE_DOWN or settings.etcd >= _MAJORITY):
        return [until_undone(failure.lasts, windows.REBOOT)]
    if without_quorum:
        return [until_undone(failure.lasts, windows.election(settings))]
    return [Path(((DETECTION, windows.election(settings)),))] if settings.etcd > 1 else []

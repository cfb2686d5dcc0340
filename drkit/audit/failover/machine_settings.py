"""The settings outside the API: two drop-in files of k3s, and the load balancer's health checks.

A short grace period marks every node with the default heartbeat as lost. So all kubelets change before any controller
manager, and change back after them. Upgrades keep the files, and backups include them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial

from drkit.audit.failover.rollout import RolloutStep
from drkit.cluster import k3s
from drkit.cluster.kube import fields
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.k3s_settings import read_k3s_settings, read_matching_files, read_output
from drkit.cluster.views.data import LeaseView
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import DrkitError, PreflightFailed, SourceFailed
from drkit.common.progress import Reporter
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, wait_for
from drkit.common.yaml_writer import dump_yaml
from drkit.config.failover_section import HealthCheckTiming, NodeTiming
from drkit.drill.faults.revert_timer import script_output
from drkit.drill.preconditions import is_same_machine
from drkit.drill.target_cluster import DrillCluster
from drkit.providers.power_control import BalancerCheck

KUBELET_DROP_INS_SINCE = (1, 32, 0)
_HEADER = "# Written by drkit harden, from failover.nodes in drkit.yaml.\n"
_MANAGER_OPTION = "kube-controller-manager-arg"
_RESTART_MARKER = "/run/drkit-failover-restart"
"""Exists while k3s runs with other settings than its files have."""
_RESTART_SECONDS = 300.0
HEARTBEAT_WAIT_SECONDS = 120.0
_HEARTBEATS = 3

_Files = Mapping[str, bytes | None]
"""Contents by path; None for a file that does not exist."""


class _NodeFiles:
    """drkit's drop-ins on one node."""

    def __init__(self, cluster: DrillCluster, name: str) -> None:
        self._api = cluster.fail_fast_api
        self._node = cluster.nodes[name]
        self._unit = k3s.SERVER_UNIT if name in cluster.servers else _find_agent_unit(self._node)
        settings = read_k3s_settings(self._node, self._unit)
        self.kubelet = f"{settings.data_directory}/{k3s.HEARTBEAT_DROP_IN}"
        self.manager = f"{settings.config}.d/zz-drkit-failover.yaml"
        self._current = read_matching_files(self._node, [self.kubelet, self.manager, _RESTART_MARKER])

    @property
    def grace(self) -> float:
        match = re.search(rb"grace-period=(\d+)s", self._current.get(self.manager, b""))
        return int(match[1]) if match else math.inf

    def steps(self, timing: NodeTiming | None, *paths: str) -> list[RolloutStep]:
        """Return the step that updates these files, unless they are in effect."""
        contents = {self.kubelet: _kubelet_drop_in(timing), self.manager: _manager_drop_in(timing)}
        desired, current = ({path: files.get(path) for path in paths} for files in (contents, self._current))
        if desired == current and _RESTART_MARKER not in self._current:
            return []

        def apply() -> None:
            self._install(desired)
            if timing and timing.lease:
                self._await_heartbeat(timing.heartbeat)

        revert = partial(self._install, current)
        return [RolloutStep(f"k3s on {self._node.name}", apply, revert, sets_grace=self.manager in paths)]

    def _install(self, files: _Files) -> None:
        read_output(self._node, ["touch", _RESTART_MARKER])
        for path, content in files.items():
            if content is None:
                read_output(self._node, ["rm", "-f", path])
            else:
                read_output(self._node, ["mkdir", "-p", path.rpartition("/")[0]])
                self._node.write(path, content, mode=0o600)
        script = 'systemctl restart "$1" && rm "$2"'
        script_output(self._node, script, self._unit, _RESTART_MARKER, deadline=_RESTART_SECONDS)

    def _await_heartbeat(self, seconds: float) -> None:
        """Observe the effect, because another file may override drkit's."""
        renewals: set[datetime] = set()

        def check() -> None:
            with suppress(DrkitError):  # the API may be restarting
                lease = LeaseView.read(self._api, Ref("kube-node-lease", self._node.name))
                renewals.update([lease.renewed] if lease and lease.renewed else [])
            last = sorted(renewals)[-_HEARTBEATS:]
            if len(last) < _HEARTBEATS or (last[-1] - last[0]).total_seconds() > _HEARTBEATS * seconds:
                raise NotReady

        subject = f"a heartbeat every {seconds:g} s"
        wait_for(subject, check, seconds=HEARTBEAT_WAIT_SECONDS, interval=seconds / 4, error=SourceFailed)


def _find_agent_unit(node: Node) -> str:
    """Return the name of the unit, which is ``k3s`` with some installers."""
    script = 'systemctl is-enabled --quiet "$1" && echo "$1" || echo "$2"'
    return script_output(node, script, k3s.AGENT_UNIT, k3s.SERVER_UNIT)


def _kubelet_drop_in(timing: NodeTiming | None) -> bytes | None:
    if timing is None or timing.lease is None:
        return None
    kind = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration"}
    return (_HEADER + dump_yaml({**kind, "nodeLeaseDurationSeconds": timing.lease})).encode()


def _manager_drop_in(timing: NodeTiming | None) -> bytes | None:
    if timing is None:
        return None
    arguments = [f"node-monitor-grace-period={timing.grace}s", "node-monitor-period=1s"]
    return (_HEADER + dump_yaml({f"{_MANAGER_OPTION}+": arguments})).encode()


def node_steps(cluster: DrillCluster, timing: NodeTiming | None) -> tuple[list[RolloutStep], list[RolloutStep]]:
    """Return the steps that give every node this timing, or k3s's own, as two stages in a safe order."""
    nodes = {name: _NodeFiles(cluster, name) for name in cluster.nodes}
    first, *servers = (nodes[name] for name in cluster.servers)
    kubelets = [step for node in nodes.values() if node is not first for step in node.steps(timing, node.kubelet)]
    managers = first.steps(timing, first.kubelet, first.manager)
    managers += [step for node in servers for step in node.steps(timing, node.manager)]
    if timing is None or any(node.grace < timing.grace for node in (first, *servers)):
        return managers[::-1], kubelets
    return kubelets, managers


def without_lost_agents(cluster: DrillCluster, reporter: Reporter) -> DrillCluster:
    """Leave out the agents that SSH cannot reach. That is safe unless the grace period becomes shorter."""
    nodes = dict(cluster.nodes)
    for name in nodes.keys() - set(cluster.servers):
        try:
            read_output(nodes[name], ["true"])
        except DrkitError as error:
            reporter.warn(f"{name} keeps its settings: {error.message}")
            del nodes[name]
    return replace(cluster, nodes=nodes)


def require_configurable(cluster: DrillCluster, nodes: Iterable[NodeView]) -> None:
    """Raise ``PreflightFailed`` unless the drop-ins would take effect on all nodes."""
    if missing := [node.name for node in nodes if node.name not in cluster.nodes]:
        raise PreflightFailed(
            f"no SSH access to node {', '.join(missing)}", "the grace period needs all nodes: drkit check"
        )
    for name in cluster.servers:
        units = read_matching_files(cluster.nodes[name], k3s.unit_paths(k3s.SERVER_UNIT))
        if any(fields.flag_values(k3s.parse_service(units, k3s.SERVER_UNIT).argv, _MANAGER_OPTION)):
            raise PreflightFailed(
                f"{name}: --{_MANAGER_OPTION} on k3s's command line would override drkit's file",
                f"move it from k3s.service to {k3s.CONFIG}",
            )


def require_own_project(cluster: DrillCluster, nodes: Iterable[NodeView]) -> None:
    """Raise ``PreflightFailed`` if the nodes' names would lead to the load balancer of another cluster."""
    if (power := cluster.power) is None:
        return
    for node in nodes:
        if power.has_server(node.name) and not is_same_machine(node.all_addresses, power.addresses(node.name)):
            raise PreflightFailed(f"{node.name} of {power.name} belongs to another cluster", "check drills.token")


def slow_checks(cluster: DrillCluster, timing: HealthCheckTiming | None) -> list[tuple[BalancerCheck, BalancerCheck]]:
    """Return each health check that is slower than this timing, with its replacement."""
    if timing is None or cluster.power is None:
        return []
    pairs = (
        (check, replace(check, **timing.model_dump())) for check in cluster.power.health_checks(cluster.nodes.keys())
    )
    return [(old, new) for old, new in pairs if new.seconds_to_fail < old.seconds_to_fail]


def balancer_steps(cluster: DrillCluster, pairs: Iterable[tuple[BalancerCheck, BalancerCheck]]) -> list[RolloutStep]:
    """Return the steps that replace health checks."""
    if cluster.power is None:
        return []
    change = cluster.power.set_health_check
    return [RolloutStep(check_subject(old), partial(change, new), partial(change, old)) for old, new in pairs]


def check_subject(check: BalancerCheck) -> str:
    """Return what plans call a health check."""
    return f"load balancer {check.balancer}, port {check.port}"


def describe_timing(check: BalancerCheck) -> str:
    """Return a health check's interval, timeout and retries."""
    return f"{check.retries:g} checks every {check.interval:g} s with a timeout of {check.timeout:g} s"

"""Run an upgrade as the one fault of a drill, so that probes measure the outage and check the acknowledged writes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

from drkit.cluster.health_urls import check_health_url
from drkit.cluster.views.pods import PodView
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.common.text_format import join_host_port
from drkit.common.waiting import poll
from drkit.drill import history
from drkit.drill.choose_targets import resolve_probes, with_unique_names
from drkit.drill.cluster_health import HealthBaseline, find_problems
from drkit.drill.measurement import unreachable_services
from drkit.drill.plan import DrillPlan, trace_paths
from drkit.drill.resolved_scenario import CONTROL_PROBE, NOTHING_LOST, ONE_PRIMARY, SQL_WRITE, Drill, Injection, Probe
from drkit.drill.run import run_on_copy
from drkit.drill.scenario_model import (
    DnsProbeSpec,
    HttpProbeSpec,
    KubeApiProbeSpec,
    ProbeSpec,
    SqlWriteProbeSpec,
    TcpProbeSpec,
)
from drkit.drill.snapshot import SNAPSHOT_VIEWS, ClusterSnapshot
from drkit.drill.target_cluster import DrillCluster
from drkit.drill.verdict import Verdict

NOT_READY = "not ready"
NOT_PROBED = "not probed"
_QUIET_SECONDS = 20.0
"""Operators start their rollouts a moment later, and k3s applies its manifests every 15 s."""
_START_SECONDS = 120.0


class ProbedUpgrade:
    """One upgrade of a restored copy. What is unhealthy when this object is created is not blamed on the upgrade.

    Args:
        seconds: how long the copy may take to become healthy after the upgrade.
    """

    def __init__(self, copy: DrillCluster, upgrade: Callable[[], Iterator[Finding]], seconds: float) -> None:
        self._copy = copy
        self._upgrade = upgrade
        self._seconds = seconds
        clock = SystemClock()
        self._snapshot = poll(
            lambda: ClusterSnapshot().read(copy.kube, SNAPSHOT_VIEWS),
            until=lambda cluster: not (find_problems(cluster, clock.now()) or any(map(_is_unready, cluster.pods))),
            seconds=_START_SECONDS,
        )
        self._baseline = HealthBaseline(copy.fail_fast_api, clock)
        self.findings = [
            Finding(severity=Severity.WARNING, code=NOT_READY, message=f"already before the upgrade, {problem.message}")
            for problem in self._baseline.capture(self._snapshot)
        ]

    def run(self, title: str, record: Path, reporter: Reporter) -> Verdict:
        probes = with_unique_names(self._find_probes())
        drill = Drill(
            scenario="upgrade",
            title=f"Rehearsal of {title}",
            steady_seconds=5.0,
            probes=(*probes, CONTROL_PROBE),
            injections=(Injection(fault="upgrade", target=title, after=0.0, duration=0.0),),
            needed=25,
            settle_seconds=_QUIET_SECONDS,
            invariants=(NOTHING_LOST, ONE_PRIMARY) if any(probe.kind == SQL_WRITE for probe in probes) else (),
        )
        plan = DrillPlan(
            run=history.run_name(drill.scenario, SystemClock().now()),
            drill=drill,
            snapshot=self._snapshot,
            faults=(),
            assessments=(),
            baseline=self._baseline,
            refusals=(),
            applied_patches=frozenset(),
            paths=trace_paths(self._copy, self._snapshot, drill)[0],
        )
        return run_on_copy(self._copy, plan, self._upgrade_and_wait, record, reporter)

    def _find_probes(self) -> Iterator[Probe]:
        """Yield the probes that can succeed now, and record why the others cannot."""
        databases = [SqlWriteProbeSpec(kind="sql-write", cluster=str(view.ref)) for view in self._snapshot.postgres]
        for spec in (*self._page_probes(), *databases, DnsProbeSpec(kind="dns"), KubeApiProbeSpec(kind="kube-api")):
            try:
                probes = resolve_probes(spec, self._snapshot, ())
                reasons = unreachable_services(self._copy.kube, self._snapshot, probes, *self._copy.tunnel_nodes(()))
            except PreflightFailed as error:
                probes = []
                reasons = (error.message,)
            self.findings += map(_not_probed, reasons)
            yield from () if reasons else probes

    def _page_probes(self) -> Iterator[ProbeSpec]:
        """Give each a node's address: the copy has no load balancer, and DNS would lead to production."""
        cluster = self._copy.config.cluster
        for check in self._copy.config.health:
            url = check.url
            addresses = (str(host.address) for host in (*cluster.agents, *cluster.servers))
            if address := next((address for address in addresses if not check_health_url(check, address)), None):
                port = urlsplit(url).port or (443 if url.startswith("https") else 80)
                endpoint = join_host_port(address, port)
                if check.is_tcp:
                    yield TcpProbeSpec.of_health(check).model_copy(update={"address": endpoint})
                else:
                    yield HttpProbeSpec(kind="http", url=url, address=endpoint)
            else:
                self.findings.append(_not_probed(f"no node of the copy serves {url} to this machine"))

    def _upgrade_and_wait(self) -> None:
        failures = list(self._upgrade())
        self.findings += failures
        problems = self._wait_until_quiet(_QUIET_SECONDS if failures else self._seconds)
        self.findings += [Finding(code=NOT_READY, message=problem) for problem in problems]

    def _wait_until_quiet(self, seconds: float) -> list[str]:
        """Wait until the copy has been healthy for a while, and return the problems that are left."""
        last_problem = time.monotonic()

        def is_quiet(problems: list[str]) -> bool:
            nonlocal last_problem
            if problems:
                last_problem = time.monotonic()
            return time.monotonic() - last_problem >= _QUIET_SECONDS

        return poll(self._find_problems, until=is_quiet, seconds=max(seconds, _QUIET_SECONDS))

    def _find_problems(self) -> list[str]:
        """Look at pods too: a Deployment counts as ready while its old pod runs and the new one crashes."""
        known = {_owner(pod) for pod in self._snapshot.pods if _is_unready(pod)}
        try:
            pods = [pod for pod in PodView.read_all(self._copy.fail_fast_api) if _is_unready(pod)]
        except DrkitError as error:
            return [error.message]
        unready = [f"pod {pod.ref}: {_reason(pod)}" for pod in pods if _owner(pod) not in known]
        return [*unready, *self._baseline.problems()]


def _is_unready(pod: PodView) -> bool:
    return not (pod.ready or pod.has_ended or pod.terminating)


def _owner(pod: PodView) -> tuple[str, str]:
    return pod.namespace, pod.workload or pod.name


def _reason(pod: PodView) -> str:
    return next((container.waiting_for for container in pod.containers if container.waiting_for), pod.phase)


def _not_probed(reason: str) -> Finding:
    return Finding(severity=Severity.WARNING, code=NOT_PROBED, message=reason)

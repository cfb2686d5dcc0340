"""Run an upgrade as the one fault of a drill, so that probes measure the outage and check the acknowledged writes.

``drkit rehearse --k3s`` and ``--apply`` do this on a rehearsal cluster, which is restored from a backup. There is no
scenario file. The drill is built here, with a probe for each health URL and PostgreSQL cluster, DNS and the API.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from pathlib import Path

from drkit.availability.drill import history
from drkit.availability.drill.choose_targets import resolve_probes, with_unique_names
from drkit.availability.drill.cluster_health import HealthBaseline, find_problems
from drkit.availability.drill.measurement import unreachable_services
from drkit.availability.drill.plan import DrillPlan, trace_paths
from drkit.availability.drill.resolved_scenario import (
    CONTROL_PROBE,
    NOTHING_LOST,
    ONE_PRIMARY,
    SQL_WRITE,
    Drill,
    Injection,
    Probe,
)
from drkit.availability.drill.run import run_on_rehearsal_cluster
from drkit.availability.drill.scenario_model import (
    DnsProbeSpec,
    HttpProbeSpec,
    KubeApiProbeSpec,
    ProbeSpec,
    SqlWriteProbeSpec,
    TcpProbeSpec,
)
from drkit.availability.drill.snapshot import SNAPSHOT_VIEWS, ClusterSnapshot
from drkit.availability.drill.target_cluster import DrillCluster
from drkit.availability.drill.verdict import Verdict
from drkit.cluster.views.pods import PodView
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.common.waiting import poll
from drkit.restore.rehearsal.sites import PublicSite, with_health_urls

# The codes of findings.
NOT_READY = "not ready"
NOT_PROBED = "not probed"

_QUIET_SECONDS = 20.0
"""How long the cluster must stay healthy before the upgrade counts as over.

Operators start their rollouts a moment later, and k3s applies its manifests every 15 s.
"""
_START_SECONDS = 120.0
"""How long the restored cluster may take to become healthy before the upgrade."""
_STEADY_SECONDS = 5.0
"""How long every probe must succeed before the upgrade starts."""
_SUCCESSES_TO_END_OUTAGE = 25


class ProbedUpgrade:
    """One upgrade of a rehearsal cluster.

    Creating it waits for the cluster to become healthy. What stays unhealthy is not blamed on the upgrade.

    Attributes:
        findings: what has failed, was not ready or was not probed. It is complete after ``run``.

    Args:
        upgrade: performs the upgrade, and yields its failures.
        seconds: how long the cluster may take to become healthy after the upgrade.
    """

    def __init__(
        self,
        cluster: DrillCluster,
        sites: Sequence[PublicSite],
        upgrade: Callable[[], Iterator[Finding]],
        seconds: float,
    ) -> None:
        self._sites = sites
        self._upgrade = upgrade
        self._seconds = seconds

        clock = SystemClock()
        # If the time runs out, poll returns the last snapshot and raises nothing.
        self._snapshot = poll(
            lambda: ClusterSnapshot().read(cluster.kube, SNAPSHOT_VIEWS),
            until=lambda snapshot: _is_healthy(snapshot, clock.now()),
            seconds=_START_SECONDS,
        )

        self._cluster = with_health_urls(cluster, sites)
        self._baseline = HealthBaseline(cluster.fail_fast_api, clock)
        self.findings = [
            Finding(severity=Severity.WARNING, code=NOT_READY, message=f"already before the upgrade, {problem.message}")
            for problem in self._baseline.capture(self._snapshot)
        ]

    def run(self, title: str, record: Path, reporter: Reporter) -> Verdict:
        """Upgrade under the probes, write the drill's record to the file ``record``, and judge it."""
        drill = self._describe_drill(title)
        paths, _ = trace_paths(self._cluster, self._snapshot, drill)

        # The plan has no faults to arm or to refuse: the upgrade takes their place, and is never reverted.
        plan = DrillPlan(
            run=history.run_name(drill.scenario, SystemClock().now()),
            drill=drill,
            snapshot=self._snapshot,
            faults=(),
            assessments=(),
            baseline=self._baseline,
            refusals=(),
            applied_patches=frozenset(),
            paths=paths,
        )
        return run_on_rehearsal_cluster(self._cluster, plan, self._upgrade_and_wait, record, reporter)

    def _describe_drill(self, title: str) -> Drill:
        probes = with_unique_names(self._find_probes())
        has_write_probe = any(probe.kind == SQL_WRITE for probe in probes)

        return Drill(
            scenario="upgrade",
            title=f"Rehearsal of {title}",
            steady_seconds=_STEADY_SECONDS,
            probes=(*probes, CONTROL_PROBE),
            injections=(Injection(fault="upgrade", target=title, after=0.0, duration=0.0),),
            needed=_SUCCESSES_TO_END_OUTAGE,
            settle_seconds=_QUIET_SECONDS,
            invariants=(NOTHING_LOST, ONE_PRIMARY) if has_write_probe else (),
        )

    def _find_probes(self) -> Iterator[Probe]:
        """Yield the probes that can succeed now, and record why the others cannot."""
        cluster = self._cluster
        writes = [SqlWriteProbeSpec(kind="sql-write", cluster=str(view.ref)) for view in self._snapshot.postgres]
        specs = (*self._page_probes(), *writes, DnsProbeSpec(kind="dns"), KubeApiProbeSpec(kind="kube-api"))

        for spec in specs:
            try:
                # The empty tuples say that no fault affects a node, so a tunnel may pass through any of them.
                probes = resolve_probes(spec, self._snapshot, ())
                obstacles = unreachable_services(cluster.kube, self._snapshot, probes, *cluster.tunnel_nodes(()))
            except PreflightFailed as error:
                self.findings.append(_not_probed(error.message))
                continue

            if obstacles:
                self.findings += [_not_probed(obstacle) for obstacle in obstacles]
            else:
                yield from probes

    def _page_probes(self) -> Iterator[ProbeSpec]:
        """Yield a probe for each health URL that a tunnel into the rehearsal cluster can reach."""
        reachable = self._cluster.config.health

        for check in reachable:
            yield TcpProbeSpec.of_health(check) if check.is_tcp else HttpProbeSpec(kind="http", url=check.url)

        for site in self._sites:
            if site.health and site.health not in reachable:
                self.findings.append(_not_probed(f"no node of the rehearsal cluster serves {site.label} to a probe"))

    def _upgrade_and_wait(self) -> None:
        failures = list(self._upgrade())
        self.findings += failures

        # After a failure the result is decided, so a long wait would gain nothing.
        seconds = _QUIET_SECONDS if failures else self._seconds
        problems = self._wait_until_quiet(seconds)
        self.findings += [Finding(code=NOT_READY, message=problem) for problem in problems]

    def _wait_until_quiet(self, seconds: float) -> list[str]:
        """Wait until the cluster has been healthy for a while, and return the problems that are left."""
        last_problem_at = time.monotonic()

        def is_quiet(problems: list[str]) -> bool:
            nonlocal last_problem_at
            if problems:
                last_problem_at = time.monotonic()
            return time.monotonic() - last_problem_at >= _QUIET_SECONDS

        return poll(self._find_problems, until=is_quiet, seconds=max(seconds, _QUIET_SECONDS))

    def _find_problems(self) -> list[str]:
        """Describe the problems that are new since the upgrade.

        That includes single pods: a Deployment counts as ready while its old pod runs and the new one crashes.
        """
        unready_before = {_owner(pod) for pod in self._snapshot.pods if _is_unready(pod)}
        try:
            pods = [pod for pod in PodView.read_all(self._cluster.fail_fast_api) if _is_unready(pod)]
        except DrkitError as error:
            return [error.message]

        unready = [f"pod {pod.ref}: {pod.state}" for pod in pods if _owner(pod) not in unready_before]
        return [*unready, *self._baseline.problems()]


def _is_healthy(snapshot: ClusterSnapshot, now: datetime) -> bool:
    if find_problems(snapshot, now):
        return False
    return not any(_is_unready(pod) for pod in snapshot.pods)


def _is_unready(pod: PodView) -> bool:
    return not (pod.ready or pod.has_ended or pod.terminating)


def _owner(pod: PodView) -> tuple[str, str]:
    """Return an identity that a pod shares with its replacements."""
    return pod.namespace, pod.workload or pod.name


def _not_probed(reason: str) -> Finding:
    return Finding(severity=Severity.WARNING, code=NOT_PROBED, message=reason)

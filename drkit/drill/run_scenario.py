"""One scenario from start to finish: resolve it, check its safety, run its phases, and judge it."""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path

from drkit import __version__
from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.lease import HeldLease
from drkit.cluster.nodes.node import Node
from drkit.cluster.sql.pod_client import PodClient
from drkit.common import shutdown
from drkit.common.clock import Clock, format_timestamp_ms
from drkit.common.config.model import Config
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.drill import cluster_health, history
from drkit.drill.choose_targets import resolve_scenario
from drkit.drill.cluster_health import NODE, POD, Objects, PatchSurvivalCheck
from drkit.drill.faults.fault import Fault, FaultAssessment, FaultContext
from drkit.drill.history import DrillFiles
from drkit.drill.inject_faults import create_fault
from drkit.drill.judge import judge
from drkit.drill.measurement import Measurement, ProbeContext, unreachable_services
from drkit.drill.phases import DrillComponents, run_concurrently, run_phases
from drkit.drill.preconditions import (
    affected_hosts,
    collect_preconditions,
    find_local_node,
    find_mismatched_servers,
    replication_problems,
)
from drkit.drill.probes import probe_database
from drkit.drill.probes.probe_database import LedgerInstance, read_all_instances
from drkit.drill.record import BeginEntry, RecordEntry, Recorder
from drkit.drill.refusals import (
    ALL,
    FORCEABLE,
    NO_WATCHDOG,
    Preconditions,
    Refusal,
    blocking_refusals,
    find_refusals,
    overridden_refusals,
)
from drkit.drill.resolved_scenario import CONTROL_PROBE, SQL_READ, SQL_WRITE, Drill, DrillPrediction
from drkit.drill.scenario_model import Scenario
from drkit.drill.snapshot import ClusterSnapshot, take_snapshot
from drkit.drill.target_cluster import DrillCluster, find_stand_ins
from drkit.drill.verdict import Verdict
from drkit.providers.provider import TargetHealth
from drkit.sources.kinds import backed_up_names
from drkit.steps.target_lock import running_restores
from drkit.vault.borg import open_vaults
from drkit.vault.points import catalog
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.signing import load_verifier

Predictor = Callable[[KubeApi, Iterable[Node], Config, Drill], DrillPrediction]


_LAB_POLL_SECONDS, _PROVIDER_POLL_SECONDS = 2.0, 10.0
"""Intervals for polling the load balancer. Hetzner allows 3600 requests per hour."""
_LEDGER_SECONDS = 60.0
"""How long replicas may take to catch up once the cluster is healthy."""


@dataclass(frozen=True)
class DrillPlan:
    """A scenario planned against the current state of the cluster.

    Attributes:
        run: the drill's id.
        faults: in the order of the drill's injections, like ``assessments``.
        baseline: the cluster's health at planning time.
        predicted: the outages predicted from the cluster's settings.
        applied_patches: the patches that must survive the drill.
    """

    run: str
    drill: Drill
    objects: Objects
    snapshot: ClusterSnapshot
    faults: tuple[Fault, ...]
    assessments: tuple[FaultAssessment, ...]
    baseline: cluster_health.HealthBaseline
    refusals: tuple[Refusal, ...]
    predicted: DrillPrediction
    applied_patches: Mapping[int, str]


class ScenarioRunner:
    """Plans and runs scenarios on one cluster.

    Args:
        forced: the names of the refusals that the user overrides.
    """

    def __init__(
        self,
        config: Config,
        config_file: Path,
        cluster: DrillCluster,
        clock: Clock,
        reporter: Reporter,
        *,
        predictor: Predictor,
        forced: Collection[str] = (),
    ) -> None:
        self._predictor = predictor
        self._config_file, self._config, self._cluster = config_file, config, cluster
        self._clock, self._reporter = clock, reporter
        self.forced = frozenset(FORCEABLE if ALL in forced else forced)

    def plan(self, name: str, scenario: Scenario, lease: HeldLease | None = None) -> DrillPlan:
        """Resolve a scenario and run its safety checks, without changing the cluster.

        Args:
            lease: the cluster's lease, if this process holds it.

        Raises:
            PreflightFailed: the cluster is missing something that the scenario needs.
            SourceFailed: the API or a node does not respond.
        """
        cluster_objects = cluster_health.list_objects(self._cluster.kube)
        snapshot = self._snapshot(cluster_objects)
        resolved = resolve_scenario(name, scenario, snapshot)
        drill = replace(resolved, probes=(*resolved.probes, CONTROL_PROBE))
        run_id = history.reserve_run_name(name, self._clock) if lease else history.run_name(name, self._clock.now())
        context = self._fault_context(run_id, drill, cluster_objects)
        faults = tuple(create_fault(injection, context, number) for number, injection in enumerate(drill.injections))
        assessments = tuple(fault.prepare() for fault in faults)
        baseline = cluster_health.HealthBaseline(self._cluster.fail_fast_api, self._clock, self._target_health)
        preconditions = self._preconditions(drill, cluster_objects, snapshot, assessments, baseline, lease)
        reasons = find_refusals(drill, preconditions)
        predicted, applied_patches = self._predict(drill), self._patch_check(drill).read_applied()
        return DrillPlan(
            run_id, drill, cluster_objects, snapshot, faults, assessments, baseline, reasons, predicted, applied_patches
        )

    def _snapshot(self, cluster_objects: Objects) -> ClusterSnapshot:
        """Return the snapshot, limited to the PostgreSQL cluster in ``drills.database`` if that is set."""
        snapshot = take_snapshot(
            cluster_objects,
            targets=None if self._target_health is None else self._target_health(),
            health=[check.url for check in self._config.health],
            # Over SSH, the kubeconfig points to the server's 127.0.0.1, which probes cannot use.
            servers=[] if self._config.cluster.kubeconfig == "ssh" else [self._cluster.access.server],
        )
        configured = self._config.drills.database
        if configured is None:
            return snapshot
        return replace(snapshot, postgres=tuple(cluster for cluster in snapshot.postgres if str(cluster) == configured))

    def _fault_context(self, run_id: str, drill: Drill, cluster_objects: Objects) -> FaultContext:
        affected = affected_hosts(drill, self._config.drills.watchdog, cluster_objects[NODE])
        return FaultContext(
            run=run_id,
            cluster=self._cluster.name,
            nodes=self._cluster.nodes,
            servers=self._cluster.servers,
            kube=self._cluster.kube,
            power=self._cluster.power,
            watchdog=self._cluster.watchdog and self._cluster.watchdog.avoiding(affected),
            allow_unwatched=NO_WATCHDOG in self.forced,
            k3s_binary=self._config.drills.k3s_binary,
            pod=self._own_pod,
        )

    def _preconditions(
        self,
        drill: Drill,
        cluster_objects: Objects,
        snapshot: ClusterSnapshot,
        assessments: Sequence[FaultAssessment],
        baseline: cluster_health.HealthBaseline,
        lease: HeldLease | None,
    ) -> Preconditions:
        return collect_preconditions(
            now=self._clock.now(),
            drills=self._config.drills,
            lab=self._cluster.in_lab,
            assessments=assessments,
            objects=cluster_objects,
            problems=[*baseline.capture(cluster_objects), *replication_problems(self._cluster.kube, snapshot.postgres)],
            api=self._cluster.fail_fast_api,
            read_catalog=self._read_catalog,
            configured_sources=backed_up_names(self._config),
            holder=lease.identity if lease else "",
            nodes=self._cluster.nodes,
            restores=running_restores(self._config.targets),
            local_node=find_local_node(self._cluster.nodes, cluster_objects[POD], self._own_pod),
            mismatched_servers=find_mismatched_servers(self._cluster.power, drill, assessments, cluster_objects[NODE]),
            unreachable=unreachable_services(
                self._cluster.kube, cluster_objects, snapshot, drill.probes, *self._cluster.tunnel_nodes(assessments)
            ),
        )

    @property
    def _own_pod(self) -> str:
        """The name of the pod that drkit runs in, or an empty string."""
        return socket.gethostname() if self._config.cluster.kubeconfig == "in-cluster" else ""

    @property
    def _target_health(self) -> Callable[[], Sequence[TargetHealth]] | None:
        """A function that reads the load balancer's health checks, or None without a provider."""
        power = self._cluster.power
        return None if power is None else partial(power.target_health, self._cluster.nodes.keys())

    def _patch_check(self, drill: Drill) -> PatchSurvivalCheck:
        return PatchSurvivalCheck(self._cluster.kube, self._config.patches, drill)

    def _predict(self, drill: Drill) -> DrillPrediction:
        """Predict the outages. A failed prediction is only a warning."""
        try:
            servers = [self._cluster.nodes[name] for name in self._cluster.servers]
            return self._predictor(self._cluster.kube, servers, self._config, drill)
        except DrkitError as error:
            self._reporter.warn(f"cannot predict outages: {error.message}")
            return DrillPrediction()

    def _read_catalog(self) -> Catalog:
        config = self._config
        return catalog.read_catalog(config.cluster.name, open_vaults(config), load_verifier(config))

    def execute(self, plan: DrillPlan, lease: HeldLease) -> tuple[Verdict, DrillFiles]:
        """Run a planned drill, judge it, and write its reports. The drill stops if the lease is lost.

        Raises:
            PreflightFailed: the drill was refused. Nothing was changed.
            Interrupted: a signal arrived. The faults were reverted.
            DrkitError: the drill failed. The faults were reverted.
        """
        self._enforce_refusals(plan)
        path = history.record_path(plan.run)
        with self._probe_databases(plan.drill) as passwords:
            try:
                begin = partial(self._begin_entry, plan)
                run_phases(path, begin, plan.drill, self._components(plan, passwords, lease), self._reporter)
            finally:
                # A drill that ended early gets its reports too.
                verdict = judge.judge_file(path)
                files = history.write_reports(path, verdict)
        return verdict, files

    def _enforce_refusals(self, plan: DrillPlan) -> None:
        """Report warnings and overridden refusals, and raise if any refusal remains."""
        for refusal in plan.refusals:
            if refusal.is_warning:
                self._reporter.warn(refusal.message)
        for refusal in overridden_refusals(plan.refusals, self.forced):
            self._reporter.warn(f"forced, {refusal.name}: {refusal.message}")
        blocking = blocking_refusals(plan.refusals, self.forced)
        if blocking:
            names = [refusal.name for refusal in blocking if refusal.forceable]
            force = f"; to override: {' '.join(f'--force {name}' for name in dict.fromkeys(names))}" if names else ""
            raise PreflightFailed(
                "\n".join(f"{refusal.name}: {refusal.message}" for refusal in blocking), f"nothing was touched{force}"
            )

    def _begin_entry(self, plan: DrillPlan, at: float) -> BeginEntry:
        return BeginEntry(
            at,
            plan.run,
            format_timestamp_ms(self._clock.now()),
            plan.drill.as_json(),
            __version__,
            self._cluster.name,
            lab=self._cluster.in_lab,
            stand_ins=find_stand_ins(plan.objects),
            predicted=plan.predicted.windows,
            paths=plan.predicted.paths,
        )

    def _components(self, plan: DrillPlan, passwords: Mapping[str, str], lease: HeldLease) -> DrillComponents:
        context = ProbeContext(
            plan.run,
            self._cluster.access,
            self._config.drills.address or "",
            passwords,
            *self._cluster.tunnel_nodes(plan.assessments),
        )
        poll_interval = _LAB_POLL_SECONDS if self._cluster.in_lab else _PROVIDER_POLL_SECONDS
        probed = {probe.options.get("cluster") for probe in plan.drill.probes}
        instances = [
            (str(cluster), PodClient(self._cluster.kube, cluster.namespace, pod, "postgres"))
            for cluster in plan.snapshot.postgres
            if str(cluster) in probed
            for pod in cluster.instances
        ]
        return DrillComponents(
            faults=plan.faults,
            measurement=Measurement(
                plan.drill.probes,
                context,
                self._cluster.apis,
                self._target_health,
                poll_interval,
                lambda: lease.lost,
                instances,
            ),
            problems=plan.baseline.problems,
            node_problems=plan.baseline.node_problems,
            final_entries=lambda recorder: chain(
                self._read_rows(recorder, plan),
                self._patch_check(plan.drill).final_events(recorder, plan.applied_patches),
            ),
            concurrent_job=partial(run_concurrently, plan.drill.during, self._config_file),
        )

    @contextmanager
    def _probe_databases(self, drill: Drill) -> Iterator[dict[str, str]]:
        """Create the probe databases for the context, and yield their passwords by cluster."""
        clusters = dict.fromkeys(
            probe.options["cluster"] for probe in drill.probes if probe.kind in {SQL_READ, SQL_WRITE}
        )
        # Register each cluster first: an interrupted creation must be cleaned up too.
        passwords: dict[str, str] = {}
        with shutdown.reverting():
            try:
                for cluster in clusters:
                    passwords[cluster] = ""
                    passwords[cluster] = probe_database.create_database(self._cluster.kube, _parse_cluster(cluster))
                yield passwords
            finally:
                for cluster in passwords:
                    try:
                        probe_database.drop_database(self._cluster.kube, _parse_cluster(cluster))
                    except DrkitError as error:
                        self._reporter.warn(f"{cluster}: could not drop the drill's database: {error.message}")

    def _read_rows(self, recorder: Recorder, plan: DrillPlan) -> Iterable[RecordEntry]:
        """Yield the rows of every write probe from every instance of its cluster."""
        clusters = {str(cluster): cluster for cluster in plan.snapshot.postgres}
        for probe in plan.drill.probes:
            if probe.kind == SQL_WRITE:
                cluster, database = clusters[probe.options["cluster"]], probe.options["database"]
                instances = [
                    LedgerInstance(pod, PodClient(self._cluster.kube, cluster.namespace, pod, database))
                    for pod in cluster.instances
                ]
                yield from read_all_instances(recorder, plan.run, [probe.name], instances, timeout=_LEDGER_SECONDS)


def _parse_cluster(name: str) -> PostgresCluster:
    namespace, _, short_name = name.partition("/")
    return PostgresCluster(namespace, short_name)

"""One scenario from start to finish: resolve it, check its safety, run its phases, and judge it."""

from __future__ import annotations

import socket
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from drkit import __version__
from drkit.clock import to_text_with_milliseconds
from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.server import InPod
from drkit.config.load import load
from drkit.drill import database, history, look, rejudge, replicas
from drkit.drill.asking import Known
from drkit.drill.beside import beside
from drkit.drill.choose import choose
from drkit.drill.facts import gather, hit_by, own_node, strangers
from drkit.drill.faults.find import make
from drkit.drill.faults.means import Means
from drkit.drill.measuring import Measuring
from drkit.drill.patched import Patched
from drkit.drill.probes.ledger import Instance, read_everywhere
from drkit.drill.reached import silent
from drkit.drill.record import Begin
from drkit.drill.report import files
from drkit.drill.run import Parts, run
from drkit.drill.safety.refusals import ALL, FORCEABLE, NO_WATCHDOG, overridden, refusals, standing
from drkit.drill.stand_ins import stand_ins
from drkit.drill.values import CONTROL_PROBE, SQL_READ, SQL_WRITE
from drkit.drill.whole import NODE, POD
from drkit.errors import DrkitError, PreflightFailed
from drkit.points import catalogue as catalogues
from drkit.points.gone import backed_up
from drkit.points.signing import verifier
from drkit.posture.expect import Expected, expected
from drkit.restore.engine.run import at_work
from drkit.vault.configured import vaults

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
    from pathlib import Path

    from drkit.clock import Clock
    from drkit.drill.faults.port import Fault, Prepared
    from drkit.drill.lease import Holding
    from drkit.drill.look import Objects
    from drkit.drill.record import Entry, Recorder
    from drkit.drill.report.files import Files
    from drkit.drill.safety.facts import Facts
    from drkit.drill.safety.refusals import Refusal
    from drkit.drill.scenario.model import Scenario
    from drkit.drill.site import Site
    from drkit.drill.snapshot import Snapshot
    from drkit.drill.values import Drill
    from drkit.drill.verdict import Verdict
    from drkit.observe.progress import Reporter
    from drkit.points.catalogue import Catalogue
    from drkit.providers.port import TargetHealth

_LAB_SECONDS, _ASK_SECONDS = 2.0, 10.0
"""Intervals for polling the load balancer. Hetzner allows 3600 requests per hour."""
_LEDGER_SECONDS = 60.0
"""How long replicas may take to catch up once the cluster is healthy."""


@dataclass(frozen=True)
class Planned:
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
    found: Objects
    snapshot: Snapshot
    faults: tuple[Fault, ...]
    prepared: tuple[Prepared, ...]
    wholeness: look.Wholeness
    refusals: tuple[Refusal, ...]
    predicted: Expected
    patched: Mapping[int, str]


class Executor:
    """Plans and runs scenarios on one cluster.

    Args:
        forced: the names of the refusals that the user overrides.
    """

    def __init__(
        self, config_file: Path, site: Site, clock: Clock, reporter: Reporter, forced: Collection[str] = ()
    ) -> None:
        self._config_file, self._config, self._site = config_file, load(config_file), site
        self._clock, self._reporter = clock, reporter
        self._forced = frozenset(FORCEABLE if ALL in forced else forced)

    def plan(self, name: str, scenario: Scenario, holding: Holding | None = None) -> Planned:
        """Resolve a scenario and run its safety checks, without changing the cluster.

        Args:
            lease: the cluster's lease, if this process holds it.

        Raises:
            PreflightFailed: the cluster is missing something that the scenario needs.
            SourceFailed: the API or a node does not respond.
        """
        cluster_objects = look.objects(self._site.kube)
        snapshot = self._snapshot(cluster_objects)
        chosen = choose(name, scenario, snapshot)
        drill = replace(chosen, probes=(*chosen.probes, CONTROL_PROBE))
        run_id = history.new_run(name, self._clock) if holding else history.run_name(name, self._clock.now())
        context = self._means(run_id, drill, cluster_objects)
        faults = tuple(make(injection, context, number) for number, injection in enumerate(drill.injections))
        assessments = tuple(fault.prepare() for fault in faults)
        baseline = look.Wholeness(self._site.prompt, self._clock, self._targets)
        preconditions = self._facts(drill, cluster_objects, snapshot, assessments, baseline, holding)
        reasons = refusals(drill, preconditions)
        predicted, applied_patches = self._predicted(drill), self._patched(drill).before()
        return Planned(run_id, drill, cluster_objects, snapshot, faults, assessments, baseline, reasons, predicted, applied_patches)

    def _snapshot(self, found: Objects) -> Snapshot:
        """Return the snapshot, limited to the PostgreSQL cluster in ``drills.database`` if that is set."""
        snapshot = look.taken(
            found,
            targets=None if self._targets is None else self._targets(),
            health=[check.url for check in self._config.health],
            # Over SSH, the kubeconfig points to the server's 127.0.0.1, which probes cannot use.
            servers=[] if self._config.cluster.kubeconfig == "ssh" else [self._site.access.server],
        )
        configured = self._config.drills.database
        if configured is None:
            return snapshot
        return replace(snapshot, postgres=tuple(cluster for cluster in snapshot.postgres if str(cluster) == configured))

    def _means(self, called: str, drill: Drill, found: Objects) -> Means:
        affected = hit_by(drill, self._config.drills.watchdog, found[NODE])
        return Means(
            called,
            self._site.name,
            self._site.nodes,
            self._site.servers,
            self._site.kube,
            self._site.power,
            self._site.watchdog and self._site.watchdog.sparing(affected),
            NO_WATCHDOG in self._forced,
            self._config.drills.k3s_binary,
            self._pod,
        )

    def _facts(
        self,
        drill: Drill,
        found: Objects,
        snapshot: Snapshot,
        prepared: Sequence[Prepared],
        wholeness: look.Wholeness,
        holding: Holding | None,
    ) -> Facts:
        return gather(
            now=self._clock.now(),
            drills=self._config.drills,
            lab=self._site.in_lab,
            prepared=prepared,
            found=found,
            problems=[*wholeness.begin(found), *replicas.problems(self._site.kube, snapshot.postgres)],
            api=self._site.prompt,
            catalogue=self._catalogue,
            wanted=backed_up(self._config),
            holder=holding.identity if holding else "",
            nodes=self._site.nodes,
            restores=at_work(self._config.clusters),
            here=own_node(self._site.nodes, found[POD], self._pod),
            strangers=strangers(self._site.power, drill, prepared, found[NODE]),
            silent=silent(self._site.kube, found, snapshot, drill.probes, *self._site.ways(prepared)),
        )

    @property
    def _pod(self) -> str:
        """The name of the pod that drkit runs in, or an empty string."""
        return socket.gethostname() if self._config.cluster.kubeconfig == "in-cluster" else ""

    @property
    def _targets(self) -> Callable[[], Sequence[TargetHealth]] | None:
        """A function that reads the load balancer's health checks, or None without a provider."""
        power = self._site.power
        return None if power is None else partial(power.health, self._site.nodes.keys())

    def _patched(self, drill: Drill) -> Patched:
        return Patched(self._site.kube, self._config.patches, drill)

    def _predicted(self, drill: Drill) -> Expected:
        """Predict the outages. A failed prediction is only a warning."""
        try:
            servers = [self._site.nodes[name] for name in self._site.servers]
            return expected(self._site.kube, servers, self._config, drill)
        except DrkitError as error:
            self._reporter.warn(f"cannot predict outages: {error.message}")
            return Expected()

    def _catalogue(self) -> Catalogue:
        config = self._config
        return catalogues.read(config.cluster.name, vaults(config), verifier(config))

    def execute(self, planned: Planned, holding: Holding) -> tuple[Verdict, Files]:
        """Run a planned drill, judge it, and write its reports. The drill stops if the lease is lost.

        Raises:
            PreflightFailed: the drill was refused. Nothing was changed.
            Interrupted: a signal arrived. The faults were reverted.
            DrkitError: the drill failed. The faults were reverted.
        """
        self._see(planned)
        path = history.record_path(planned.run)
        with self._databases(planned.drill) as passwords:
            try:
                begin = partial(self._begin, planned)
                run(path, begin, planned.drill, self._parts(planned, passwords, holding), self._reporter)
            finally:
                judged = self._judge(path)
        return judged

    def _see(self, planned: Planned) -> None:
        """Report warnings and overridden refusals, and raise if any refusal remains."""
        for refusal in planned.refusals:
            if refusal.warns:
                self._reporter.warn(refusal.sentence)
        for refusal in overridden(planned.refusals, self._forced):
            self._reporter.warn(f"forced, {refusal.name}: {refusal.sentence}")
        blocking = standing(planned.refusals, self._forced)
        if blocking:
            names = [refusal.name for refusal in blocking if refusal.may_be_forced]
            force = (
                f"; to override: {' '.join(f'--force {name}' for name in dict.fromkeys(names))}" if names else ""
            )
            raise PreflightFailed(
                "\n".join(f"{refusal.name}: {refusal.sentence}" for refusal in blocking), f"nothing was touched{force}"
            )

    def _judge(self, path: Path) -> tuple[Verdict, Files]:
        """Judge the record and write the reports, even if the drill ended early."""
        verdict = rejudge.read(path)
        return verdict, files.write(path, verdict)

    def _begin(self, planned: Planned, at: float) -> Begin:
        return Begin(
            at,
            planned.run,
            to_text_with_milliseconds(self._clock.now()),
            planned.drill.as_json(),
            __version__,
            self._site.name,
            lab=self._site.in_lab,
            stand_ins=stand_ins(planned.found),
            predicted=planned.predicted.windows,
            paths=planned.predicted.paths,
        )

    def _parts(self, planned: Planned, passwords: Mapping[str, str], holding: Holding) -> Parts:
        context = Known(
            planned.run,
            self._site.access,
            self._config.drills.address or "",
            passwords,
            *self._site.ways(planned.prepared),
        )
        poll_interval = _LAB_SECONDS if self._site.in_lab else _ASK_SECONDS
        probed = {probe.options.get("cluster") for probe in planned.drill.probes}
        instances = [
            (str(cluster), InPod(self._site.kube, cluster.namespace, pod, "postgres"))
            for cluster in planned.snapshot.postgres
            if str(cluster) in probed
            for pod in cluster.instances
        ]
        return Parts(
            planned.faults,
            Measuring(
                planned.drill.probes, context, self._site.apis, self._targets, poll_interval, lambda: holding.lost, instances
            ),
            planned.wholeness.problems,
            planned.wholeness.nodes,
            lambda recorder: chain(
                self._rows(recorder, planned), self._patched(planned.drill).after(recorder, planned.patched)
            ),
            partial(beside, planned.drill.during, self._config_file),
        )

    @contextmanager
    def _databases(self, drill: Drill) -> Iterator[dict[str, str]]:
        """Create the probe databases for the context, and yield their passwords by cluster."""
        clusters = dict.fromkeys(probe.options["cluster"] for probe in drill.probes if probe.kind in {SQL_READ, SQL_WRITE})
        # Register each cluster first: an interrupted creation must be cleaned up too.
        passwords: dict[str, str] = {}
        try:
            for cluster in clusters:
                passwords[cluster] = ""
                passwords[cluster] = database.make(self._site.kube, _cluster(cluster))
            yield passwords
        finally:
            for cluster in passwords:
                try:
                    database.drop(self._site.kube, _cluster(cluster))
                except DrkitError as error:
                    self._reporter.warn(f"{cluster}: could not drop the drill's database: {error.message}")

    def _rows(self, recorder: Recorder, planned: Planned) -> Iterable[Entry]:
        """Yield the rows of every write probe from every instance of its cluster."""
        for probe in planned.drill.probes:
            if probe.kind == SQL_WRITE:
                cluster = _cluster(probe.options["cluster"])
                info = next(candidate for candidate in planned.snapshot.postgres if str(candidate) == str(cluster))
                yield from read_everywhere(
                    recorder,
                    planned.run,
                    [probe.name],
                    [
                        Instance(name, InPod(self._site.kube, cluster.namespace, name, probe.options["database"]))
                        for name in info.instances
                    ],
                    patience=_LEDGER_SECONDS,
                )


def _cluster(name: str) -> PostgresCluster:
    namespace, _, short_name = name.partition("/")
    return PostgresCluster(namespace, short_name)

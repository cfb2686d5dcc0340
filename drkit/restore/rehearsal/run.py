"""``drkit rehearse``: prove that the cluster comes back.

1. Rebuild it on new, isolated machines, with what a blank machine would have.
2. Judge each application against the backup.
3. If requested, run drills.
4. Remove the machines, and record the result.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from drkit.availability.drill.target_cluster import DrillCluster
from drkit.backup.recovery_key.risk_record import accepted_risks
from drkit.cluster import k3s
from drkit.cluster.views.nodes import NodeView
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, Interrupted, TargetNotEmpty, UsageError
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.restore.engine.assess_plan import find_unfinished_rebuild
from drkit.restore.engine.prepare import prepare
from drkit.restore.engine.rehearsal_record import RehearsalRecord, group_checks, save_record
from drkit.restore.engine.report import RestoreReport, measure_steps
from drkit.restore.engine.request_checks import check_request, get_target
from drkit.restore.engine.way import RESTORE
from drkit.restore.rehearsal.blank_machine import blank_machine
from drkit.restore.rehearsal.drills import run_drills
from drkit.restore.rehearsal.forecast import Forecast, forecast_of
from drkit.restore.rehearsal.judge import Judge
from drkit.restore.rehearsal.machines import Removal, history_of, open_rehearsal_cluster, rebuild, removing_machines
from drkit.restore.rehearsal.production import Production, read_production
from drkit.restore.rehearsal.removal import rehearsing
from drkit.restore.rehearsal.report import describe_omitted_steps, list_untested, save_page
from drkit.restore.rehearsal.restored_data import check_data, verified_sources
from drkit.restore.rehearsal.sites import SitePlan, plan_sites, with_health_urls
from drkit.steps.request import LATEST, RestoreRequest
from drkit.target.isolation.attempts import BlockedAttempt
from drkit.target.providers.base import HourlyPrice
from drkit.vault.site import Site

_UNATTRIBUTED = "(unattributed)"


@dataclass(frozen=True, kw_only=True)
class RehearsalRequest:
    """The options of a rehearsal. The machines stay until ``restore`` expires, unless that is ``temporary``."""

    restore: RestoreRequest
    seconds: float
    """How long the applications may take to work, once the cluster is rebuilt."""
    drills: bool = False
    failover: float | None = None
    """The goal in seconds for which the rehearsal is hardened, between two series of drills."""

    @property
    def is_proof(self) -> bool:
        """Whether it restores what ``drkit restore`` would without options."""
        restore = self.restore
        choices = (restore.at, restore.mode, restore.from_vault, restore.allow_data_loss)
        return restore.point == LATEST and not any(choices)


def rehearse(site: Site, request: RehearsalRequest, reporter: Reporter) -> RehearsalRecord:
    """Rehearse a rebuild, and return its record. A rebuild that fails is a result, and is in ``error``.

    Raises:
        UsageError: the options or the target are unsuitable.
        TargetNotEmpty: another rehearsal or restore is running.
        PreflightFailed: an interrupted restore to the target still has its machines.
        Interrupted: a signal has arrived. The machines are removed all the same.
    """
    restore = request.restore
    check_request(site.config, restore)
    if restore.temporary and not get_target(site.config, restore.target).creates_machines:
        raise UsageError(
            f"drkit cannot remove the machines of {restore.target}, because they are your own",
            "add --keep, and clear them yourself afterwards",
        )

    with rehearsing(site.config, reporter):
        if refusal := find_unfinished_rebuild(site.config, restore.target):
            raise refusal

        rehearsal = _Rehearsal(site, request, reporter)
        removal = Removal()

        try:
            with removing_machines(site, restore, reporter) as removal:
                rehearsal.run()
        except (Interrupted, TargetNotEmpty, UsageError):  # these say nothing about the backups
            raise
        except DrkitError as error:
            rehearsal.update(error=Finding.from_error(error))

        rehearsal.update(ended=SystemClock().now(), leftover=removal.leftover)

    save_page(rehearsal.record)
    return rehearsal.record


class _Rehearsal:
    """The work between the lock and the removal. Each stage adds its results to the stored record."""

    def __init__(self, site: Site, request: RehearsalRequest, reporter: Reporter) -> None:
        self._site = site
        self._request = request
        self._reporter = reporter

        self._price = HourlyPrice()
        self._rebuild_started = site.started
        self.record = RehearsalRecord(
            cluster=site.config.cluster.name,
            target=request.restore.target,
            started=SystemClock().now(),
            is_proof=request.is_proof,
            accepted=tuple(accepted_risks(site.config.cluster.name).read()),
        )

    def run(self) -> None:
        config = self._site.config
        production, restored = self._rebuild()
        sites = plan_sites(production, config)

        with open_rehearsal_cluster(config, restored, self._reporter) as cluster:
            self._judge(cluster, production, restored, sites)

            if self._request.drills:
                self._drill(with_health_urls(cluster, sites.sites))

    def update(self, **changes: Any) -> None:
        seconds = (SystemClock().now() - self.record.started).total_seconds()
        self.record = self.record.replace(**changes, cost=self._price.cost(seconds))
        save_record(self.record)

    def _rebuild(self) -> tuple[Production, RestoreReport]:
        request = self._request.restore

        with blank_machine(self._site, from_vault=request.from_vault) as machine:
            self._rebuild_started = machine.site.started
            preparation = prepare(machine.site, request, RESTORE, self._reporter)
            production = read_production(preparation)

            forecast = forecast_of(preparation)
            self._announce(forecast)

            plan = preparation.plan
            self.update(mode=plan.mode, sources=plan.sources, machines=forecast.machines, shape=forecast.shape)
            self._add_untested([*machine.untested, describe_omitted_steps(preparation)])

            restored = rebuild(preparation)

        self.update(restore=restored.restore, sources=restored.sources, step_times=measure_steps(plan, restored))
        return production, restored

    def _announce(self, forecast: Forecast) -> None:
        self._price = forecast.price

        if self._price.amount:
            self._reporter.note(f"the machines cost {self._price.format(self._price.amount)} per started hour")

    def _judge(self, cluster: DrillCluster, production: Production, restored: RestoreReport, sites: SitePlan) -> None:
        plan = history_of(restored).plan

        with self._reporter.task("judging the applications"):
            judgment = Judge(cluster, production, sites.sites, self._reporter).run(self._request.seconds)

        self._add_untested([*list_untested(production, plan, restored), *sites.not_tested])
        self.update(
            applications=group_checks([*check_data(plan, restored), *judgment.checks]),
            verified=verified_sources(plan, restored),
            dependencies=_group_destinations(judgment.attempts, production),
            rto_seconds=round(judgment.working_at - self._rebuild_started, 1),
        )

    def _drill(self, cluster: DrillCluster) -> None:
        config = self._site.config
        target = get_target(config, self._request.restore.target)
        provider = target.model_copy(update={"token": target.token or config.cluster.token})
        directory = self.record.page.with_suffix("")

        unprobed = [check.host for check in config.health if check not in cluster.config.health]
        self._add_untested(f"{host} in the drills: no probe reaches it without a proxy" for host in unprobed)
        self._add_untested(["in the drills, the time that a load balancer takes to notice a lost node"])

        self.update(drills=run_drills(cluster, provider, self._request.failover, directory, self._reporter))

    def _add_untested(self, descriptions: Iterable[str]) -> None:
        self.update(not_tested=tuple(dict.fromkeys((*self.record.not_tested, *descriptions))))


def _group_destinations(attempts: Iterable[BlockedAttempt], production: Production) -> dict[str, tuple[str, ...]]:
    # The restored datastore names production's API servers until the new ones have replaced them.
    nodes = map(NodeView.of, production.of_kind(NodeView.resource))
    old_api_servers = {(address, k3s.API_PORT) for node in nodes for address in node.ips}

    destinations: dict[str, set[str]] = {}
    for attempt in attempts:
        is_made_by_k3s = not attempt.namespace and (attempt.host, attempt.port) in old_api_servers
        if not is_made_by_k3s:
            destinations.setdefault(attempt.namespace or _UNATTRIBUTED, set()).add(attempt.destination)

    return {application: tuple(sorted(destinations[application])) for application in sorted(destinations)}

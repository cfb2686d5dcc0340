"""A sequence of drills: lock the cluster, revert leftovers, then run one scenario at a time."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from drkit.cluster import lease
from drkit.common import process, state
from drkit.common.clock import SystemClock
from drkit.common.config.model import Config
from drkit.common.errors import ClusterBusy, DrkitError, FaultFailed, Interrupted, KubeUnreachable, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import format_duration, format_table
from drkit.common.waiting import poll
from drkit.drill import history
from drkit.drill.faults.cleanup import CleanupResult, revert_leftovers
from drkit.drill.history import DrillFiles
from drkit.drill.probes import probe_database
from drkit.drill.refusals import Refusal, blocking_refusals, check_forceable
from drkit.drill.report import verdict_text
from drkit.drill.report.verdict_text import SkippedScenario, SuiteResult
from drkit.drill.run_scenario import DrillPlan, Predictor, ScenarioRunner
from drkit.drill.scenario_files import ScenarioFile
from drkit.drill.scenario_model import Scenario
from drkit.drill.target_cluster import open_target_cluster
from drkit.drill.verdict import Verdict
from drkit.vault.points.archive_names import slug

_PING_PATH = "/api/v1/namespaces/kube-system"
_API_TIMEOUT = 240.0
"""Allows a server to boot and start etcd after it is powered on."""


@dataclass(frozen=True)
class DrillPreview:
    """The output of ``--plan`` for one drill."""

    plan: DrillPlan
    forced: Collection[str]

    @property
    def is_refused(self) -> bool:
        return bool(blocking_refusals(self.plan.refusals, self.forced))

    def as_json(self) -> dict[str, Any]:
        return {
            "drill": self.plan.drill.as_json(),
            "predicted": dict(self.plan.predicted.windows),
            "refusals": [asdict(refusal) for refusal in self.plan.refusals],
        }

    def text(self) -> list[str]:
        drill = self.plan.drill
        faults = [
            [
                injection.fault,
                injection.target,
                f"+{format_duration(injection.after)}",
                format_duration(injection.lasts),
                assessment.obstacle or "ready",
            ]
            for injection, assessment in zip(drill.injections, self.plan.assessments, strict=True)
        ]
        probes = [
            [
                probe.name,
                probe.where,
                format_duration(probe.every),
                "not judged" if probe.window is None else format_duration(probe.window),
                _format_prediction(self.plan.predicted.windows.get(probe.name)),
            ]
            for probe in drill.probes
        ]
        steady, settle = format_duration(drill.steady_seconds), format_duration(drill.settle_seconds)
        return [
            f"{drill.scenario}: {drill.title}",
            f"steady state for {steady} first; up to {settle} to recover",
            "",
            *format_table(["FAULT", "TARGET", "AFTER", "LASTS", "STATUS"], faults),
            "",
            *format_table(["PROBE", "ENDPOINT", "EVERY", "WINDOW", "PREDICTED"], probes),
            "",
            f"must happen: {', '.join(drill.expect) or 'nothing'}; must hold: {', '.join(drill.hold) or 'nothing'}",
            *(f"{self._label(refusal)}, {refusal.name}: {refusal.message}" for refusal in self.plan.refusals),
        ]

    def _label(self, refusal: Refusal) -> str:
        if refusal.is_warning:
            return "note"
        return "refused" if blocking_refusals([refusal], self.forced) else "forced"


def _format_prediction(predicted: Mapping[str, Any] | None) -> str:
    return "" if predicted is None else f"{predicted['seconds']:.0f} ± {predicted['error']:.0f} s"


@dataclass(frozen=True)
class SuiteRun:
    """The results of a sequence of drills.

    Attributes:
        reports: the suite's JSON report; empty for a single drill.
    """

    total: SuiteResult
    verdicts: tuple[tuple[Verdict, DrillFiles], ...]
    reports: tuple[Path, ...] = ()


def lock_drills(cluster: str, operation: str) -> AbstractContextManager[None]:
    """Return a local lock on the drills of a cluster.

    The cluster's lease is not enough. While a drill has the API down, a second process would mistake the active faults
    for leftovers and revert them.

    Raises:
        ClusterBusy: another local process holds the lock.
    """

    def busy_error(holder: str) -> ClusterBusy:
        return ClusterBusy(
            f"another drill of this cluster is running on this machine: {holder}",
            "wait for it, or stop it with Ctrl-C, which reverts its faults; after a kill, run drkit drill undo",
        )

    return state.exclusive_lock(f"drill-{slug(cluster)}", operation, 0.0, busy_error, lambda _: None)


def _not_run(scenario: str, error: DrkitError) -> SkippedScenario:
    return SkippedScenario(
        scenario, "; ".join(line.removeprefix(f"{scenario}: ") for line in error.message.splitlines())
    )


class SuiteRunner:
    """Runs drills on the configured cluster.

    Args:
        forced: the names of the refusals that the user overrides.

    Raises:
        UsageError: a refusal is unknown or cannot be overridden.
        ConfigurationError: no cluster is configured.
        SourceFailed: a server that is needed to reach the cluster does not respond.
    """

    def __init__(
        self,
        config: Config,
        config_file: Path,
        reporter: Reporter,
        *,
        predictor: Predictor,
        forced: Collection[str] = (),
    ) -> None:
        check_forceable(forced)
        self._predictor = predictor
        self._file, self._config, self._reporter, self._forced = config_file, config, reporter, forced
        self._cluster = open_target_cluster(self._config, reporter)

    def _scenario_runner(self) -> ScenarioRunner:
        """Return a new runner, since the cluster is reconnected after an API outage."""
        return ScenarioRunner(
            self._config,
            self._file,
            self._cluster,
            SystemClock(),
            self._reporter,
            predictor=self._predictor,
            forced=self._forced,
        )

    def plan(
        self, scenarios: Sequence[tuple[ScenarioFile, Scenario]]
    ) -> tuple[list[DrillPreview], list[SkippedScenario]]:
        """Return the plans, and the scenarios that do not apply to this cluster.

        For a single scenario, the error of ``ScenarioRunner.plan`` is raised instead.
        """
        plans, skipped = [], []
        for entry, scenario in scenarios:
            try:
                runner = self._scenario_runner()
                plans.append(DrillPreview(runner.plan(entry.name, scenario), runner.forced))
            except PreflightFailed as error:
                if len(scenarios) == 1:
                    raise
                skipped.append(_not_run(entry.name, error))
        return plans, skipped

    def run(self, name: str, scenarios: Sequence[tuple[ScenarioFile, Scenario]]) -> SuiteRun:
        """Run the scenarios in order, with a cooldown between them.

        If one of several scenarios cannot run, it is reported and the others continue.

        Raises:
            ClusterBusy: another process is working on the cluster.
            Interrupted: a signal arrived.
            FaultFailed: leftovers of an earlier drill could not be reverted. No drill was started.
            DrkitError: the only scenario could not run.
        """
        verdicts: list[tuple[Verdict, DrillFiles]] = []
        skipped: list[SkippedScenario] = []
        with ExitStack() as stack:
            operation = f"drill {name}"
            stack.enter_context(lock_drills(self._cluster.name, operation))
            self._recover_api()
            held_lease = stack.enter_context(
                lease.acquire_lease(self._cluster.fail_fast_api, operation, on_wait=self._reporter.note)
            )
            self._require_clean()
            needs_cooldown = needs_cleanup = False
            for entry, scenario in scenarios:
                if needs_cooldown:
                    self._cool_down()
                try:
                    if needs_cleanup:
                        self._require_clean()
                        needs_cleanup = False
                    runner = self._scenario_runner()
                    verdicts.append(runner.execute(runner.plan(entry.name, scenario, held_lease), held_lease))
                    needs_cooldown = True
                except Interrupted:
                    raise
                except DrkitError as error:
                    if len(scenarios) == 1:
                        raise
                    needs_cooldown = needs_cleanup = needs_cleanup or not isinstance(error, PreflightFailed)
                    skipped.append(_not_run(entry.name, error))
                    self._reporter.warn(f"{entry.name}: {skipped[-1].reason}")
                else:
                    if len(scenarios) > 1:  # a suite takes hours, and its reports come at the end
                        self._reporter.note(f"{entry.name}: {verdict_text.verdict_headline(verdicts[-1][0])}")
        total = SuiteResult(name, tuple(verdict for verdict, _ in verdicts), tuple(skipped))
        if len(scenarios) == 1:
            return SuiteRun(total, tuple(verdicts))
        run_id = history.run_name(name, SystemClock().now())
        return SuiteRun(total, tuple(verdicts), (history.write_suite(history.drills_dir(), run_id, total),))

    def undo(self) -> CleanupResult:
        """Revert the leftovers of earlier drills, for ``drkit drill undo``.

        Raises:
            ClusterBusy: a drill is running on this machine.
        """
        with lock_drills(self._cluster.name, "drill undo"):
            result = self._revert_all()
            try:
                result.done += probe_database.drop_leftovers(self._cluster.kube) if self._api_is_up() else []
            except DrkitError as error:
                result.failed.append(f"could not clean up the drill's database: {error.message}")
            return result

    def _revert_all(self) -> CleanupResult:
        """Revert leftovers. If the API was down, repeat once it is back and can list all nodes."""
        was_up = self._api_is_up()
        first = self._revert_once(with_api=was_up)
        if was_up or not self._wait_for_api():
            return first
        self._cluster = open_target_cluster(self._config, self._reporter)
        second = self._revert_once(with_api=True)
        return CleanupResult([*first.done, *second.done], second.failed)

    def _revert_once(self, *, with_api: bool) -> CleanupResult:
        kube = self._cluster.kube if with_api else None
        return revert_leftovers(
            self._cluster.name, self._cluster.nodes.values(), self._cluster.power, kube, self._cluster.watchdog
        )

    def _recover_api(self) -> None:
        """Revert leftovers before acquiring the lease if they may be keeping the API down."""
        if not self._api_is_up():
            self._reporter.warn("the cluster's API does not answer: reverting any leftovers of earlier drills")
            for line in self._revert_all().done:
                self._reporter.note(line)

    def _api_is_up(self) -> bool:
        try:
            self._cluster.fail_fast_api.get(_PING_PATH)
        except KubeUnreachable:
            return False
        return True

    def _wait_for_api(self) -> bool:
        with self._reporter.task("waiting for the cluster's API"):
            if not poll(self._api_is_up, seconds=_API_TIMEOUT, interval=1.0):
                return False
        return True

    def _require_clean(self) -> None:
        with self._reporter.task("checking for leftovers of earlier drills"):
            result = self._revert_all()
        for line in result.done:
            self._reporter.note(line)
        if result.failed:
            raise FaultFailed("\n".join(["cannot revert the leftovers of an earlier drill:", *result.failed]))

    def _cool_down(self) -> None:
        seconds = self._config.drills.cooldown
        with self._reporter.task(f"cooling down for {format_duration(seconds)}"):
            process.pause(seconds)

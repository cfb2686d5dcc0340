"""A sequence of drills: lock the cluster, revert leftovers, then run one scenario at a time."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit import process, state
from drkit.clock import SystemClock
from drkit.config.load import load
from drkit.drill import database, history, lease
from drkit.drill.execute import Executor
from drkit.drill.faults.clean import Cleaned, clean
from drkit.drill.report import files, words
from drkit.drill.report.suite import Total, Unrun
from drkit.drill.safety.refusals import check_names
from drkit.drill.site import site
from drkit.errors import ClusterBusy, DrkitError, FaultFailed, Interrupted, KubeUnreachable, PreflightFailed
from drkit.observe.text import columns, duration
from drkit.points.names import slug

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.drill.execute import Planned
    from drkit.drill.report.files import Files
    from drkit.drill.scenario.listing import Listed
    from drkit.drill.scenario.model import Scenario
    from drkit.drill.verdict import Verdict
    from drkit.observe.progress import Reporter

_ASKED = "/api/v1/namespaces/kube-system"
_API_SECONDS = 240.0
"""Allows a server to boot and start etcd after it is powered on."""


@dataclass(frozen=True)
class Plan:
    """The output of ``--plan`` for one drill."""

    planned: Planned

    def as_json(self) -> dict[str, Any]:
        return {
            "drill": self.planned.drill.as_json(),
            "predicted": dict(self.planned.predicted.windows),
            "refusals": [asdict(refusal) for refusal in self.planned.refusals],
        }

    def text(self) -> list[str]:
        drill = self.planned.drill
        faults = [
            [injection.fault, injection.target, f"+{duration(injection.after)}", duration(injection.lasts), assessment.impossible or "ready"]
            for injection, assessment in zip(drill.injections, self.planned.prepared, strict=True)
        ]
        probes = [
            [
                probe.name,
                probe.where,
                duration(probe.every),
                "watched" if probe.window is None else duration(probe.window),
                _likely(self.planned.predicted.windows.get(probe.name)),
            ]
            for probe in drill.probes
        ]
        steady, settle = duration(drill.steady_seconds), duration(drill.settle_seconds)
        return [
            f"{drill.scenario}: {drill.title}",
            f"steady state for {steady} first; up to {settle} to recover",
            "",
            *columns(["FAULT", "TARGET", "AFTER", "LASTS", "STATUS"], faults),
            "",
            *columns(["PROBE", "ENDPOINT", "EVERY", "WINDOW", "PREDICTED"], probes),
            "",
            f"must happen: {', '.join(drill.expect) or 'nothing'}; must hold: {', '.join(drill.hold) or 'nothing'}",
            *(f"{'note' if refusal.warns else 'refused'}, {refusal.name}: {refusal.sentence}" for refusal in self.planned.refusals),
            "",
        ]


def _likely(predicted: Mapping[str, Any] | None) -> str:
    return "" if predicted is None else f"{predicted['seconds']:.0f} ± {predicted['error']:.0f} s"


@dataclass(frozen=True)
class Done:
    """The results of a sequence of drills.

    Attributes:
        reports: the suite's JSON and JUnit XML reports; empty for a single drill.
    """

    total: Total
    verdicts: tuple[tuple[Verdict, Files], ...]
    reports: tuple[Path, ...] = ()


def alone(cluster: str, work: str) -> AbstractContextManager[None]:
    """Return a local lock on the drills of a cluster.

    The cluster's lease is not enough. While a drill has the API down, a second process would mistake the active faults
    for leftovers and revert them.

    Raises:
        ClusterBusy: another local process holds the lock.
    """

    def busy_error(who: str) -> ClusterBusy:
        return ClusterBusy(
            f"another drill of this cluster is running on this machine: {who}",
            "wait for it, or stop it with Ctrl-C, which reverts its faults; after a kill, run drkit drill undo",
        )

    return state.exclusive(f"drill-{slug(cluster)}", work, 0.0, busy_error, lambda _: None)


def _unrun(scenario: str, error: DrkitError) -> Unrun:
    return Unrun(scenario, "; ".join(line.removeprefix(f"{scenario}: ") for line in error.message.splitlines()))


class Runs:
    """Runs drills on the configured cluster.

    Args:
        forced: the names of the refusals that the user overrides.

    Raises:
        UsageError: a refusal is unknown or cannot be overridden.
        ConfigurationError: no cluster is configured.
        SourceFailed: a server that is needed to reach the cluster does not respond.
    """

    def __init__(self, config_file: Path, reporter: Reporter, forced: Collection[str] = ()) -> None:
        check_names(forced)
        self._file, self._config, self._reporter, self._forced = config_file, load(config_file), reporter, forced
        self._site = site(self._config, reporter)

    def _make_executor(self) -> Executor:
        """Return a new runner, since the cluster is reconnected after an API outage."""
        return Executor(self._file, self._site, SystemClock(), self._reporter, self._forced)

    def plan(self, wanted: Sequence[tuple[Listed, Scenario]]) -> tuple[list[Plan], list[Unrun]]:
        """Return the plans, and the scenarios that do not apply to this cluster.

        For a single scenario, the error of ``ScenarioRunner.plan`` is raised instead.
        """
        plans, skipped = [], []
        for entry, scenario in wanted:
            try:
                plans.append(Plan(self._make_executor().plan(entry.name, scenario)))
            except PreflightFailed as error:
                if len(wanted) == 1:
                    raise
                skipped.append(_unrun(entry.name, error))
        return plans, skipped

    def run(self, name: str, wanted: Sequence[tuple[Listed, Scenario]]) -> Done:
        """Run the scenarios in order, with a cooldown between them.

        If one of several scenarios cannot run, it is reported and the others continue.

        Raises:
            ClusterBusy: another process is working on the cluster.
            Interrupted: a signal arrived.
            FaultFailed: leftovers of an earlier drill could not be reverted. No drill was started.
            DrkitError: the only scenario could not run.
        """
        verdicts: list[tuple[Verdict, Files]] = []
        skipped: list[Unrun] = []
        with ExitStack() as stack:
            operation = f"drill {name}"
            stack.enter_context(alone(self._site.name, operation))
            self._revive()
            held_lease = stack.enter_context(lease.hold(self._site.prompt, operation, say=self._reporter.note))
            self._clean()
            needs_cooldown = needs_cleanup = False
            for entry, scenario in wanted:
                if needs_cooldown:
                    self._cool_down()
                try:
                    if needs_cleanup:
                        self._clean()
                        needs_cleanup = False
                    runner = self._make_executor()
                    verdicts.append(runner.execute(runner.plan(entry.name, scenario, held_lease), held_lease))
                    needs_cooldown = True
                except Interrupted:
                    raise
                except DrkitError as error:
                    if len(wanted) == 1:
                        raise
                    needs_cooldown = needs_cleanup = needs_cleanup or not isinstance(error, PreflightFailed)
                    skipped.append(_unrun(entry.name, error))
                    self._reporter.warn(f"{entry.name}: {skipped[-1].why}")
                else:
                    if len(wanted) > 1:  # a suite takes hours, and its reports come at the end
                        self._reporter.note(f"{entry.name}: {words.verdict(verdicts[-1][0])}")
        total = Total(name, tuple(verdict for verdict, _ in verdicts), tuple(skipped))
        if len(wanted) == 1:
            return Done(total, tuple(verdicts))
        run_id = history.run_name(name, SystemClock().now())
        return Done(total, tuple(verdicts), files.write_total(history.directory(), run_id, total))

    def undo(self) -> Cleaned:
        """Revert the leftovers of earlier drills, for ``drkit drill undo``.

        Raises:
            ClusterBusy: a drill is running on this machine.
        """
        with alone(self._site.name, "drill undo"):
            result = self._undo_all()
            try:
                result.done += database.clear(self._site.kube) if self._api_answers() else []
            except DrkitError as error:
                result.failed.append(f"could not clean up the drill's database: {error.message}")
            return result

    def _undo_all(self) -> Cleaned:
        """Revert leftovers. If the API was down, repeat once it is back and can list all nodes."""
        was_up = self._api_answers()
        first = self._undo(with_api=was_up)
        if was_up or not self._api_comes():
            return first
        self._site = site(self._config, self._reporter)
        second = self._undo(with_api=True)
        return Cleaned([*first.done, *second.done], second.failed)

    def _undo(self, *, with_api: bool) -> Cleaned:
        kube = self._site.kube if with_api else None
        return clean(self._site.name, self._site.nodes.values(), self._site.power, kube, self._site.watchdog)

    def _revive(self) -> None:
        """Revert leftovers before acquiring the lease if they may be keeping the API down."""
        if not self._api_answers():
            self._reporter.warn("the cluster's API does not answer: reverting any leftovers of earlier drills")
            for line in self._undo_all().done:
                self._reporter.note(line)

    def _api_answers(self) -> bool:
        try:
            self._site.prompt.get(_ASKED)
        except KubeUnreachable:
            return False
        return True

    def _api_comes(self) -> bool:
        with self._reporter.task("waiting for the cluster's API"):
            deadline = time.monotonic() + _API_SECONDS
            while not self._api_answers():
                if time.monotonic() > deadline:
                    return False
                process.pause(1.0)
        return True

    def _clean(self) -> None:
        with self._reporter.task("checking for leftovers of earlier drills"):
            result = self._undo_all()
        for line in result.done:
            self._reporter.note(line)
        if result.failed:
            raise FaultFailed("\n".join(["cannot revert the leftovers of an earlier drill:", *result.failed]))

    def _cool_down(self) -> None:
        seconds = self._config.drills.cooldown
        with self._reporter.task(f"cooling down for {duration(seconds)}"):
            process.pause(seconds)

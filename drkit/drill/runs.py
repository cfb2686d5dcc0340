"""The drills of one command: what an earlier one left is undone first, then one comes after the other."""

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
"""For a server that has its power again: it boots, and its etcd begins."""


@dataclass(frozen=True)
class Plan:
    """A drill that is only shown."""

    planned: Planned

    def as_json(self) -> dict[str, Any]:
        """For scripts."""
        return {
            "drill": self.planned.drill.as_json(),
            "predicted": dict(self.planned.predicted.windows),
            "refusals": [asdict(each) for each in self.planned.refusals],
        }

    def text(self) -> list[str]:
        """For people."""
        drill = self.planned.drill
        faults = [
            [each.fault, each.target, f"+{duration(each.after)}", duration(each.lasts), prepared.impossible or "ready"]
            for each, prepared in zip(drill.injections, self.planned.prepared, strict=True)
        ]
        probes = [
            [
                each.name,
                each.where,
                duration(each.every),
                "watched" if each.window is None else duration(each.window),
                _likely(self.planned.predicted.windows.get(each.name)),
            ]
            for each in drill.probes
        ]
        steady, settle = duration(drill.steady_seconds), duration(drill.settle_seconds)
        return [
            f"{drill.scenario}: {drill.title}",
            f"steady state for {steady} first; up to {settle} to be whole again",
            "",
            *columns(["FAULT", "TARGET", "AFTER", "LASTS", "HERE"], faults),
            "",
            *columns(["PROBE", "ASKS", "EVERY", "WINDOW", "PREDICTED"], probes),
            "",
            f"has to happen: {', '.join(drill.expect) or 'nothing'}; has to hold: {', '.join(drill.hold) or 'nothing'}",
            *(f"{'note' if each.warns else 'refused'}, {each.name}: {each.sentence}" for each in self.planned.refusals),
            "",
        ]


def _likely(predicted: Mapping[str, Any] | None) -> str:
    return "" if predicted is None else f"{predicted['seconds']:.0f} ± {predicted['error']:.0f} s"


@dataclass(frozen=True)
class Done:
    """What a command's drills came to.

    Attributes:
        reports: the total's own, as JSON and as JUnit XML; none of a single drill, whose own say all.
    """

    total: Total
    verdicts: tuple[tuple[Verdict, Files], ...]
    reports: tuple[Path, ...] = ()


def alone(cluster: str, work: str) -> AbstractContextManager[None]:
    """Keep others on this machine from the faults of a cluster, for the time of the body.

    The cluster's Lease cannot: a drill may well have taken the API away, and who then looks for what an earlier one
    left finds the faults of one that lives.

    Args:
        cluster: its name.
        work: what is done, for people: ``drill worker-down``.

    Raises:
        ClusterBusy: another process drills it.
    """

    def refused(who: str) -> ClusterBusy:
        return ClusterBusy(
            f"another drkit drills this cluster from this machine: {who}",
            "wait for it, or end it by Ctrl-C: it undoes its faults itself, and drkit drill undo those of one killed",
        )

    return state.exclusive(f"drill-{slug(cluster)}", work, 0.0, refused, lambda _: None)


def _unrun(scenario: str, error: DrkitError) -> Unrun:
    """Why a scenario was not run, in one line."""
    return Unrun(scenario, "; ".join(line.removeprefix(f"{scenario}: ") for line in error.message.splitlines()))


class Runs:
    """Drills of the cluster that a configuration names.

    Args:
        config_file: the configuration.
        reporter: told how it goes.
        forced: the names of refusals that somebody answers for.

    Raises:
        UsageError: there is no such refusal, or it cannot be forced.
        ConfigurationError: it leads to no cluster.
        SourceFailed: one of its servers does not answer, and is needed to reach it.
    """

    def __init__(self, config_file: Path, reporter: Reporter, forced: Collection[str] = ()) -> None:
        check_names(forced)
        self._file, self._config, self._reporter, self._forced = config_file, load(config_file), reporter, forced
        self._site = site(self._config, reporter)

    def _make_executor(self) -> Executor:
        """For one scenario: the site may be another one for the next, when the cluster's API has come back."""
        return Executor(self._file, self._site, SystemClock(), self._reporter, self._forced)

    def plan(self, wanted: Sequence[tuple[Listed, Scenario]]) -> tuple[list[Plan], list[Unrun]]:
        """What the scenarios would do now, and those of several that this cluster has nothing for.

        Raises what ``Executor.plan`` does.
        """
        plans, unrun = [], []
        for each, scenario in wanted:
            try:
                plans.append(Plan(self._make_executor().plan(each.name, scenario)))
            except PreflightFailed as error:
                if len(wanted) == 1:
                    raise
                unrun.append(_unrun(each.name, error))
        return plans, unrun

    def run(self, name: str, wanted: Sequence[tuple[Listed, Scenario]]) -> Done:
        """Run them, one after the other, with time to cool down between.

        One alone that cannot be run is an error; among several it is told, and the others are run.

        Raises:
            ClusterBusy: somebody else works on the cluster.
            Interrupted: a signal came; what became of the faults is said.
            FaultFailed: what an earlier drill left cannot be undone; nothing was begun.
            DrkitError: the only one could not be run.
        """
        verdicts: list[tuple[Verdict, Files]] = []
        unrun: list[Unrun] = []
        with ExitStack() as stack:
            work = f"drill {name}"
            stack.enter_context(alone(self._site.name, work))
            self._revive()
            holding = stack.enter_context(lease.hold(self._site.prompt, work, say=self._reporter.note))
            self._clean()
            touched = left = False
            for each, scenario in wanted:
                if touched:
                    self._cool_down()
                try:
                    if left:
                        self._clean()
                        left = False
                    executor = self._make_executor()
                    verdicts.append(executor.execute(executor.plan(each.name, scenario, holding), holding))
                    touched = True
                except Interrupted:
                    raise
                except DrkitError as error:
                    if len(wanted) == 1:
                        raise
                    touched = left = left or not isinstance(error, PreflightFailed)
                    unrun.append(_unrun(each.name, error))
                    self._reporter.warn(f"{each.name}: {unrun[-1].why}")
                else:
                    if len(wanted) > 1:  # a suite takes hours, and its reports come at the end
                        self._reporter.note(f"{each.name}: {words.verdict(verdicts[-1][0])}")
        total = Total(name, tuple(made for made, _ in verdicts), tuple(unrun))
        if len(wanted) == 1:
            return Done(total, tuple(verdicts))
        called = history.run_name(name, SystemClock().now())
        return Done(total, tuple(verdicts), files.write_total(history.directory(), called, total))

    def undo(self) -> Cleaned:
        """Undo what drills have left.

        Raises:
            ClusterBusy: one is at work, from this machine; it undoes its own.
        """
        with alone(self._site.name, "drill undo"):
            found = self._undo_all()
            try:
                found.done += database.clear(self._site.kube) if self._api_answers() else []
            except DrkitError as error:
                found.failed.append(f"the database of a drill may be left: {error.message}")
            return found

    def _undo_all(self) -> Cleaned:
        """Where the API was down, machines that it alone knows are looked at afterwards."""
        was_up = self._api_answers()
        found = self._undo(with_api=was_up)
        if was_up or not self._api_comes():
            return found
        self._site = site(self._config, self._reporter)
        more = self._undo(with_api=True)
        return Cleaned([*found.done, *more.done], more.failed)

    def _undo(self, *, with_api: bool) -> Cleaned:
        kube = self._site.kube if with_api else None
        return clean(self._site.name, self._site.nodes.values(), self._site.power, kube, self._site.watchdog)

    def _revive(self) -> None:
        """An earlier drill may have left the cluster without its API, and with it without the Lease."""
        if not self._api_answers():
            self._reporter.warn("the cluster's API does not answer: undoing what an earlier drill may have left")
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
            until = time.monotonic() + _API_SECONDS
            while not self._api_answers():
                if time.monotonic() > until:
                    return False
                process.pause(1.0)
        return True

    def _clean(self) -> None:
        with self._reporter.task("looking for what earlier drills left"):
            found = self._undo_all()
        for line in found.done:
            self._reporter.note(line)
        if found.failed:
            raise FaultFailed("\n".join(["an earlier drill left what cannot be undone:", *found.failed]))

    def _cool_down(self) -> None:
        seconds = self._config.drills.cooldown
        with self._reporter.task(f"cooling down for {duration(seconds)}"):
            process.pause(seconds)

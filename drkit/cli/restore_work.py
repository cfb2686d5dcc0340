"""What ``drkit restore`` does, once its options are understood."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.cli.common import Setup, reporter, show_json
from drkit.cli.restore_reap import named
from drkit.clock import SystemClock
from drkit.errors import ConfigurationError, PreflightFailed, UsageError
from drkit.masking import mask
from drkit.points.gone import known_by
from drkit.points.names import slug
from drkit.points.select import see_vaults
from drkit.restore import earlier, rebuild
from drkit.restore.bounds import GROUPS
from drkit.restore.engine import estimate, journal, text
from drkit.restore.engine.plan import from_json
from drkit.restore.engine.run import at_work, execute
from drkit.restore.files import write_out
from drkit.restore.ground import wanted_by
from drkit.restore.machines import Machines, made_by
from drkit.restore.planning import Planning
from drkit.restore.rebuild import Means, Rebuild
from drkit.restore.reports import keep, place
from drkit.restore.run import DatabaseRestore
from drkit.sources.find import dsn_of

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.config.model import Target
    from drkit.observe.progress import Reporter
    from drkit.points.select import Chosen
    from drkit.restore.engine.action import Work
    from drkit.restore.engine.journal import History, Journal
    from drkit.restore.engine.plan import Plan
    from drkit.restore.engine.report import Report
    from drkit.restore.planning import Asked


class Restoring:
    """One call of the command."""

    def __init__(self, setup: Setup, to: str, *, as_json: bool) -> None:
        self._setup, self._to, self._as_json = setup, to, as_json

    def write_out(self, asked: Asked, into: Path) -> None:
        """``--into``: archives become files."""
        planning = self._planning(asked)
        chosen = asked.chosen(planning.catalogue, asked.only, known_by(self._setup.config))
        see_vaults(chosen.chosen, self._setup.vaults)
        with reporter() as telling:
            for warning in chosen.warnings:
                telling.warn(warning)
            paths = write_out(into, list(planning.full(chosen.chosen).values()), self._setup.vaults, telling)
        if self._as_json:
            show_json({"files": [str(path) for path in paths], "warnings": list(chosen.warnings)})
        else:
            print("\n".join(map(str, paths)))

    def destroy(self) -> None:
        """``--destroy``: what the last restore to the target made is removed."""
        self._target()
        found = earlier.to_remove(self._begun())
        if found is None:
            raise PreflightFailed(f"no restore to {self._to} was begun on this machine, so what it made is not known")
        begun = found[0]
        if self._has_own_hosts():
            raise PreflightFailed(
                f"the hosts of {self._to} are your own: drkit made none, and removes none",
                "reinstall them (or: k3s-uninstall.sh; rm /etc/rancher/node/password /etc/drkit/restore*), then"
                " restore; or go on: --resume",
            )
        with reporter() as telling:
            things = rebuild.destroy(self._setup.config, begun, self._to, telling)
        if self._as_json:
            shown = [{"kind": each.kind, "name": each.name, "became": each.became} for each in things]
            show_json({"restore": begun.restore, "things": shown})
            return
        for each in things:
            print(f"{each.kind} {each.name}: {each.became}")
        print(f"restore {begun.restore} to {self._to}: {'destroyed' if things else 'there was nothing to remove'}")

    def show(self, asked: Asked, *, resume: bool) -> None:
        """``--plan``: the steps, how long they are likely to take, and what the target lacks."""
        self._see_flags(asked)
        planning = self._planning(asked)
        made = self._interrupted()[1] if resume else self._planned(asked, planning)[0]
        likely = estimate.of(made.steps, estimate.remembered(), GROUPS)
        lacks = self._lacks(made, planning)
        if self._as_json:
            show_json({"plan": {**made.as_json(), "estimate": likely.as_json(), "lacks": lacks}})
            return
        for line in text.of_plan(made, likely):
            print(mask(line))
        if lacks:
            print(mask(f"\nNOT READY, it would be refused: {lacks}"))

    def _lacks(self, made: Plan, planning: Planning) -> str:
        """What the target does not say, and machines cannot be made without; empty where it says all."""
        if not made_by(made):
            return ""
        known = planning.topology(planning.full(planning.as_planned(made)))
        try:
            with Machines(made, self._setup.config) as machines:
                wanted_by(made, self._target(), known, "plan", machines.public_keys())
        except ConfigurationError as error:
            return f"{error.message} ({error.hint})"
        return ""

    def execute(self, asked: Asked, *, resume: bool, accept_data_loss: bool) -> None:
        """Restore, from the beginning or from where it was cut short."""
        self._see_flags(asked)
        begun, interrupted = self._interrupted() if resume else (None, None)
        planning = self._planning(asked)
        if interrupted is not None:
            made, chosen = interrupted, planning.as_planned(interrupted)
        else:
            made, chosen = self._planned(asked, planning)
            self._see_alone(made)
            if not accept_data_loss:
                _see_volumes(made)
        with reporter() as telling:
            for warning in made.warnings:
                telling.warn(warning)
            work = self._work(made, planning, chosen, asked, telling)
            report = execute(made, work, begun, SystemClock(), telling, keep)
        self._show(report)

    def _target(self) -> Target:
        return named(self._setup.config, self._to)

    def _is_cluster(self) -> bool:
        target = self._target()
        return bool(target.provider or target.servers)

    def _see_flags(self, asked: Asked) -> None:
        old = asked.replace or asked.old_is_dead or asked.switch_off
        of_clusters = bool(old or asked.mode or asked.namespaces or asked.lifetime)
        if not self._is_cluster() and of_clusters:
            raise UsageError(
                "--mode, --namespace, --replace, --old-is-dead, --switch-off, --rehearsal:"
                f" {self._to} is no cluster, it has databases alone"
            )
        if asked.replace and not self._target().makes_machines:
            raise UsageError(f"--replace: the servers of target {self._to} exist and have their names")

    def _planning(self, asked: Asked) -> Planning:
        setup = self._setup
        catalogue = setup.catalogue()
        if asked.accept_incomplete:
            catalogue = catalogue.within(setup.vaults)
        return Planning(setup.config, setup.vaults, setup.verifier, catalogue, SystemClock().now())

    def _planned(self, asked: Asked, planning: Planning) -> tuple[Plan, list[Chosen]]:
        return (planning.cluster if self._is_cluster() else planning.databases)(asked, self._to)

    def _begun(self) -> list[tuple[Journal, History]]:
        """The restores to this target that were begun here, the newest first."""
        read = ((each, journal.read(each)) for each in reversed(journal.every(slug(self._to))))
        return [(begun, history) for begun, history in read if history is not None]

    def _interrupted(self) -> tuple[Journal, Plan]:
        found = earlier.interrupted(self._begun())
        if found is None:
            raise PreflightFailed(
                f"no restore to {self._to} was interrupted on this machine", "start one without --resume"
            )
        return found[0], from_json(found[1].plan)

    def _has_own_hosts(self) -> bool:
        target = self._target()
        return bool(target.servers) and not target.makes_machines

    def _see_alone(self, made: Plan) -> None:
        """Refuse to make a second cluster beside half a one, unless the target is held: then its holder is named."""
        if not made_by(made) or self._has_own_hosts() or at_work([self._to]):
            return
        found = earlier.in_the_way(self._begun())
        if found is None:
            return
        begun, history = found
        if history.destroyed:
            raise PreflightFailed(
                f"the removal of the restore {begun.restore} to {self._to} was cut short", "end it first: --destroy"
            )
        raise PreflightFailed(
            f"the restore {begun.restore} to {self._to} was cut short, and what it made is there",
            "go on with it: --resume; or remove what it made, and begin anew: --destroy",
        )

    def _work(self, made: Plan, planning: Planning, chosen: list[Chosen], asked: Asked, telling: Reporter) -> Work:
        config, vaults, sources = self._setup.config, self._setup.vaults, planning.full(chosen)
        target = self._target()
        dsns = {each.name: dsn_of(each, f"clusters.{self._to}.databases") for each in target.databases}
        if not self._is_cluster():
            return DatabaseRestore(config, vaults, made, sources, dsns)
        allowed = (asked.accept_incomplete, asked.switch_off)
        return Rebuild(Means(made, config, vaults, sources, dsns, asked.old_is_dead, SystemClock(), telling, *allowed))

    def _show(self, report: Report) -> None:
        if self._as_json:
            show_json({**report.as_json(), "report": str(place(report))})
            return
        for line in text.of_report(report):
            print(mask(line))


def _see_volumes(made: Plan) -> None:
    """Refuse to start workloads on volumes that come back empty."""
    empty = [volume for step in made.steps for volume in step.details.get("empty_volumes", ())]
    if empty:
        raise PreflightFailed(
            f"no source has the data of {', '.join(empty)}: what uses them would start empty; nothing was touched",
            "bring their data back by other means afterwards, or do without it: --accept-data-loss",
        )

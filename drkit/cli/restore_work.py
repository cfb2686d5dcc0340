"""What ``drkit restore`` does, once its options are understood."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from drkit.cli.common import Setup, reporter, show_json
from drkit.cli.restore_confirm import confirm_destroy, confirm_takeover
from drkit.cli.restore_reap import named
from drkit.clock import SystemClock
from drkit.errors import ConfigurationError, PreflightFailed, UsageError
from drkit.masking import mask
from drkit.points import freshness, pins
from drkit.points.gone import known_by
from drkit.points.names import slug
from drkit.points.select import see_vaults
from drkit.restore import earlier, rebuild
from drkit.restore.bounds import GROUPS
from drkit.restore.engine import estimate, journal, text
from drkit.restore.engine.plan import from_json
from drkit.restore.engine.run import at_work, execute
from drkit.restore.fallback import WithFallback
from drkit.restore.files import write_out
from drkit.restore.ground import wanted_by
from drkit.restore.machines import Machines, made_by
from drkit.restore.plan import owner_code_warnings
from drkit.restore.planning import LATEST, Planning
from drkit.restore.rebuild import Means, Rebuild
from drkit.restore.rebuild_plan import FENCE
from drkit.restore.reports import keep, place
from drkit.restore.run import DatabaseRestore
from drkit.sources.find import dsn_of

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from drkit.config.model import Target
    from drkit.observe.progress import Reporter
    from drkit.points.copies import Copies
    from drkit.points.select import Chosen
    from drkit.restore.engine.action import Work
    from drkit.restore.engine.journal import History, Journal
    from drkit.restore.engine.plan import Plan
    from drkit.restore.engine.report import Report
    from drkit.restore.planning import Asked


class Restoring:
    """One call of the command."""

    def __init__(self, setup: Setup, to: str, *, as_json: bool, confirm: str) -> None:
        self._setup, self._to, self._as_json = setup, to, as_json
        self._confirm = confirm

    def write_out(self, asked: Asked, into: Path) -> None:
        """``--into``: archives become files."""
        planning = self._planning(asked)
        chosen = asked.chosen(planning.catalogue, asked.only, known_by(self._setup.config))
        see_vaults(chosen.chosen, self._setup.vaults)
        sources = planning.usable(chosen.chosen)
        warnings: list[str] = []
        with reporter() as telling:

            def warn(warning: str) -> None:
                warnings.append(warning)
                telling.warn(warning)

            for warning in (*chosen.warnings, *planning.fallbacks, *_from_other_vaults(asked, chosen.chosen)):
                warn(warning)
            paths = write_out(into, sources, self._setup.vaults, telling, warn)
        if self._as_json:
            show_json({"files": [str(path) for path in paths], "warnings": warnings})
        else:
            print("\n".join(map(str, paths)))

    def destroy(self) -> None:
        """``--destroy``: what the last restore to the target made is removed."""
        self._target()
        found = earlier.to_remove(self._begun())
        if found is None:
            raise PreflightFailed(f"no restore to {self._to} was begun on this machine, so what it made is not known")
        begun, history = found
        if self._has_own_hosts():
            raise PreflightFailed(
                f"the hosts of {self._to} are your own: drkit made none, and removes none",
                "reinstall them (or: k3s-uninstall.sh; rm /etc/rancher/node/password /etc/drkit/restore*), then"
                " restore; or go on: --resume",
            )
        confirm_destroy(self._setup, self._to, begun.restore, history, given=self._confirm)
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
        if resume:
            made = self._interrupted()[1]
        else:
            made, chosen = self._planned(asked, planning)
            made = replace(made, warnings=_advance_warnings(made, planning, chosen))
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
        if any(step.action == FENCE for step in made.steps):
            confirm_takeover(self._setup.config, asked, given=self._confirm)
        with reporter() as telling:
            for warning in _advance_warnings(made, planning, chosen):
                telling.warn(warning)
            copies = planning.full(chosen)
            work = WithFallback(self._work(made, copies, asked, telling), copies, planning.sealed(chosen), telling)
            report = execute(made, work, begun, SystemClock(), telling, keep)
        self._show(report)

    def _target(self) -> Target:
        return named(self._setup.config, self._to)

    def _see_flags(self, asked: Asked) -> None:
        if self._target().databases_only and asked.has_cluster_options:
            raise UsageError(
                "--mode, --namespace, --replace, --old-is-dead, --switch-off, --rehearsal:"
                f" {self._to} is no cluster, it has databases alone"
            )
        if asked.replace and not self._target().makes_machines:
            raise UsageError(f"--replace: the servers of target {self._to} exist and have their names")

    def _planning(self, asked: Asked) -> Planning:
        setup = self._setup
        # Before the vaults are listed: a backup that ends in between would look missing.
        recorded = pins.read_all(setup.vaults, setup.config.cluster.name)
        catalogue = setup.catalogue(from_vault=asked.from_vault)
        missing = freshness.missing_points(setup.config.cluster.name, catalogue, recorded, setup.verifier)
        catalogue = replace(catalogue, missing=missing)
        for expected in asked.expect_points:
            freshness.require_point(catalogue, expected)
        can_tell = asked.expect_points or any(known.archives for known in recorded.values())
        if catalogue.points and asked.point == LATEST and not can_tell:
            with reporter() as telling:
                telling.note(
                    f"the newest recovery point is {catalogue.points[0].id}; this machine has no records that would"
                    " reveal a hidden newer one: pass the id in your last backup message as --expect-point"
                )
        if asked.accept_incomplete:
            catalogue = catalogue.within(setup.vaults)
        return Planning(setup.config, setup.vaults, setup.verifier, catalogue, SystemClock().now())

    def _planned(self, asked: Asked, planning: Planning) -> tuple[Plan, list[Chosen]]:
        planner = planning.cluster if planning.needs_cluster(asked, self._to) else planning.databases
        made, chosen = planner(asked, self._to)
        planning.full(chosen)  # opens the descriptors, so that the plan reports a damaged one
        warnings = (*made.warnings, *planning.fallbacks, *_from_other_vaults(asked, chosen))
        return replace(made, warnings=warnings), chosen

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
            "continue it with --resume; or, if its servers are not in use, delete them with --destroy",
        )

    def _work(self, made: Plan, sources: Copies, asked: Asked, telling: Reporter) -> Work:
        config, vaults = self._setup.config, self._setup.vaults
        target = self._target()
        dsns = {each.name: dsn_of(each, f"clusters.{self._to}.databases") for each in target.databases}
        if made.mode == "databases":
            return DatabaseRestore(config, vaults, made, sources, dsns)
        allowed = (asked.accept_incomplete, asked.switch_off)
        return Rebuild(Means(made, config, vaults, sources, dsns, asked.old_is_dead, SystemClock(), telling, *allowed))

    def _show(self, report: Report) -> None:
        if self._as_json:
            show_json({**report.as_json(), "report": str(place(report))})
            return
        for line in text.of_report(report):
            print(mask(line))


def _from_other_vaults(asked: Asked, chosen: Iterable[Chosen]) -> list[str]:
    others = sorted({choice.source.name for choice in chosen if choice.source.vault != asked.from_vault})
    if not (asked.from_vault and others):
        return []
    return [f"not backed up to vault {asked.from_vault}, so read from other vaults: {', '.join(others)}"]


def _advance_warnings(made: Plan, planning: Planning, chosen: list[Chosen]) -> tuple[str, ...]:
    """Return the plan's warnings, and the risks that matter only before the restore and stay out of its report."""
    return (*made.warnings, *owner_code_warnings(made, planning.full(chosen).values()))


def _see_volumes(made: Plan) -> None:
    """Refuse to start workloads on volumes that come back empty."""
    empty = [volume for step in made.steps for volume in step.details.get("empty_volumes", ())]
    if empty:
        raise PreflightFailed(
            f"no source has the data of {', '.join(empty)}: what uses them would start empty; nothing was touched",
            "bring their data back by other means afterwards, or do without it: --accept-data-loss",
        )

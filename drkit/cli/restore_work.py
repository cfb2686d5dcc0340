"""The actions of ``drkit restore``: plan, execute, extract, destroy and reap."""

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
    """One invocation of ``drkit restore``."""

    def __init__(self, setup: Setup, to: str, *, as_json: bool, confirm: str) -> None:
        self._setup, self._to, self._as_json = setup, to, as_json
        self._confirm = confirm

    def write_out(self, asked: Asked, into: Path) -> None:
        """Write the archives to a directory (``--into``)."""
        planning = self._planning(asked)
        selected = asked.chosen(planning.catalogue, asked.only, known_by(self._setup.config))
        see_vaults(selected.chosen, self._setup.vaults)
        sources = planning.usable(selected.chosen)
        warnings: list[str] = []
        with reporter() as progress:

            def warn(warning: str) -> None:
                warnings.append(warning)
                progress.warn(warning)

            for warning in (*selected.warnings, *planning.fallbacks, *_from_other_vaults(asked, selected.chosen)):
                warn(warning)
            paths = write_out(into, sources, self._setup.vaults, progress, warn)
        if self._as_json:
            show_json({"files": [str(path) for path in paths], "warnings": warnings})
        else:
            print("\n".join(map(str, paths)))

    def destroy(self) -> None:
        """Delete the resources that the last restore to the target created (``--destroy``)."""
        self._target()
        previous = earlier.to_remove(self._begun())
        if previous is None:
            raise PreflightFailed(f"no restore to {self._to} was started on this machine, so its resources are unknown")
        run, history = previous
        if self._has_own_hosts():
            raise PreflightFailed(
                f"the hosts of {self._to} are your own: drkit does not delete hosts that it did not create",
                "reinstall them (or: k3s-uninstall.sh; rm /etc/rancher/node/password /etc/drkit/restore*), then"
                " restore; or continue with --resume",
            )
        confirm_destroy(self._setup, self._to, run.restore, history, given=self._confirm)
        with reporter() as progress:
            resources = rebuild.destroy(self._setup.config, run, self._to, progress)
        if self._as_json:
            entries = [{"kind": resource.kind, "name": resource.name, "became": resource.became} for resource in resources]
            show_json({"restore": run.restore, "things": entries})
            return
        for resource in resources:
            print(f"{resource.kind} {resource.name}: {resource.became}")
        print(f"restore {run.restore} to {self._to}: {'destroyed' if resources else 'nothing to remove'}")

    def show(self, asked: Asked, *, resume: bool) -> None:
        """Print the steps, their estimated duration and any missing target settings (``--plan``)."""
        self._see_flags(asked)
        planning = self._planning(asked)
        if resume:
            plan = self._interrupted()[1]
        else:
            plan, selected = self._planned(asked, planning)
            plan = replace(plan, warnings=_advance_warnings(plan, planning, selected))
        forecast = estimate.of(plan.steps, estimate.remembered(), GROUPS)
        missing = self._lacks(plan, planning)
        if self._as_json:
            show_json({"plan": {**plan.as_json(), "estimate": forecast.as_json(), "lacks": missing}})
            return
        for line in text.of_plan(plan, forecast):
            print(mask(line))
        if missing:
            print(mask(f"\nNOT READY, the restore would be refused: {missing}"))

    def _lacks(self, made: Plan, planning: Planning) -> str:
        """Describe the target settings that are missing to create servers, or return an empty string."""
        if not made_by(made):
            return ""
        topology = planning.topology(planning.full(planning.as_planned(made)))
        try:
            with Machines(made, self._setup.config) as machines:
                wanted_by(made, self._target(), topology, "plan", machines.public_keys())
        except ConfigurationError as error:
            return f"{error.message} ({error.hint})"
        return ""

    def execute(self, asked: Asked, *, resume: bool, accept_data_loss: bool) -> None:
        """Start a restore, or resume an interrupted one."""
        self._see_flags(asked)
        run, interrupted = self._interrupted() if resume else (None, None)
        planning = self._planning(asked)
        if interrupted is not None:
            plan, selected = interrupted, planning.as_planned(interrupted)
        else:
            plan, selected = self._planned(asked, planning)
            self._see_alone(plan)
            if not accept_data_loss:
                _see_volumes(plan)
        if any(step.action == FENCE for step in plan.steps):
            confirm_takeover(self._setup.config, asked, given=self._confirm)
        with reporter() as progress:
            for warning in _advance_warnings(plan, planning, selected):
                progress.warn(warning)
            copies = planning.full(selected)
            work = WithFallback(self._work(plan, copies, asked, progress), copies, planning.sealed(selected), progress)
            report = execute(plan, work, run, SystemClock(), progress, keep)
        self._show(report)

    def _target(self) -> Target:
        return named(self._setup.config, self._to)

    def _see_flags(self, asked: Asked) -> None:
        if self._target().databases_only and asked.has_cluster_options:
            raise UsageError(
                "--mode, --namespace, --replace, --old-is-dead, --switch-off, --rehearsal:"
                f" {self._to} has only databases, so these options do not apply"
            )
        if asked.replace and not self._target().makes_machines:
            raise UsageError(f"--replace: target {self._to} uses existing servers, which keep their names")

    def _planning(self, asked: Asked) -> Planning:
        setup = self._setup
        # Before the vaults are listed: a backup that ends in between would look missing.
        recorded = pins.read_all(setup.vaults, setup.config.cluster.name)
        catalog = setup.catalogue(from_vault=asked.from_vault)
        missing = freshness.missing_points(setup.config.cluster.name, catalog, recorded, setup.verifier)
        catalog = replace(catalog, missing=missing)
        for expected in asked.expect_points:
            freshness.require_point(catalog, expected)
        can_detect_rollback = asked.expect_points or any(record.archives for record in recorded.values())
        if catalog.points and asked.point == LATEST and not can_detect_rollback:
            with reporter() as progress:
                progress.note(
                    f"the newest recovery point is {catalog.points[0].id}; this machine has no records that would"
                    " reveal a hidden newer one: pass the id in your last backup message as --expect-point"
                )
        if asked.accept_incomplete:
            catalog = catalog.within(setup.vaults)
        return Planning(setup.config, setup.vaults, setup.verifier, catalog, SystemClock().now())

    def _planned(self, asked: Asked, planning: Planning) -> tuple[Plan, list[Chosen]]:
        plan_for = planning.cluster if planning.needs_cluster(asked, self._to) else planning.databases
        plan, selected = plan_for(asked, self._to)
        planning.full(selected)  # opens the descriptors, so that the plan reports a damaged one
        warnings = (*plan.warnings, *planning.fallbacks, *_from_other_vaults(asked, selected))
        return replace(plan, warnings=warnings), selected

    def _begun(self) -> list[tuple[Journal, History]]:
        """Return the restores to this target that were started on this machine, newest first."""
        runs = ((run, journal.read(run)) for run in reversed(journal.every(slug(self._to))))
        return [(run, history) for run, history in runs if history is not None]

    def _interrupted(self) -> tuple[Journal, Plan]:
        previous = earlier.interrupted(self._begun())
        if previous is None:
            raise PreflightFailed(
                f"no restore to {self._to} was interrupted on this machine", "start one without --resume"
            )
        return previous[0], from_json(previous[1].plan)

    def _has_own_hosts(self) -> bool:
        target = self._target()
        return bool(target.servers) and not target.makes_machines

    def _see_alone(self, made: Plan) -> None:
        """Refuse to create a second cluster next to an unfinished one.

        If a restore is still running, the target's lock reports that later.
        """
        if not made_by(made) or self._has_own_hosts() or at_work([self._to]):
            return
        previous = earlier.in_the_way(self._begun())
        if previous is None:
            return
        run, history = previous
        if history.destroyed:
            raise PreflightFailed(
                f"the removal of restore {run.restore} to {self._to} was interrupted", "finish it with --destroy"
            )
        raise PreflightFailed(
            f"the restore {run.restore} to {self._to} was interrupted, and its resources still exist",
            "continue it with --resume; or, if its servers are not in use, delete them with --destroy",
        )

    def _work(self, made: Plan, sources: Copies, asked: Asked, telling: Reporter) -> Work:
        config, vaults = self._setup.config, self._setup.vaults
        target = self._target()
        dsns = {database.name: dsn_of(database, f"clusters.{self._to}.databases") for database in target.databases}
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
    empty = [volume for step in made.steps for volume in step.details.get("empty_volumes", ())]
    if empty:
        raise PreflightFailed(
            f"no backup of {', '.join(empty)}: workloads would start with empty volumes; nothing was changed",
            "to continue with empty volumes, add --accept-data-loss",
        )

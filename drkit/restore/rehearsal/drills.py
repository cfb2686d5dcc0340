"""``drkit rehearse --drills``: take the nodes of a rehearsal down, and measure the failover.

With a goal, drkit then applies the settings of ``drkit drill harden --failover`` to the rehearsal, and measures again.
The drills get a state directory of their own, so they touch neither the baseline nor the trend of production.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from drkit.availability.audit.failover.drills import FailoverDrills
from drkit.availability.audit.failover.plan import plan_failover
from drkit.availability.audit.failover.rollout import roll_out
from drkit.availability.drill.refusals import NO_WATCHDOG, NOT_REDUNDANT, UNHEALTHY
from drkit.availability.drill.report.suite import FAILED, SKIPPED
from drkit.availability.drill.report.verdict_text import impact_lines
from drkit.availability.drill.target_cluster import DrillCluster, connect_provider
from drkit.availability.drill.verdict import EXIT_CODES, INVALID, PASSED
from drkit.availability.failover_profiles import choose_profile
from drkit.common import state
from drkit.common.errors import DrkitError, Interrupted
from drkit.common.progress import Reporter
from drkit.config.sections import Target
from drkit.restore.engine.rehearsal_record import RehearsedDrill

_FORCED = (UNHEALTHY, NOT_REDUNDANT, NO_WATCHDOG)
"""These refusals protect users and machines. A rehearsal has no users, and its machines are deleted."""
_MEASURED = "measured"
"""Replaces "passed". A rehearsal has no baseline, so even an outage far beyond its goal fails no drill."""


def run_drills(
    cluster: DrillCluster, target: Target, goal: float | None, directory: Path, reporter: Reporter
) -> tuple[RehearsedDrill, ...]:
    """Return the result of each drill. An error is a result too, because it says nothing about the rebuild.

    Args:
        target: its provider powers the machines off and on.
        goal: the seconds for which a page may be down; None changes no setting.
        directory: gets the records and time lines.
    """
    results: list[RehearsedDrill] = []

    try:
        with state.redirected("XDG_STATE_HOME", directory):
            drills = FailoverDrills(_with_power(cluster, target, reporter), _FORCED, reporter)
            results += _measure(drills)

            if goal is not None:
                profile = _harden(drills, goal)
                results += _measure(drills, f" with profile {profile}")
    except Interrupted:
        raise
    except DrkitError as error:
        results.append(RehearsedDrill(name="drills", outcome=FAILED, result=error.message, exit_code=error.exit_code))

    return tuple(results)


def _with_power(cluster: DrillCluster, target: Target, reporter: Reporter) -> DrillCluster:
    if not target.creates_machines:
        return cluster

    settings = cluster.config.drills.model_copy(update={"provider": target.provider, "token": target.token})
    config = cluster.config.model_copy(update={"drills": settings})
    return replace(cluster, power=connect_provider(config, reporter, rehearsal_id=config.cluster.restored_by))


def _harden(drills: FailoverDrills, goal: float) -> str:
    """Apply the profile for a goal, and return its name. drkit.yaml stays as it is."""
    cluster = drills.cluster
    declared = cluster.config.failover
    profile = choose_profile(goal, declared.profile if declared else "", missed=False)

    drills.rest()
    plan = plan_failover(cluster, profile)
    roll_out(cluster, plan.steps, drills.reporter)

    if plan.diffs:
        drills.reporter.warn(f"{len(plan.diffs)} objects were not changed, because another tool owns them")

    drills.cluster = replace(cluster, config=cluster.config.model_copy(update={"failover": plan.section}))
    return profile.name


def _measure(drills: FailoverDrills, suffix: str = "") -> Iterator[RehearsedDrill]:
    drills.unmeasured.clear()
    drills.skipped.clear()

    for verdict in drills.measure(1, reuse=False):
        yield RehearsedDrill(
            name=verdict.name + suffix,
            outcome=_MEASURED if verdict.outcome == PASSED else verdict.outcome,
            result="; ".join(" ".join(line.split()) for line in (*verdict.reasons[:1], *impact_lines(verdict))),
            exit_code=verdict.exit_code,
            page=verdict.files.page if verdict.files else None,
        )

    for reason in dict.fromkeys((*drills.unmeasured, *drills.skipped)):
        if reason in drills.skipped:
            yield RehearsedDrill(name=f"not run{suffix}", outcome=SKIPPED, result=reason)
        else:
            yield RehearsedDrill(name=f"not run{suffix}", outcome=INVALID, result=reason, exit_code=EXIT_CODES[INVALID])

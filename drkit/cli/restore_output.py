"""What the user sees of a restore: progress, prompts, the plan and the report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path

import typer

from drkit.cli.common import (
    is_interactive,
    is_verbose,
    print_lines,
    reporter,
    require_cluster_name,
    show_json,
    shown_name,
)
from drkit.cli.undo import approving
from drkit.common.config_option import add_config_option
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.redaction import mask
from drkit.common.text_format import format_age, format_table, printable, printable_message
from drkit.common.values import to_document
from drkit.restore import run
from drkit.restore.cutover.fencing import OldClusterIsAlive
from drkit.restore.engine.estimate import format_estimate
from drkit.restore.engine.remaining_tasks import NOT_ADOPTED
from drkit.restore.engine.report import PlanPreview, RestoreReport
from drkit.restore.engine.report_output import format_report
from drkit.steps.base import Step
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.vault.site import Site, open_site

_MIN_POOL_SIZE = 4
"""From this many agents with similar names, a brief plan shows them in one line."""


@contextmanager
def reporting(site: Site, confirmation: str = "") -> Iterator[tuple[Callable[[str], None], Reporter]]:
    """Yield a function that requires the cluster's name once for each consequence, and the progress reporter."""
    progress = reporter()
    with ExitStack() as shown:

        @cache
        def confirm(consequence: str) -> None:
            shown.close()  # progress bars would overwrite the prompt
            require_cluster_name(site.config.cluster.name, confirmation=confirmation, consequence=consequence)
            shown.enter_context(progress)

        shown.enter_context(progress)
        yield confirm, progress


def preview_restore(
    site: Site, request: RestoreRequest, *, resume: bool, kubeconfig: Path | None = None
) -> PlanPreview:
    """Return the plan of a new or an interrupted restore. With a kubeconfig, that is the refill of its cluster."""
    with reporter() as progress:
        if resume:
            return run.preview_resume(site, request.as_refill() if kubeconfig else request, progress)
        if kubeconfig:
            from drkit.restore.refill.run import preview_refill

            return preview_refill(site, request, kubeconfig, progress)
        return run.preview_restore(site, request, progress)


def run_restore(
    site: Site,
    request: RestoreRequest,
    confirmation: str,
    *,
    resume: bool,
    move: bool = False,
    kubeconfig: Path | None = None,
) -> RestoreReport:
    """Start or continue a restore, with progress and prompts. With a kubeconfig, refill its cluster."""
    if kubeconfig:
        return _run_refill(site, request, kubeconfig, confirmation, resume=resume)

    with reporting(site, confirmation) as (ask, progress):
        if resume:
            return run.resume(site, request, ask, progress)

        # A script for a disaster may fire by mistake. It passes --confirm, and never sees the question.
        sees_question = is_interactive() and not confirmation
        if (move or sees_question) and _can_move(site, request):
            from drkit.restore.move.run import move_cluster

            return move_cluster(open_site(site.file), request, ask, progress)

        try:
            return run.restore(site, request, ask, progress)
        except OldClusterIsAlive as error:
            if _can_move(site, request):
                error.add_hint("to move it without losing a write, add --move")
            raise


def _can_move(site: Site, request: RestoreRequest) -> bool:
    target = site.config.targets.get(request.target)
    if target is None or target.databases_only:
        return False

    from drkit.restore.move.run import can_move

    return can_move(site.config, request)


def _run_refill(
    site: Site, request: RestoreRequest, kubeconfig: Path, confirmation: str, *, resume: bool
) -> RestoreReport:
    from drkit.restore.refill.run import refill_cluster, resume_refill

    if resume:
        with reporting(site, confirmation) as (ask, progress):
            return resume_refill(site, request, kubeconfig, ask, progress)

    with approving(site, request, confirmation) as (approve, progress):
        return refill_cluster(site, request, kubeconfig, approve, progress)


def show_plan(plan: PlanPreview, *, as_json: bool) -> None:
    """Print a plan, and exit with 16 if it would be refused."""
    if as_json:
        show_json({"plan": to_document(plan)})
    else:
        print_lines(format_plan(plan, brief=not is_verbose()))

    if plan.refusals:
        raise typer.Exit(PreflightFailed.exit_code)


def format_plan(plan: PlanPreview, *, brief: bool = False) -> list[str]:
    """Return the lines that ``--plan`` prints. ``brief`` groups nodes by pool, and omits dependencies."""
    mode = "" if plan.mode is RestoreMode.DATABASES else f", mode {plan.mode},"
    pools = _large_pools(plan) if brief else {}

    lines = [f"restore to {plan.target}{mode} uses:", *_source_table(plan, pools)]
    lines += [f"warning: {printable_message(warning)}" for warning in plan.warnings]
    for step in plan.manual_steps:
        lines += [f"manual step: {printable_message(step.message)}", f"    hint: {printable(step.hint)}"]
    lines += [f"note: {printable_message(note)}" for note in plan.notes]
    if plan.changes:
        lines += ["", "changes:", *(f"  {printable(change)}" for change in plan.changes)]

    lines += ["", "steps:"]
    lines += _step_list(plan, pools) if brief else _step_table(plan)
    if plan.estimate and (estimate := list(format_estimate(plan.estimate))):
        lines += ["", *estimate]

    return with_refusals(lines, plan.refusals)


def with_refusals(lines: list[str], refusals: Sequence[Finding]) -> list[str]:
    """Return the lines of a plan, with the reasons why it would not start."""
    if not refusals:
        return lines

    # The verdict is at both ends: a pager shows the start of a long plan, and a terminal its end.
    verdict = "NOT READY: the restore would be refused"
    lines = [f"{verdict}; the reasons follow the steps", "", *lines, "", verdict]
    for refusal in refusals:
        lines += [f"  ! {printable(line)}" for line in refusal.message.splitlines()]
        lines += [f"    hint: {printable(line)}" for line in refusal.hint.splitlines()]

    return lines


def _source_table(plan: PlanPreview, pools: dict[str, str]) -> Iterable[str]:
    counts = Counter((_by_pool(planned.source, "/", pools), planned.point, planned.age) for planned in plan.sources)

    rows = []
    for (name, point, age), count in counts.items():
        rows.append([_counted(shown_name(name), count), point, format_age(age)])
    return format_table(["WHAT", "FROM BACKUP", "AGE"], rows)


def _step_list(plan: PlanPreview, pools: dict[str, str]) -> Iterable[str]:
    counts = Counter((_by_pool(step.id, " ", pools), step.describe()) for step in plan.steps)
    for number, (name, title) in enumerate(counts, 1):
        label = _counted(name, counts[name, title])
        yield f"{number:>3} {printable(label)}: {printable(title)}"


def _step_table(plan: PlanPreview) -> Iterable[str]:
    rows = [
        [str(number), printable(step.id), printable(step.describe()), printable(_earlier_steps(step))]
        for number, step in enumerate(plan.steps, 1)
    ]
    return format_table(["", "STEP", "DESCRIPTION", "AFTER"], rows)


def _earlier_steps(step: Step) -> str:
    awaited = f"; if necessary: {', '.join(step.awaits)}" if step.awaits else ""
    return ", ".join(step.needs) + awaited


def _large_pools(plan: PlanPreview) -> dict[str, str]:
    """Return the name pattern of each k3s agent that has many like it, such as ``{"worker1": "worker*", ...}``.

    The keys are the names of both the new machines and the nodes that they replace.
    """
    from drkit.cluster.node_pools import pool_pattern

    agents = [machine for machine in plan.machines if machine.role == "agent"]
    sizes = Counter(pool_pattern(machine.name) for machine in agents)
    pools = {name: pool_pattern(name) for machine in agents for name in (machine.name, machine.old_node)}
    return {name: pool for name, pool in pools.items() if sizes[pool] >= _MIN_POOL_SIZE}


def _by_pool(name: str, separator: str, pools: dict[str, str]) -> str:
    """Replace the node after the separator, in the name of a source or a step, with the pattern of its pool."""
    prefix, _, node = name.partition(separator)
    return f"{prefix}{separator}{pools[node]}" if node in pools else name


def _counted(name: str, count: int) -> str:
    return f"{name} ({count} nodes)" if count > 1 else name


def adopt_if_due(site: Site, report: RestoreReport) -> RestoreReport:
    """After a rebuild, point ``drkit.yaml`` at the new cluster and back that up.

    Return the report with the result.
    """
    # If the user has to do something first, the finding has another hint, and so does not equal NOT_ADOPTED.
    if NOT_ADOPTED not in report.adoption:
        return report

    from drkit.setup.adoption.adopt_cluster import adopt_after_restore

    with reporter() as progress:
        return adopt_after_restore(site.file, report, progress)


def show_report(report: RestoreReport, *, as_json: bool) -> None:
    """Print a report, and exit with 3 if something was not restored, or is left without backups."""
    lines = format_report(report, brief=not is_verbose())
    if as_json:
        show_json(report)
    elif report.partial:
        print(add_config_option(mask("\n".join(lines))))  # its SQL statements must stay on one line
    else:
        print_lines(lines)

    if report.partial or report.unprotected:
        raise typer.Exit(SourceFailed.exit_code)

"""What the user sees of ``drkit restore`` without a target: the proposal, the prompt and the result."""

from collections.abc import Iterator
from contextlib import ExitStack

import typer

from drkit.cli.common import is_verbose, print_lines, print_notice, reporter, require_cluster_name, show_json
from drkit.cli.restore_output import with_refusals
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.findings import Severity
from drkit.common.text_format import format_table, printable
from drkit.restore.engine.report_output import format_adoption, format_report
from drkit.restore.repair.proposal import RepairProposal
from drkit.restore.repair.run import RepairResult, propose_repair, repair_cluster
from drkit.setup.adoption.finish_repair import finish_repair
from drkit.steps.repair import ExaminedNode, NodeCondition
from drkit.steps.request import RestoreRequest
from drkit.vault.site import Site

_CONDITIONS = {
    NodeCondition.READY: "ready",
    NodeCondition.RUNNING: "runs, but is not known to be ready",
    NodeCondition.STOPPED: "k3s is stopped",
    NodeCondition.LOST: "LOST",
}


def show_proposal(site: Site, request: RestoreRequest, *, as_json: bool) -> None:
    """Print what a repair would do, with its steps, and exit with 16 if it would be refused."""
    with reporter() as progress:
        proposal = propose_repair(site, request, progress)

    lines = list(_format_proposal(proposal))
    if proposal.plan:
        lines += ["", "steps:", *(f"  {step.id}: {printable(step.describe())}" for step in proposal.plan.steps)]

    if as_json:
        show_json(proposal)
    else:
        print_lines(with_refusals(lines, proposal.refusals))

    if proposal.refusals:
        raise typer.Exit(PreflightFailed.exit_code)


def run_and_show_repair(site: Site, request: RestoreRequest, confirmation: str, *, as_json: bool) -> None:
    """Repair the cluster once the user has agreed, and exit with 3 if something is still missing."""
    progress = reporter()

    with ExitStack() as shown:

        def approve(proposal: RepairProposal) -> None:
            shown.close()  # progress bars would overwrite the prompt
            print_notice("\n".join(_format_proposal(proposal)))
            require_cluster_name(
                site.config.cluster.name, confirmation=confirmation, consequence="this changes the cluster"
            )
            shown.enter_context(progress)

        shown.enter_context(progress)
        result = finish_repair(site.file, repair_cluster(site, request, approve, progress), progress)

    if as_json:
        show_json(result)
    else:
        print_lines(_format_result(result))

    if result.is_partial:
        raise typer.Exit(SourceFailed.exit_code)


def _format_proposal(proposal: RepairProposal) -> Iterator[str]:
    rows = [[printable(node.name), node.role, _describe_state(node)] for node in proposal.nodes]
    if rows:
        yield from format_table(["NODE", "ROLE", "STATE"], rows)
        yield ""

    if not proposal.actions:
        yield "all nodes are ready, so there is nothing to repair"
        yield "to bring back an application or its data: drkit undo NAME"
        return

    blocks = {"the repair:": proposal.actions, "you lose:": proposal.losses, "outage:": proposal.outages}
    for heading, lines in blocks.items():
        if lines:
            yield heading
            yield from (f"  {printable(line)}" for line in lines)

    if proposal.cost:
        yield f"it costs {proposal.cost}"


def _describe_state(node: ExaminedNode) -> str:
    return "to be replaced" if node.is_lost and node.is_readable else _CONDITIONS[node.condition]


def _format_result(result: RepairResult) -> Iterator[str]:
    if result.nodes is None:
        yield from _format_proposal(result.proposal)
        return

    if result.data:
        yield from format_report(result.data, brief=not is_verbose())

    step_warnings = result.nodes.warnings[result.nodes.plan_warnings :]  # those of the plan were shown before it
    yield from (f"warning: {printable(warning)}" for warning in step_warnings)
    yield from format_adoption(result.nodes.manual_tasks)
    for item in result.nodes.partial:
        yield f"not repaired: {printable(item.what)}: {printable(item.reason)}; {printable(item.retry)}"

    for finding in result.protection:
        yield printable(finding.message if finding.severity is Severity.OK else f"! {finding.message}; {finding.hint}")

    yield "the repair has ended with the problems above" if result.is_partial else "the cluster is repaired"

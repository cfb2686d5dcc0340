"""What the user is asked before a repair: what it does, what is lost, what goes down, and what it costs."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime

from drkit.common.findings import Finding
from drkit.common.text_format import format_age
from drkit.common.values import Value
from drkit.restore.engine.open_backups import Backups
from drkit.restore.rebuild.node_setups import DATASTORE
from drkit.restore.rebuild.node_steps import RestoreDatastore
from drkit.restore.repair.lost_data import describe_orphaned_rows
from drkit.restore.repair.stakes import copied_sources
from drkit.steps.base import RestorePlan
from drkit.steps.repair import Damage, ExaminedNode, NodeCondition, Repair
from drkit.target.infrastructure import Infrastructure
from drkit.vault.points.archive_names import point_time

_HOURS_PER_MONTH = 730


class RepairProposal(Value):
    """The nodes, and the repair that loses least. Without actions, nothing is broken."""

    nodes: tuple[ExaminedNode, ...]
    actions: tuple[str, ...] = ()
    losses: tuple[str, ...] = ()
    outages: tuple[str, ...] = ()
    cost: str = ""
    plan: RestorePlan | None = None
    refusals: tuple[Finding, ...] = ()
    """Why the plan would not start. Only ``--plan`` lists them; a repair raises the first."""


def describe_repair(backups: Backups, plan: RestorePlan, others: Sequence[ExaminedNode] = ()) -> RepairProposal:
    """Return the proposal for a plan. ``others`` may have nodes that this repair leaves alone."""
    repair = plan.survey.repair
    assert repair is not None  # noqa: S101 - the caller has planned a repair

    nodes = {node.name: node for node in (*others, *repair.nodes)}
    copied = copied_sources(repair, plan.request)

    actions = list(_describe_actions(plan, repair, copied))
    if left_out := [node.name for node in nodes.values() if node.is_lost and node not in repair.nodes]:
        actions.append(f"leave {', '.join(left_out)} to the next drkit restore")

    return RepairProposal(
        nodes=tuple(nodes.values()),
        actions=tuple(actions),
        losses=tuple(_describe_losses(plan, repair, copied)),
        outages=tuple(_describe_outages(plan, repair)),
        cost=_describe_cost(backups, plan),
        plan=plan,
    )


def _describe_actions(plan: RestorePlan, repair: Repair, copied: set[str]) -> Iterator[str]:
    if repair.damage is Damage.STOPPED:
        stopped = [node.name for node in repair.nodes if node.condition is NodeCondition.STOPPED]
        yield f"start k3s on {', '.join(stopped)}"
    if repair.damage is Damage.SILENT:
        yield f"power on {', '.join(node.name for node in repair.lost)}, or reset what runs"
        yield "propose the replacement of each machine that stays silent"
        return

    yield from _describe_replacements(plan, repair)

    if repair.damage is Damage.QUORUM and repair.server:
        yield f"reset etcd on {repair.server.name}, from its own data"
    if repair.kept_server:
        yield "set the present datastore aside"
    if plan.steps_of(RestoreDatastore):
        origin = "copy" if DATASTORE in copied else "restore"
        yield f"save the files on the nodes that stay, {origin} the datastore, and let them rejoin with their data"

    for claim in repair.data.instance_claims:
        yield f"let CloudNativePG replace the instance of {claim}"
    for item in repair.data.sources:
        if item.source not in copied:
            yield f"restore {item.source}"


def _describe_replacements(plan: RestorePlan, repair: Repair) -> Iterator[str]:
    replacements = {machine.old_node: machine.name for machine in plan.machines}
    for node in repair.lost:
        if node.is_readable and not plan.request.no_save:
            yield f"stop {node.name}, and copy its files"

        if node.name not in replacements:
            yield f"fence {node.name}, remove it from the cluster, and use the other nodes"
        elif plan.request.replace_servers:
            yield f"power off {node.name}, and replace it with a new machine of that name"
        else:
            yield f"fence {node.name}, and replace it with the spare machine {replacements[node.name]}"


def _describe_losses(plan: RestorePlan, repair: Repair, copied: set[str]) -> Iterator[str]:
    if plan.steps_of(RestoreDatastore) and DATASTORE not in copied:
        yield f"the changes to Kubernetes objects of the last {_age_of(plan.point_of(DATASTORE))}"

    for item in repair.data.sources:
        if item.source in copied:
            continue

        yield f"the changes to {item.source} of the last {_age_of(item.point)}"
        if item.newer_databases:
            yield describe_orphaned_rows(item)

    for name in repair.data.without_backup:
        if f"volumes/{name}" not in copied:
            yield f"all data of {name}, which has no backup"


def _age_of(point: str) -> str:
    now = datetime.now(UTC)
    return format_age((now - (point_time(point) or now)).total_seconds())


def _describe_outages(plan: RestorePlan, repair: Repair) -> Iterator[str]:
    if plan.steps_of(RestoreDatastore):
        yield "every application may be interrupted: pods that use the API restart, and those newer than the backup end"

    # A node that drkit cannot reach may still serve its visitors.
    if repair.lost:
        yield f"every application with a pod on {', '.join(node.name for node in repair.lost)} loses that pod"

    data = (*repair.data.sources, *repair.data.files)
    for namespace in sorted({item.location.namespace for item in data}):
        yield f"{namespace} is down until its data is on another node"


def _describe_cost(backups: Backups, plan: RestorePlan) -> str:
    if not (plan.machines and plan.request.replace_servers):
        return ""

    with ExitStack() as stack:
        infrastructure = backups.context(plan, stack, restore_id="plan").shared(Infrastructure)
        price = infrastructure.provider.hourly_price(infrastructure.desired, 0)

    monthly = price.format(price.amount * _HOURS_PER_MONTH)
    return f"at most {monthly} a month; a machine that is powered off costs as much until you delete it"

"""Propose a repair, and carry out its plan. ``drkit.setup.adoption.finish_repair`` then loads the data and backs up.

A repair is *unfinished* from its first step until that backup. Any later ``drkit restore`` without a target continues
it, unless the user names other nodes, or what it would replace has recovered in time.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial

from drkit.backup.prune.run import RESUME_PERIOD
from drkit.cluster.kube.api import KubeApi, list_if_served
from drkit.cluster.kube.resources import CLAIMS
from drkit.cluster.workloads.claims import VOLUMES
from drkit.common import state
from drkit.common.errors import NoSuchPoint, PreflightFailed
from drkit.common.state_files import StateFile
from drkit.common.text_format import format_age
from drkit.common.values import Value
from drkit.common.waiting import poll
from drkit.config.model import Config
from drkit.config.sections import LIVE_TARGET
from drkit.restore.engine.assess_plan import require_ready
from drkit.restore.engine.attempt import start_attempt
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.planner import planned_sources
from drkit.restore.engine.previous_runs import read_previous
from drkit.restore.engine.report import RestoreReport
from drkit.restore.engine.request_checks import get_target
from drkit.restore.rebuild.node_setups import DATASTORE
from drkit.restore.rebuild.node_steps import RestoreDatastore, StartApi
from drkit.restore.repair.examine import ClusterState, diagnose, examine_cluster, find_stranded
from drkit.restore.repair.failing_server import require_replaceable_datastore, require_undamaged_datastore
from drkit.restore.repair.lost_data import StorageObjects, find_lost_data
from drkit.restore.repair.newer_state import saving_workers
from drkit.restore.repair.node_steps import HoldLostData, RemoveNodes, ResetQuorum
from drkit.restore.repair.plan import choose_target, plan_repair
from drkit.sources.k3s.details import DatastoreDetails
from drkit.sources.objects.restore.backed_up_objects import read_objects
from drkit.steps.base import RestorePlan
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.policies import Operation
from drkit.steps.repair import REPAIR_JOURNALS, Damage, ExaminedNode, NodeCondition, Repair
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.restore_summaries import RestoreSummary, restore_time
from drkit.steps.survey import Survey
from drkit.target.infrastructure import Infrastructure
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.vault.points.archive_names import slug
from drkit.vault.points.model import SourceArchives
from drkit.vault.points.selection import SelectedSource
from drkit.vault.site import Site

_CLUSTER_KINDS = ("topology", "server-files", "datastore")
_DATA_KINDS = ("volumes", "command", "database")
_HOURS_PER_MONTH = 730
_STARTING_SECONDS = 60.0
_CHANGE_DATASTORE = (RestoreDatastore, ResetQuorum, StartApi, HoldLostData, RemoveNodes)


class RepairProposal(Value):
    """What is alive, and what the smallest repair does, loses and costs. Without a plan, nothing is broken."""

    nodes: tuple[ExaminedNode, ...]
    actions: tuple[str, ...] = ()
    losses: tuple[str, ...] = ()
    cost: str = ""
    plan: RestorePlan | None = None


def propose_repair(backups: Backups, request: RestoreRequest) -> RepairProposal:
    """Examine the cluster, and plan its repair. Nothing is changed.

    Raises:
        ClusterIsLost: no node is left.
        PreflightFailed: replacing nodes would not help, or the backups cannot do it.
    """
    config = backups.config
    newest = _choose(backups, request, (*_CLUSTER_KINDS, MANIFESTS_SOURCE), with_removed=True)
    sources = backups.archives(newest.values())
    datastore = DatastoreDetails.of(sources[DATASTORE]).datastore if DATASTORE in sources else None

    with ExitStack() as stack:
        with backups.reporter.task("looking at the nodes"):
            examined = examine_cluster(config, backups.topology(sources), stack)

        repair = diagnose(examined, request.nodes, datastore)
        if repair is None:
            return RepairProposal(nodes=examined.nodes)

        if kept := repair.kept_server:
            require_replaceable_datastore(
                config.cluster, kept, examined.api_error, allow_data_loss=request.allow_data_loss
            )
        if repair.damage is Damage.QUORUM and repair.server:
            require_undamaged_datastore(config.cluster, repair.server)

        # Later backups know little of the lost nodes, and may take their data for removed.
        before_loss = request.replace(at=_end_of_complete_backups(backups, newest, repair.lost))
        newest |= _choose(backups, before_loss, ("topology", *_DATA_KINDS), with_removed=False)

        if repair.lost:
            api = examined.api if repair.damage is not Damage.DATASTORE else None
            storage = _read_storage(api) if api else _read_backed_up_storage(backups, sources)
            data = find_lost_data(storage, backups.archives(newest.values()).values(), repair.lost)
            repair = repair.replace(data=data, stranded=find_stranded(api, repair.lost) if api else ())

    plan = _plan(backups, request, repair, newest)
    actions = list(_describe_actions(plan, repair))

    examined_nodes = {node.name: node for node in (*examined.nodes, *repair.nodes)}
    if left_out := [node.name for node in examined.nodes if node.is_lost and node not in repair.nodes]:
        actions.append(f"leave {', '.join(left_out)} to the next drkit restore")

    return RepairProposal(
        nodes=tuple(examined_nodes.values()),
        actions=tuple(actions),
        losses=tuple(_describe_losses(repair, newest)),
        cost=_describe_cost(backups, plan),
        plan=plan,
    )


def _choose(
    backups: Backups, request: RestoreRequest, kinds: Collection[str], *, with_removed: bool
) -> dict[str, SelectedSource]:
    chosen = backups.select(request, (), with_removed=with_removed).chosen

    return {choice.source.name: choice for choice in chosen if choice.source.kind in kinds}


def _end_of_complete_backups(
    backups: Backups, newest: dict[str, SelectedSource], lost: Sequence[ExaminedNode]
) -> datetime | None:
    """Return a time just before the first backup that has not reached a lost node; None if all have."""
    reached = [choice.point.created for node in lost if (choice := newest.get(f"server-files/{node.name}"))]
    later = [point.created for point in backups.catalog.points if reached and point.created > min(reached)]

    return min(later) - timedelta(seconds=1) if later else None


def _read_storage(api: KubeApi) -> StorageObjects:
    return StorageObjects(claims=list(list_if_served(api, CLAIMS.path)), volumes=list(list_if_served(api, VOLUMES)))


def _read_backed_up_storage(backups: Backups, sources: SourceArchives) -> StorageObjects:
    objects = list(read_objects(backups.vaults, sources[MANIFESTS_SOURCE], backups.warnings.append))

    return StorageObjects(
        claims=[obj for kind, obj in objects if kind.kind == "PersistentVolumeClaim"],
        volumes=[obj for kind, obj in objects if kind.kind == "PersistentVolume"],
    )


def _plan(backups: Backups, request: RestoreRequest, repair: Repair, newest: dict[str, SelectedSource]) -> RestorePlan:
    if repair.damage is Damage.DATASTORE and DATASTORE not in newest:
        raise NoSuchPoint("the datastore has no backup", "rebuild from the objects: drkit restore --to new-cluster")

    # The workers' volumes are read to find their directories.
    kinds = (*_CLUSTER_KINDS, "volumes") if repair.damage is Damage.DATASTORE else _CLUSTER_KINDS
    used = {name: choice for name, choice in newest.items() if choice.source.kind in kinds}
    sources = backups.archives(used.values())

    target = choose_target(backups.config, request, repair)
    creates_machines = get_target(backups.config, target).creates_machines

    # A machine that the provider has powered off can hand on its name, and with it its addresses and pinned workloads.
    draft = PlanDraft(
        config=backups.config,
        request=request.replace(operation=Operation.REPAIR, target=target, replace_servers=creates_machines),
        survey=Survey(repair=repair),
        mode=RestoreMode.PARTIAL,
        sources=sources,
        points={name: choice.point.id for name, choice in used.items()},
        selected=set(used),
        topology=backups.topology(sources),
    )
    return plan_repair(draft, repair).replace(sources=planned_sources(used.values()))


def _describe_actions(plan: RestorePlan, repair: Repair) -> Iterator[str]:
    if repair.damage is Damage.STOPPED:
        stopped = [node.name for node in repair.nodes if node.condition is NodeCondition.STOPPED]
        yield f"start k3s on {', '.join(stopped)}"

    replacements = {machine.old_node: machine.name for machine in plan.machines}
    for node in repair.lost:
        if node.name not in replacements:
            yield f"fence {node.name}, remove it from the cluster, and use the other nodes"
        elif plan.request.replace_servers:
            yield f"power off {node.name}, and replace it with a new machine of that name"
        else:
            yield f"fence {node.name}, and replace it with the spare machine {replacements[node.name]}"

    if repair.damage is Damage.QUORUM and repair.server:
        yield f"reset etcd on {repair.server.name}, from its own data"
    if repair.kept_server:
        yield "set the present datastore aside"
    if plan.steps_of(RestoreDatastore):
        yield "save the files on the workers, restore the datastore, and let the workers rejoin with their data"

    for claim in repair.data.instance_claims:
        yield f"let CloudNativePG replace the instance of {claim}"
    for item in repair.data.sources:
        yield f"restore {item.source}"


def _describe_losses(repair: Repair, newest: dict[str, SelectedSource]) -> Iterator[str]:
    def age_of(source: str) -> str:
        return format_age((datetime.now(UTC) - newest[source].point.created).total_seconds())

    if repair.damage is Damage.DATASTORE:
        yield f"the changes to Kubernetes objects of the last {age_of(DATASTORE)}"
    for item in repair.data.sources:
        yield f"the changes to {item.source} of the last {age_of(item.source)}"
    for name in repair.data.without_backup:
        yield f"all data of {name}, which has no backup"


def _describe_cost(backups: Backups, plan: RestorePlan) -> str:
    if not (plan.machines and plan.request.replace_servers):
        return ""

    with ExitStack() as stack:
        infrastructure = backups.context(plan, stack, restore_id="plan").shared(Infrastructure)
        price = infrastructure.provider.hourly_price(infrastructure.desired, 0)

    monthly = price.format(price.amount * _HOURS_PER_MONTH)
    return f"at most {monthly} a month; a machine that is powered off costs as much until you delete it"


def require_still_broken(backups: Backups, plan: RestorePlan) -> None:
    """Look again once the user has agreed. A k3s server that runs gets a minute, because it may only be starting.

    Raises:
        PreflightFailed: the API server or a lost node is back.
    """
    repair = plan.survey.repair
    if repair is None or plan.request.nodes:
        return

    lost = {node.name for node in repair.lost}

    def find_returned() -> list[str]:
        examined = _examine_again(backups, plan)
        if _is_api_back(repair, examined):
            return ["the API server"]
        return [node.name for node in examined.nodes if node.name in lost and not node.is_lost]

    with backups.reporter.task("looking at the nodes again"):
        returned = poll(find_returned, seconds=_STARTING_SECONDS if repair.kept_server else 0, interval=5)

    if returned:
        raise PreflightFailed(f"{', '.join(returned)} is back, so nothing was changed", "run `drkit restore` again")


def _examine_again(backups: Backups, plan: RestorePlan) -> ClusterState:
    with ExitStack() as stack:
        return examine_cluster(backups.config, backups.context(plan, stack).topology, stack)


def _is_api_back(repair: Repair, examined: ClusterState) -> bool:
    return examined.api is not None and repair.needs_api


def find_recovered(backups: Backups, history: RestoreHistory) -> list[str]:
    """Return what an interrupted repair would replace, although it has worked since. Such a repair is obsolete.

    Once the repair has begun to change the datastore, what works may be its own result, and it has to be finished.
    """
    plan = history.plan
    repair = plan.survey.repair
    has_changed_datastore = any(isinstance(step, _CHANGE_DATASTORE) and step.id in history.steps for step in plan.steps)
    if repair is None or plan.request.nodes or has_changed_datastore:
        return []

    replaced = {f"server-files/{node.name}": node.name for node in repair.lost}
    if repair.needs_api:
        replaced[DATASTORE] = "the API server"

    # It may have failed again by now, but a backup has reached it in between.
    started = restore_time(history.restore_id)
    newest = _choose(backups, RestoreRequest(), _CLUSTER_KINDS, with_removed=True)
    backed_up = [source for source, choice in newest.items() if started and choice.point.created > started]
    if recovered := [replaced[source] for source in backed_up if source in replaced]:
        return recovered

    with backups.reporter.task("looking at the nodes"):
        examined = _examine_again(backups, plan)

    if _is_api_back(repair, examined):
        return ["the API server"]

    # A machine that only answers may be the replacement.
    ready = {node.name for node in examined.nodes if node.condition is NodeCondition.READY}
    return [node.name for node in repair.lost if node.name in ready]


def run_repair(site: Site, backups: Backups, plan: RestorePlan, *, resumed: str = "") -> RestoreReport:
    """Run the remaining steps of a new repair, or of the one with the id ``resumed``."""
    if not resumed:
        require_ready(backups, plan)

    protection = partial(saving_workers, site) if plan.steps_of(RestoreDatastore) else nullcontext
    with start_attempt(backups, REPAIR_JOURNALS, resumed=resumed) as attempt:
        return attempt.execute(plan, protection)


def find_unfinished_repair(config: Config) -> RestoreSummary | None:
    """Return the last repair that was started on this machine, unless it has ended with a backup.

    One that has changed nothing is not continued, nor an old one that has not reached the cluster: what it has found
    may no longer be true.
    """
    repair = next(iter(read_previous(config, REPAIR_JOURNALS, strict=True)), None)
    if repair is None or repair.restore_id == last_finished_repair(config).read():
        return None

    is_recent = repair.last_active is not None and datetime.now(UTC) - repair.last_active < RESUME_PERIOD
    has_removed_nodes = RemoveNodes.action in repair.completed_steps
    has_set_datastore_aside = repair.plan.target == LIVE_TARGET and bool(repair.plan.machines)
    has_begun = bool(repair.completed_steps) or has_set_datastore_aside

    return repair if has_removed_nodes or (has_begun and is_recent) else None


def last_finished_repair(config: Config) -> StateFile[str]:
    """Return the record with its id."""
    return StateFile(state.state_dir() / "repairs" / f"{slug(config.cluster.name)}.json", str, default="")

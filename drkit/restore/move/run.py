"""Offer a move, and start it. It is a rebuild with further steps, and is resumed like one."""

from contextlib import closing

from drkit.backup.enroll_nodes import enroll_new_nodes
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.views.nodes import NodeView
from drkit.common import process, shutdown
from drkit.common.errors import DrkitError
from drkit.common.progress import Confirm, Reporter
from drkit.config.model import Config
from drkit.restore.engine.assess_plan import find_unfinished_rebuild, require_ready
from drkit.restore.engine.attempt import Attempt, start_attempt
from drkit.restore.engine.prepare import prepare
from drkit.restore.engine.report import RestoreReport
from drkit.restore.move.old_cluster import StartOldCluster
from drkit.restore.move.steps import MOVE
from drkit.restore.workloads.save_sources import store_all
from drkit.sources.interfaces.source_discovery import discover_all
from drkit.sources.kinds import discover_sources, report_inventory
from drkit.steps.base import RestorePlan
from drkit.steps.request import RestoreRequest
from drkit.target.gate.admission_policy import read_gate
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.vault.site import Site

MOVE_CONSEQUENCE = (
    "the cluster is alive, so this moves it: it serves while the new one is built; then all applications are down for"
    " about a minute, plus the time to dump and load the databases; no write is lost"
)


def can_move(config: Config, request: RestoreRequest) -> bool:
    """Return whether a request for a rebuild wants the newest state of a healthy cluster, which no restore is using."""
    wants_other_state = request.replace(mode=None).has_plan_options or request.give_up
    ends_old_cluster = request.switch_off or request.old_is_dead
    if wants_other_state or ends_old_cluster or find_unfinished_rebuild(config, request.target):
        return False

    try:
        api = connect_cluster(config.cluster, FAIL_FAST_LIMITS)
        if api is None:
            return False

        with closing(api):
            return all(node.ready for node in NodeView.read_all(api)) and read_gate(api) is None
    except DrkitError:
        return False


def move_cluster(site: Site, request: RestoreRequest, confirm: Confirm, reporter: Reporter) -> RestoreReport:
    """Back up the live cluster, and move it to the request's target.

    Raises:
        PreflightFailed: the backup is incomplete, or the move was refused. The old cluster was not changed.
        DrkitError: a step failed. Unless the old cluster was being shut down, it serves again.
    """
    confirm(MOVE_CONSEQUENCE)

    point = _back_up_everything(site, reporter)
    preparation = prepare(site, request.replace(point=point), MOVE, reporter)
    require_ready(preparation.backups, preparation.plan)

    with start_attempt(preparation.backups, request.target) as attempt:
        return execute_move(attempt, preparation.plan, reporter)


def _back_up_everything(site: Site, reporter: Reporter) -> str:
    """Return the id of a point that also has the skipped data. Like that of an undo, it is no ordinary backup."""
    discovery = discover_all(site.config)
    if enroll_new_nodes(discovery, reporter):
        discovery = discover_all(site.config)

    # Later exports are compared with this one. If the datastore were older, a change in between would be missed.
    sources = sorted(discover_sources(discovery), key=lambda source: source.name != MANIFESTS_SOURCE)
    inventory = report_inventory(discovery, [source.name for source in sources])

    return store_all(site, sources, reporter, inventory, is_carried_over=True).id


def execute_move(attempt: Attempt, plan: RestorePlan, reporter: Reporter) -> RestoreReport:
    """Run the remaining steps. If they fail before the old cluster is shut down, that one serves again."""
    try:
        return attempt.execute(plan)
    except DrkitError as error:
        reverts = attempt.history.reverts

        if StartOldCluster() in reverts:  # the new cluster may have newer data, so the user decides
            error.add_hint(f"to go back to the old cluster: drkit restore teardown --to {plan.target}")
        elif reverts:
            _try_to_revert(attempt, reporter)
        raise


def _try_to_revert(attempt: Attempt, reporter: Reporter) -> None:
    # After a signal, drkit refuses new processes and requests, and exits soon. This cleanup is exempt.
    process.clear_interrupt()
    process.allow_spawning()

    try:
        with shutdown.reverting():
            attempt.revert(ends_restore=False)
    except DrkitError as error:
        reporter.warn(f"the old cluster may still be stopped: {error.message_with_hint}")

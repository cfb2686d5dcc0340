"""Offer a move, and start it. It is a rebuild with further steps, and is resumed like one."""

from contextlib import closing
from functools import partial

from drkit.backup.run import BackupRequest, backup
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Confirm, Reporter
from drkit.config.model import Config
from drkit.restore.engine.assess_plan import find_unfinished_rebuild, require_ready
from drkit.restore.engine.attempt import start_attempt
from drkit.restore.engine.prepare import prepare
from drkit.restore.engine.report import RestoreReport
from drkit.restore.move.old_cluster import moving
from drkit.restore.move.steps import MOVE
from drkit.steps.request import RestoreRequest
from drkit.target.gate.admission_policy import read_gate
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

    first = backup(site, BackupRequest(), reporter)
    if first.has_failures:
        raise PreflightFailed(
            "the backup is incomplete, so a move would lose data", "fix the errors above: drkit setup check"
        )

    preparation = prepare(site, request.replace(point=first.id), MOVE, reporter)
    backups = preparation.backups
    require_ready(backups, preparation.plan)

    with start_attempt(backups, request.target) as attempt:
        return attempt.execute(preparation.plan, partial(moving, site, backups))

"""What a move abandons: all that the old cluster has. It is carried over when the writers stop, and checked again."""

import logging
from collections.abc import Iterator
from contextlib import closing, contextmanager

from drkit.cluster.kube.api import KubeClient
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.restore_record import read_restore_id
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.common import stall_timer
from drkit.common.errors import DrkitError
from drkit.restore.cutover.fencing import Fence
from drkit.restore.move.changed_objects import has_changed_since_saved, send_changed_objects
from drkit.restore.move.old_cluster import StartOldCluster, start_over_hint, stop_applications
from drkit.restore.workloads.save_sources import save_sources
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import discover_all
from drkit.sources.kinds import content_of, discover_sources, stop_writes
from drkit.steps.base import RestoreContext, Stake, StepCall
from drkit.steps.results import FinalPoint
from drkit.steps.stakes import PlanIsObsolete
from drkit.target.gate.admission_policy import read_gate
from drkit.target.live_objects import MANIFESTS_SOURCE

_log = logging.getLogger(__name__)


class _OldWriters(Stake):
    """The applications of the old cluster. They are stopped, and all later steps read what they have left."""

    def secure(self, call: StepCall) -> None:
        context = call.context
        sources = _find_moved_sources(context)

        needed = set(filter(_changes_until_the_end, context.sources))
        if deleted := sorted(needed - {source.name for source in sources}):
            raise _must_start_over(context, f"{', '.join(deleted)} was deleted during the move")

        stop_applications(call)

        # Clients outside the cluster cannot be stopped, so PostgreSQL refuses their writes from here on.
        with stall_timer.own_deadline(), stop_writes(sources):
            save_sources(call, "the last writes", sources, is_carried_over=True)


class _StoppedCluster(Stake):
    """The old cluster after its final backup. It must not have served since, and its newer objects are sent."""

    def check(self, context: RestoreContext) -> None:
        if not context.results_of(FinalPoint):
            return
        if not context.saves:
            raise _must_start_over(context, "an earlier version of drkit has taken the final backup")

        with _reach_old_cluster(context) as api:
            if api is None:
                return
            gate = read_gate(api)

        if gate is None or gate.command != context.plan.resume_command:
            reason = "the old cluster has served since the final backup, so the new one is outdated"
            raise _must_start_over(context, reason)

    def secure(self, call: StepCall) -> None:
        context = call.context
        self.check(context)
        if Fence().id in context.results:  # the new cluster may have newer objects by now
            return

        with _reach_old_cluster(context) as api:
            if api is None:
                return

            sources = _find_moved_sources(context)
            previous = context.sources[MANIFESTS_SOURCE]

            if has_changed_since_saved(context, api):
                manifests = [source for source in sources if source.name == MANIFESTS_SOURCE]
                save_sources(call, "the last changes to objects", manifests, is_carried_over=True)

            # An interrupted run may have saved changes, and not sent them.
            if call.is_retry or context.sources[MANIFESTS_SOURCE] != previous:
                send_changed_objects(call, api, also_since=[previous])


OLD_WRITERS = _OldWriters()
STOPPED_CLUSTER = _StoppedCluster()


@contextmanager
def _reach_old_cluster(context: RestoreContext) -> Iterator[KubeClient | None]:
    """Yield the old cluster's API, or None if that is rightly gone: the shutdown has begun, or the user says so."""
    may_be_off = StartOldCluster().id in context.reverts or context.request.old_is_dead
    api = connect_cluster(context.config.cluster, FAIL_FAST_LIMITS)
    assert api is not None  # noqa: S101 - a move starts only with a kubeconfig

    with closing(api):
        try:
            is_old_cluster = read_restore_id(api) != context.restore_id  # the new one may have got its address
        except DrkitError as error:
            if not may_be_off:
                error.add_hint("if the old cluster is gone for good, continue with --resume --old-is-dead")
                raise

            _log.info("taking the old cluster for shut down: %s", error.message)
            is_old_cluster = False

        yield api if is_old_cluster else None


def _find_moved_sources(context: RestoreContext) -> list[Source]:
    """Return the data that the plan loads, or raise if the old cluster has got more since the first backup."""
    found = discover_sources(discover_all(context.config))
    data = [source for source in found if _changes_until_the_end(source.name)]

    first_point = context.catalog.find(context.request.point)
    if new := sorted({source.name for source in data} - {source.name for source in first_point.sources}):
        raise _must_start_over(context, f"{', '.join(new)} was created during the move")

    return [source for source in data if source.name in context.sources]


def _changes_until_the_end(source: str) -> bool:
    """Return whether the final backup must have a source: the applications' data, their roles and their objects."""
    return bool(content_of(source)) or source == MANIFESTS_SOURCE or source.startswith("globals")


def _must_start_over(context: RestoreContext, reason: str) -> PlanIsObsolete:
    error = PlanIsObsolete(reason)
    error.add_hint(start_over_hint(context.plan))
    return error

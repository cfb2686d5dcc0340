"""The last steps for a recreated CloudNativePG cluster: its own bootstrap, and its replicas.

A restore creates the Cluster with a temporary ``spec.bootstrap``, so that it starts empty, and keeps the
user's in an annotation. These steps run once its databases are loaded.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from drkit.cluster.kube.api import get_if_exists
from drkit.cluster.kube.api_errors import is_transient
from drkit.cluster.views.postgres import PostgresView
from drkit.common.errors import KubeRefused, PreflightFailed, RestoreFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.restore.cnpg_objects import recreated_clusters
from drkit.sources.postgres.restore.cnpg_spec import finishing_patch
from drkit.sources.postgres.restore.staging_database import application_name
from drkit.sources.postgres.restore.target_database import PrimaryDestination, current_server, maintenance_session
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.target.admin_api import admin_api

_WEBHOOK_SECONDS: Final = 60.0
_REPLICAS_SECONDS: Final = 120.0
_POLL_SECONDS: Final = 2.0
_WAITING_REPLICAS: Final = """select 1 from pg_catalog.pg_stat_progress_basebackup
    where phase = 'waiting for checkpoint to finish'"""


class RestoreBootstrap(Step):
    """Gives each recreated Cluster its declared bootstrap again.

    The operator refuses two bootstrap methods, so the user's manifest would not apply on top of drkit's.
    """

    action = "bootstrap"
    title = "restore the bootstrap settings of the CloudNativePG clusters"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    def run(self, call: StepCall) -> None:
        for cluster in recreated_clusters(call.context):
            if error := _finish_cluster(call, cluster):
                call.warn(
                    f"{cluster} keeps drkit's spec.bootstrap and spec.externalClusters: {error.reason}; "
                    "replace both before you apply your own manifest"
                )


class AwaitDatabaseReplicas(Step):
    """Waits for the replicas, hastens them with a checkpoint, and warns of each cluster where they are late."""

    action = "database-replicas"
    title = "wait until the CloudNativePG clusters have all their instances"
    category = StepCategory.VERIFICATION

    def run(self, call: StepCall) -> None:
        def find_incomplete() -> list[PostgresView]:
            views = (PostgresView.read(admin_api(call), cluster) for cluster in recreated_clusters(call.context))
            incomplete = [view for view in views if view and (view.ready_instances or 0) < view.instances]

            for view in incomplete:
                if view.primary and view.ready_instances:
                    _finish_checkpoint(call, view.ref)

            return incomplete

        late = poll(find_incomplete, until=lambda views: not views, seconds=_REPLICAS_SECONDS, interval=_POLL_SECONDS)
        for view in late:
            call.warn(
                f"not yet as redundant as before: {view.ref} has {view.readiness} instances ready; "
                f"watch it: kubectl get clusters.postgresql.cnpg.io -n {view.namespace} {view.name}"
            )


def _finish_cluster(call: StepCall, cluster: Ref) -> KubeRefused | None:
    """Remove drkit's temporary fields from a Cluster, and return the last refusal if that fails."""
    api = admin_api(call)
    path = PostgresView.resource.object_path(*cluster)

    def try_patch() -> KubeRefused | None:
        try:
            if patch := finishing_patch(get_if_exists(api, path) or {}):
                api.patch(path, patch)
        except KubeRefused as error:
            return error
        return None

    return poll(try_patch, until=lambda error: error is None or not is_transient(error), seconds=_WEBHOOK_SECONDS)


def _finish_checkpoint(call: StepCall, cluster: Ref) -> None:
    """Let a joining replica start. It has requested a spread checkpoint, which after a load takes up to 4.5 minutes."""
    primary = PrimaryDestination(admin_api(call), cluster, "postgres", application_name(call.context.restore_id))

    # A failure is harmless: the replica then joins later.
    with suppress(RestoreFailed, PreflightFailed), maintenance_session(current_server(primary)) as session:
        if session.execute(_WAITING_REPLICAS).fetchall():
            session.execute("checkpoint")

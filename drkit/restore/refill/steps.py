"""The first and the last step of a refill. They write the cluster's restore record.

The record keeps a second refill from overwriting a cluster that is in use by then. It also tells the WAL archiver and
drkit's own pods that a restore has made this cluster.
"""

from __future__ import annotations

from collections.abc import Iterator

from drkit.cluster.kube import fields
from drkit.cluster.kube.resources import PODS
from drkit.cluster.kube.restore_record import RESTORE_RECORD_PATH, build_restore_record, query_restore_record
from drkit.common.errors import TargetNotEmpty
from drkit.common.findings import Finding, Severity
from drkit.restore.engine.way import Way
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.ready_pods import count_ready
from drkit.sources.objects.restore.backed_up_objects import read_objects
from drkit.sources.objects.restore.handover_steps import WorkingBefore
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.policies import Operation
from drkit.steps.refill import UNFINISHED_KEY
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import MANIFESTS_SOURCE


class _Refill(Way):
    operation = Operation.REFILL

    def plan_before_sources(self, draft: PlanDraft) -> None:
        applications = draft.cluster_backup.applications if draft.cluster_backup else ()
        namespaces = [application.name for application in applications]
        names = sorted({name for application in applications for name in application.public_names})

        # Each attempt checks that the old nodes are dead.
        draft.used_sources += [source.name for source in draft.of_kind("topology")]

        draft.add(RestorePhase.NODES, BeginRefill())
        draft.add(RestorePhase.HANDOVER, FinishRefill(applications=tuple(namespaces), public_names=tuple(names)))


REFILL = _Refill()


class BeginRefill(Step):
    """Runs with the cluster's lease, so that it notices a refill from another machine."""

    action = "begin-refill"
    title = "record this restore in the cluster"
    category = StepCategory.CLUSTER
    stakes = (LIVE_DATA,)

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:  # noqa: ARG002 - it always changes
        yield PlannedChange(self.title)

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        earlier = query_restore_record(api)
        if earlier and UNFINISHED_KEY not in earlier:
            raise TargetNotEmpty(f"restore {earlier.get('restore')} has filled the cluster in the meantime")

        record = build_restore_record(call.context.restore_id)
        record["data"][UNFINISHED_KEY] = "true"
        api.apply(RESTORE_RECORD_PATH, record, dry_run=False)


class FinishRefill(Step):
    """Also reminds the user of the public names, because a refill moves no traffic."""

    action = "finish-refill"
    title = "record that the cluster has its data"
    category = StepCategory.CLUSTER
    stakes = (LIVE_DATA,)

    source: str = MANIFESTS_SOURCE
    applications: tuple[str, ...]
    public_names: tuple[str, ...]

    def run(self, call: StepCall) -> WorkingBefore:
        # The workloads of other namespaces come from the installer, which may have chosen different ones this time.
        objects = read_objects(call.context.vaults, call.source, warn=lambda _: None)
        pods = (obj for kind, obj in objects if kind.path == PODS.path and fields.namespace(obj) in self.applications)
        before = WorkingBefore(ready_pods=count_ready(pods))

        admin_api(call).patch(RESTORE_RECORD_PATH, {"data": {UNFINISHED_KEY: None}})
        if not self.public_names:
            return before

        names = ", ".join(self.public_names)
        message = f"drkit has moved no traffic; check that these names lead to the new cluster: {names}"
        return before.replace(tasks=(Finding(severity=Severity.WARNING, message=message),))

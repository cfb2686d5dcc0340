"""The plan action that loads the dump of a command source into its workload, and compares the record counts."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from drkit.cluster.commands.workload_pod import find_workload_pod
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import get_if_exists
from drkit.common import process
from drkit.common.config.sections import CommandSourceConfig
from drkit.common.errors import RestoreFailed, SourceFailed
from drkit.common.text_format import join_truncated, printable
from drkit.points.archive_reader import stream_archive
from drkit.restore.context import retry_command
from drkit.restore.engine.executor import StepAction
from drkit.restore.engine.restore_report import UNVERIFIED
from drkit.restore.engine.step_details import DumpDetails
from drkit.restore.objects.suspend_workloads import resume_patch
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import PARTIAL

if TYPE_CHECKING:
    from drkit.cluster.commands.workload_pod import WorkloadPod
    from drkit.cluster.kube.api import KubeClient
    from drkit.points.descriptor import SourceEntry
    from drkit.restore.context import RestoreContext
    from drkit.restore.engine.executor import StepCall
    from drkit.restore.engine.step_graph import RestorePlan
    from drkit.restore.nodes.cluster_api import AdminApi


_START_SECONDS = 600.0
_START_POLL_SECONDS = 2.0
_MAX_SHOWN = 5
_NETWORK_STORAGE = frozenset({"nfs", "cephfs", "glusterfs", "iscsi", "rbd", "fc", "csi"})


class CommandSteps:
    """The action that loads the dump of a command source into its workload, and compares the record counts."""

    def __init__(self, context: RestoreContext, admin_api: AdminApi) -> None:
        self._context, self._admin_api = context, admin_api

    def actions(self) -> dict[str, StepAction]:
        """Return the actions by name."""
        group = cluster_plan.CONCURRENCY_GROUPS[cluster_plan.LOAD_DUMP]
        return {cluster_plan.LOAD_DUMP: StepAction(self._load, group, blocks_only_dependents=True)}

    def _load(self, call: StepCall) -> dict[str, Any]:
        plan, source = self._context.plan, self._context.sources[call.step.details.source]
        retry = retry_command(plan, source.name)
        try:
            return self._load_and_compare(call, source, retry)
        except SourceFailed as error:
            if error.transient:
                raise
            # On the first run, --accept-data-loss is about the volumes that the plan names, not about this failure.
            is_accepted = plan.request.accept_data_loss and call.is_retry
            if plan.mode != PARTIAL and not is_accepted:  # the clients would be resumed on an empty database
                hint = "fix the cause and continue with --resume, or go on without it: --resume --accept-data-loss"
                raise RestoreFailed(f"{source.name}: {error.message}", hint) from error
            call.partial(source.name, reason=error.message, retry=retry)
            return {}

    def _load_and_compare(self, call: StepCall, source: SourceEntry, retry: str) -> dict[str, Any]:
        api, entry, plan = self._admin_api.api(call), self._entry(call, source), self._context.plan
        is_new = plan.mode != PARTIAL or bool(plan.request.objects)
        pod = _start_workload(api, entry) if is_new else find_workload_pod(api, entry)
        _require_own_storage(pod, plan)
        pod.load(
            lambda write: stream_archive(self._context.vaults[source.vault], source, write, call.task),
            size=source.size,
            has_oplog=source.details["oplog"],
        )
        if entry.commands:
            call.warn(f"{source.name}: the restore command succeeded, but drkit cannot verify its result")
            return {UNVERIFIED: source.name}
        actual = pod.count()
        missing = [
            f"{printable(table)} has {actual.get(table, 'none')} of {count} {pod.preset.unit}"
            for table, count in source.details["counts"].items()
            if actual.get(table, -1) < count
        ]
        if missing and (pod.preset.exact or source.details["counts"].keys() - actual.keys()):
            if not any(actual.values()):
                raise SourceFailed(f"empty after the load: {join_truncated(missing, _MAX_SHOWN)}")
            call.partial(source.name, reason=join_truncated(missing, _MAX_SHOWN), retry=retry)
        elif missing:
            call.warn(f"{source.name}: {join_truncated(missing, _MAX_SHOWN)}; the rest may have expired")
        if is_new and entry.path and pod.claims():
            # The application started on an empty database, and may have cached what it found.
            path = f"/api/v1/namespaces/{entry.namespace}/pods/{fields.name(pod.pod)}"
            api.delete(path, uid=pod.pod["metadata"]["uid"])
        return {pod.preset.unit: sum(actual.values()), **({UNVERIFIED: source.name} if missing else {})}

    def _entry(self, call: StepCall, source: SourceEntry) -> CommandSourceConfig:
        """Prefer the configured entry to the recorded one, so that the user can correct a restore command."""
        entry = CommandSourceConfig.model_validate(source.details["entry"])
        for configured in self._context.config.command_sources:
            if (configured.source, configured.preset) == (source.name, entry.preset):
                entry = configured
        return entry.model_copy(update={"workload": call.step.details_as(DumpDetails).workload})


def _require_own_storage(pod: WorkloadPod, plan: RestorePlan) -> None:
    """Keep a copy of a workload from overwriting the original's data, which is newer and may be in use."""
    if plan.mode == PARTIAL and pod.entry.namespace not in dict(plan.request.namespaces).values():
        return  # the user has confirmed that the original is overwritten
    shared = _NETWORK_STORAGE | {"hostPath"} if plan.mode == PARTIAL else _NETWORK_STORAGE
    for volume in fields.items(pod.pod, "spec", "volumes"):
        if volume["name"] in pod.data_volumes() and shared & volume.keys():
            raise SourceFailed(f"not loaded: the pod shares its volume {volume['name']} with the original workload")


def _start_workload(api: KubeClient, entry: CommandSourceConfig) -> WorkloadPod:
    """Resume the workload ahead of its clients, and wait until it can take the dump."""
    for plural in ("deployments", "statefulsets", "daemonsets"):
        path = f"/apis/apps/v1/namespaces/{entry.workload.replace('/', f'/{plural}/')}"
        if (workload := get_if_exists(api, path)) and (patch := resume_patch(workload)):
            api.patch(path, patch)
    deadline = time.monotonic() + _START_SECONDS
    while True:
        try:
            return _find_ready_pod(api, entry)
        except SourceFailed as error:
            if time.monotonic() > deadline:
                raise SourceFailed(f"not ready within {_START_SECONDS:.0f} s: {error.message}") from error
        process.pause(_START_POLL_SECONDS)


def _find_ready_pod(api: KubeClient, entry: CommandSourceConfig) -> WorkloadPod:
    pod = find_workload_pod(api, entry)
    if not fields.has_condition(pod.pod, "Ready"):
        raise SourceFailed(f"pod {entry.namespace}/{fields.name(pod.pod)} is not ready")
    pod.probe()
    return pod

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
    from drkit.restore.nodes.cluster_api import AdminApi


_START_SECONDS = 600.0
_POLL_SECONDS = 2.0
_MAX_SHOWN = 5


class CommandSteps:
    """The action that restores command sources."""

    def __init__(self, context: RestoreContext, admin_api: AdminApi) -> None:
        self._context, self._admin_api = context, admin_api

    def actions(self) -> dict[str, StepAction]:
        """Return the actions by name."""
        return {cluster_plan.LOAD_DUMP: StepAction(self._load, cluster_plan.CONCURRENCY_GROUPS[cluster_plan.LOAD_DUMP])}

    def _load(self, call: StepCall) -> dict[str, Any]:
        plan, source = self._context.plan, self._context.sources[call.step.details.source]
        retry = retry_command(plan, source.name)
        try:
            return self._load_and_compare(call, source, retry)
        except SourceFailed as error:
            if error.transient:
                raise
            if not plan.request.accept_data_loss:  # the clients would start on an empty database
                hint = "fix the cause and continue with --resume, or go on without it: --resume --accept-data-loss"
                raise RestoreFailed(f"{source.name}: {error.message}", hint) from error
            call.partial(source.name, reason=error.message, retry=retry)
            return {}

    def _load_and_compare(self, call: StepCall, source: SourceEntry, retry: str) -> dict[str, Any]:
        api, entry, plan = self._admin_api.api(call), self._entry(call, source), self._context.plan
        is_new = plan.mode != PARTIAL or bool(plan.request.objects)
        pod = _start_workload(api, entry) if is_new else find_workload_pod(api, entry)
        pod.load(
            lambda write: stream_archive(self._context.vaults[source.vault], source, write, call.task),
            size=source.size,
            has_oplog=source.details["oplog"],
        )
        if entry.commands:
            call.warn(f"{source.name}: the restore command succeeded, but drkit cannot verify its result")
            return {}
        actual = pod.count()
        missing = [
            f"{printable(table)} has {actual.get(table, 'none')} of {count} {pod.preset.unit}"
            for table, count in source.details["counts"].items()
            if actual.get(table, -1) < count
        ]
        if missing and (pod.preset.exact or source.details["counts"].keys() - actual.keys()):
            call.partial(source.name, reason=join_truncated(missing, _MAX_SHOWN), retry=retry)
        elif missing:
            call.warn(f"{source.name}: {join_truncated(missing, _MAX_SHOWN)}; the rest may have expired")
        if is_new and entry.path and pod.claims():
            # The application started on an empty database, and may have cached what it found.
            path = f"/api/v1/namespaces/{entry.namespace}/pods/{fields.name(pod.pod)}"
            api.delete(path, uid=pod.pod["metadata"]["uid"])
        return {pod.preset.unit: sum(actual.values())}

    def _entry(self, call: StepCall, source: SourceEntry) -> CommandSourceConfig:
        """Prefer the configured entry to the recorded one, so that the user can correct a restore command."""
        entry = CommandSourceConfig.model_validate(source.details["entry"])
        for configured in self._context.config.command_sources:
            if (configured.source, configured.preset) == (source.name, entry.preset):
                entry = configured
        return entry.model_copy(update={"workload": call.step.details_as(DumpDetails).workload})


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
        process.pause(_POLL_SECONDS)


def _find_ready_pod(api: KubeClient, entry: CommandSourceConfig) -> WorkloadPod:
    pod = find_workload_pod(api, entry)
    if not fields.has_condition(pod.pod, "Ready"):
        raise SourceFailed(f"pod {entry.namespace}/{fields.name(pod.pod)} is not ready")
    pod.probe()
    return pod

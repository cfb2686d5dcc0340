"""The step that loads the dump of a command source into its workload, and compares the record counts."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, get_if_exists
from drkit.common.errors import PreflightFailed, PrerequisiteRefused, SourceFailed
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.script_report import compare_counts
from drkit.sources.commands.workload_pod import SavePolicy, WorkloadPod, find_workload_pod
from drkit.sources.objects.restore.field_managers import patch_keeping_managers
from drkit.sources.objects.restore.refused_objects import refusal_lookup
from drkit.sources.objects.restore.suspend_workloads import awaited_sources, resume_patch
from drkit.sources.objects.restore.workloads_to_suspend import find_volume_users
from drkit.sources.volumes.steps import claim_path
from drkit.steps.base import PARALLEL_LOADS, ConcurrencyLimit, RestoreContext, RestorePlan, Step, StepCall
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.request import FROM_BACKUP, RestoreMode
from drkit.steps.results import GivenUp, StepResult
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import LiveObjects
from drkit.vault.points.archive_reader import stream_archive

_WORKLOADS = ("deployments", "statefulsets", "daemonsets")
_START_SECONDS = 600.0
_START_POLL_SECONDS = 2.0
_RECREATE_SECONDS = 20.0
"""How long a StatefulSet may take to replace a refused claim from its template."""
_MAX_LISTED_TABLES = 5
_NETWORK_STORAGE = frozenset({"nfs", "cephfs", "glusterfs", "iscsi", "rbd", "fc", "csi"})


class LoadedDump(StepResult):
    """The number of rows, keys or documents after the load."""

    records: int = 0


class LoadDump(Step):
    """Starts a suspended workload ahead of its clients. The data of a running one is saved first."""

    action = "load-dump"
    title = "load the dump in a pod of {workload}"
    limit = ConcurrencyLimit("dumps", PARALLEL_LOADS)
    loads_source = True

    workload: Ref

    @property
    def subject(self) -> str:
        return self.source.partition("/")[2]

    def data_location(self, context: RestoreContext) -> DataLocation:
        dump = CommandDetails.of(context.sources[self.source])
        namespace = self.workload.namespace
        return DataLocation(
            claims=tuple(Ref(namespace, name) for name in dump.claims),
            hosts=tuple(f"{namespace}/{name}" for name in dump.services),
        )

    def reason_to_wait(self, call: StepCall) -> str:
        """Name a loading volume that the workload mounts. If the workload is not found, any in its namespace counts."""
        api = admin_api(call)
        (namespace, name) = self.workload
        loading = [claim for location in call.context.loading().values() for claim in location.claims]
        paths = (f"/apis/apps/v1/namespaces/{namespace}/{plural}/{name}" for plural in _WORKLOADS)
        workloads = [workload for path in paths if (workload := get_if_exists(api, path))]
        recorded = self.data_location(call.context).claims
        for claim in loading:
            is_mounted = find_volume_users(workloads, [claim]) if workloads else claim.namespace == namespace
            if is_mounted or claim in recorded:
                return f"{self.workload} needs the volume {claim}"
        return ""

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        live = context.shared(LiveObjects)
        (namespace, name) = self.workload
        paths = (f"/apis/apps/v1/namespaces/{namespace}/{plural}/{name}" for plural in _WORKLOADS)
        workloads = [workload for path in paths if (workload := live.get(namespace, path))]
        if not workloads and namespace not in context.plan.namespaces:
            raise PreflightFailed(f"the workload {self.workload} was deleted too", f"drkit undo namespace/{namespace}")
        claims = (live.get(namespace, claim_path(claim)) for claim in self.data_location(context).claims)
        has_volume = any(fields.text(claim, "spec", "volumeName") for claim in claims)
        if has_volume and not workloads and not context.request.no_save:
            raise PreflightFailed(
                f"the volume of {self.workload} still has its data, which cannot be saved without the workload",
                f"restore only the objects, which keeps that data: drkit undo manifests/{namespace}",
            )
        # A workload that still awaits this dump is new, or an interrupted undo has saved its data.
        if any(self.source not in awaited_sources(workload) for workload in workloads):
            yield PlannedChange(f"replace the data of {self.workload} with {self.source}", overwrites=self.source)
        else:
            yield PlannedChange(f"load {self.source} into {self.workload}")

    def run(self, call: StepCall) -> LoadedDump | GivenUp:
        retry = call.context.retry_command(self.source)
        try:
            return self._load_and_compare(call, retry)
        except SourceFailed as error:
            if error.transient or call.context.plan.mode.is_rebuild:
                raise
            # A running cluster has its previous data again.
            call.partial(self.source, reason="; ".join(error.message.splitlines()), retry=retry)
            return GivenUp(sources=(self.source,))

    def _load_and_compare(self, call: StepCall, retry: str) -> LoadedDump:
        api = admin_api(call)
        entry = self._source_config(call)
        plan = call.context.plan
        source = call.source
        is_new = plan.mode.is_rebuild or bool(plan.namespaces) or self._is_suspended(api)
        pod = self._start_workload(api, entry, call) if is_new else find_workload_pod(api, entry)
        _require_own_storage(pod, plan)
        save = _save_policy(pod, plan)
        with pod.replace_data(
            lambda write: stream_archive(call.vault, source, write, call.task),
            size=source.size,
            details=CommandDetails.of(source),
            save=save,
        ) as report:
            for warning in report.texts("warning"):
                call.warn(f"{source.name}: {warning}")
            # A partial result never replaces live records unless the user has accepted that.
            allow_partial = save != "required" or report.texts("saved") == ["nothing"]
            result = _judge_load(pod, call, report.texts("refused"), retry=retry, allow_partial=allow_partial)
        if is_new and entry.path and pod.claims():
            # The application started on an empty database, and may have cached what it found.
            path = f"/api/v1/namespaces/{entry.namespace}/pods/{fields.name(pod.pod)}"
            api.delete(path, uid=pod.pod["metadata"]["uid"])
            if plan.policies.swaps_live_data:  # a backup may follow at once, and needs the pod
                try:
                    self._start_workload(api, entry, call)
                except SourceFailed as error:
                    call.warn(f"{source.name} is restored, but: {error.message}")
        return result

    def _is_suspended(self, api: KubeClient) -> bool:
        """Return whether an earlier restore has given up this dump."""
        namespace, name = self.workload
        workloads = (
            get_if_exists(api, f"/apis/apps/v1/namespaces/{namespace}/{plural}/{name}") for plural in _WORKLOADS
        )
        return any(workload and resume_patch(workload) for workload in workloads)

    def _source_config(self, call: StepCall) -> CommandSourceConfig:
        """Prefer the configured entry to the recorded one, so that the user can correct a restore command."""
        entry = CommandDetails.of(call.source).settings
        for configured in call.context.config.command_sources:
            if (configured.source, configured.preset) == (self.source, entry.preset):
                entry = configured
        return entry.model_copy(update={"workload": str(self.workload)})

    def _start_workload(self, api: KubeClient, entry: CommandSourceConfig, call: StepCall) -> WorkloadPod:
        namespace, name = self.workload
        claims = CommandDetails.of(call.source).claims
        needed = {f"persistentvolumeclaims/{claim}": claim_path(Ref(namespace, claim)) for claim in claims}
        for plural in _WORKLOADS:
            path = needed[f"{plural}.apps/{name}"] = f"/apis/apps/v1/namespaces/{namespace}/{plural}/{name}"
            if (workload := get_if_exists(api, path)) and (patch := resume_patch(workload)):
                patch_keeping_managers(api, path, workload, patch)
        refusal = refusal_lookup(call.context)
        for label, path in needed.items():
            reason = refusal(f"manifests/{namespace}/{label}")
            if reason and not poll(partial(get_if_exists, api, path), seconds=_RECREATE_SECONDS):
                raise PrerequisiteRefused(f"{label} was refused: {reason}", "restore the refused object")
        return wait_for(
            f"a ready pod of {self.workload}",
            lambda: _find_ready_pod(api, entry),
            seconds=_START_SECONDS,
            interval=_START_POLL_SECONDS,
            error=SourceFailed,
        )


def _save_policy(pod: WorkloadPod, plan: RestorePlan) -> SavePolicy:
    if _is_original(pod, plan):
        # With other sources in the plan, --allow-data-loss may have been given for one of those.
        return "optional" if plan.accepts_further_loss and len(plan.sources) == 1 else "required"
    # A new workload has no data, unless it got a volume that outlived the old cluster.
    return "optional" if plan.mode is RestoreMode.PARTIAL or plan.request.volumes == FROM_BACKUP else "never"


def _is_original(pod: WorkloadPod, plan: RestorePlan) -> bool:
    return plan.mode is RestoreMode.PARTIAL and pod.entry.namespace not in dict(plan.request.namespaces).values()


def _judge_load(pod: WorkloadPod, call: StepCall, refused: list[str], *, retry: str, allow_partial: bool) -> LoadedDump:
    """Return the step's result, or raise ``SourceFailed`` if the loaded data must not be kept."""
    source = call.source
    preset = pod.preset
    if pod.entry.commands:
        call.warn(f"{source.name}: the restore command succeeded, but drkit cannot verify its result")
        return LoadedDump(unverified=True)
    actual = pod.count()
    lost, expired = compare_counts(CommandDetails.of(source).counts, actual, preset.unit, exact=preset.exact)
    reasons = [f"the server refused {item}" for item in refused]
    reasons += [join_truncated(lost, _MAX_LISTED_TABLES)] if lost else []
    if lost and not any(actual.values()):
        raise SourceFailed(f"empty after the load: {'; '.join(reasons)}")
    if reasons and not allow_partial:
        raise SourceFailed(f"after the load, {'; '.join(reasons)} (--allow-data-loss keeps such a result)")
    for reason in reasons:
        call.partial(source.name, reason=reason, retry=retry)
    if expired:
        call.warn(f"{source.name}: {join_truncated(expired, _MAX_LISTED_TABLES)}; the rest may have expired")
    compared = () if lost or expired else (f"counts of {preset.unit}",)
    return LoadedDump(records=sum(actual.values()), unverified=not compared, compared=compared)


def _require_own_storage(pod: WorkloadPod, plan: RestorePlan) -> None:
    """Keep a copy of a workload from overwriting the original's data, which is newer and may be in use."""
    if _is_original(pod, plan):
        return  # the user has confirmed that the original is overwritten
    shared = _NETWORK_STORAGE | {"hostPath"} if plan.mode is RestoreMode.PARTIAL else _NETWORK_STORAGE
    for volume in fields.items(pod.pod, "spec", "volumes"):
        if volume["name"] in pod.data_volumes() and shared & volume.keys():
            raise SourceFailed(f"not loaded: the pod shares its volume {volume['name']} with the original workload")


def _find_ready_pod(api: KubeClient, entry: CommandSourceConfig) -> WorkloadPod:
    try:
        pod = find_workload_pod(api, entry)
        if not fields.has_condition(pod.pod, "Ready"):
            raise NotReady(f"pod {entry.namespace}/{fields.name(pod.pod)} is not ready")
        pod.probe()
    except SourceFailed as error:
        raise NotReady(error.message) from error
    return pod

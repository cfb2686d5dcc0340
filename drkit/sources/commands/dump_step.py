"""The step that loads the dump of a command source into its workload, and compares the record counts.

The workload is either the *original*, which runs in the live cluster and whose data is saved before the load, or one
that a restore has created in a rebuilt cluster or in another namespace.

The pods of a restored workload wait at the gate, so that no client sees an empty database. The mode ``PARTIAL``
restores into a running cluster, and ``plan.namespaces`` are the namespaces that get objects there.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, get_if_exists
from drkit.common.errors import PreflightFailed, PrerequisiteRefused, SourceFailed
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands.connected_clients import find_client_addresses
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.script_report import compare_counts
from drkit.sources.commands.secret_variables import passwords_during_undo
from drkit.sources.commands.workload_pod import (
    SavePolicy,
    WorkloadPod,
    find_workload_pod,
    find_workloads,
    workload_paths,
)
from drkit.sources.objects.gate.cluster_pods import expected_pods
from drkit.sources.objects.gate.data_users import claims_of
from drkit.sources.objects.gate.keeper import gatekeeper, is_server_held
from drkit.sources.objects.restore.refused_objects import refusal_lookup
from drkit.sources.volumes.steps import claim_path
from drkit.steps.base import PARALLEL_LOADS, ConcurrencyLimit, RestoreContext, RestorePlan, Step, StepCall
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.request import FROM_BACKUP, RestoreMode
from drkit.steps.results import GivenUp, StepResult
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import LiveObjects
from drkit.vault.points.archive_reader import stream_archive

_log = logging.getLogger(__name__)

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
    """Lets a workload through the gate ahead of its clients. The data of a running one is saved first."""

    action = "load-dump"
    title = "load the dump in a pod of {workload}"
    limit = ConcurrencyLimit("dumps", PARALLEL_LOADS)
    loads_source = True

    workload: Ref

    @property
    def subject(self) -> str:
        _, _, name_without_kind = self.source.partition("/")
        return name_without_kind

    def data_location(self, context: RestoreContext) -> DataLocation:
        dump = CommandDetails.of(context.sources[self.source])
        namespace = self.workload.namespace
        return DataLocation(
            claims=tuple(Ref(namespace, name) for name in dump.claims),
            hosts=tuple(f"{namespace}/{name}" for name in dump.services),
            server=self.workload,
            is_embedded=bool(dump.settings.path),
        )

    def connected_addresses(self, context: RestoreContext) -> set[str]:
        if self.data_location(context).is_embedded:  # the peers of an application are its visitors
            return set()

        entry = CommandDetails.of(context.sources[self.source]).settings
        try:
            return find_client_addresses(find_workload_pod(context.shared(LiveObjects).api, entry))
        except SourceFailed as error:  # a server that does not run has no clients
            _log.info("finding the clients of %s only by their settings: %s", self.source, error.message)
            return set()

    def reason_to_wait(self, call: StepCall) -> str:
        """Name a volume that the workload mounts and that is still being filled, or return an empty string.

        If the workload is not found, any such volume in its namespace counts.
        """
        api = admin_api(call)
        loading_claims = [claim for location in call.context.loading().values() for claim in location.claims]
        workloads = find_workloads(self.workload, partial(get_if_exists, api))
        pods = [pod for workload in workloads for pod in expected_pods(workload)]
        recorded_claims = self.data_location(call.context).claims

        for claim in loading_claims:
            if pods:
                may_be_mounted = any(claim in claims_of(pod) for pod in pods)
            else:
                may_be_mounted = claim.namespace == self.workload.namespace

            if may_be_mounted or claim in recorded_claims:
                return f"{self.workload} needs the volume {claim}"

        return ""

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        """Yield what ``drkit undo`` shows before it asks. It first backs up the source that a change overwrites."""
        live = context.shared(LiveObjects)
        namespace = self.workload.namespace

        workloads = list(find_workloads(self.workload, partial(live.get, namespace)))
        if not workloads and namespace not in context.plan.namespaces:
            raise PreflightFailed(f"the workload {self.workload} was deleted too", f"drkit undo namespace/{namespace}")

        claims = (live.get(namespace, claim_path(claim)) for claim in self.data_location(context).claims)
        has_volume = any(fields.text(claim, "spec", "volumeName") for claim in claims)
        if has_volume and not workloads and not context.request.no_save:
            raise PreflightFailed(
                f"the volume of {self.workload} still has its data, which cannot be saved without the workload",
                f"restore only the objects, which keeps that data: drkit undo manifests/{namespace}",
            )

        # A workload that waits at the gate for this dump needs no saving: either it is new, or an interrupted undo
        # has saved its data already.
        has_unsaved_data = bool(workloads) and not is_server_held(live.api, self.workload, self.source)
        if has_unsaved_data:
            yield PlannedChange(f"replace the data of {self.workload} with {self.source}", overwrites=self.source)
        else:
            yield PlannedChange(f"load {self.source} into {self.workload}")

    def run(self, call: StepCall) -> LoadedDump | GivenUp:
        retry = call.context.retry_command(self.source)
        try:
            return self._start_and_load(call, retry)
        except SourceFailed as error:
            if error.transient or call.context.plan.mode.is_rebuild:
                raise

            # The pod reverts a failed load to the data that it has saved, so the restore continues without this dump.
            call.partial(self.source, reason="; ".join(error.message.splitlines()), retry=retry)
            return GivenUp(sources=(self.source,))

    def _start_and_load(self, call: StepCall, retry: str) -> LoadedDump:
        api = admin_api(call)
        entry = source_config(call.context, self.source, self.workload)
        plan = call.context.plan

        must_start = plan.mode.is_rebuild or bool(plan.namespaces) or is_server_held(api, self.workload, self.source)
        if must_start:
            pod = self._start_workload(api, entry, call)
        else:
            pod = find_target_pod(call, entry)

        _require_own_storage(pod, plan)
        result = _load_and_compare(pod, call, retry)

        # An application with SQLite has started on an empty database, and may have cached what it found.
        # Only a file on a claim outlives the restart.
        if must_start and entry.path and pod.claims():  # only SQLite has a path
            self._restart(pod, call)

        return result

    def _start_workload(self, api: KubeClient, entry: CommandSourceConfig, call: StepCall) -> WorkloadPod:
        """Let the workload through the gate, and wait until its database is ready."""
        gatekeeper(call).let_server_start(self.workload)
        self._require_not_refused(api, call)

        return wait_for(
            f"a ready pod of {self.workload}",
            lambda: _find_ready_pod(call, entry),
            seconds=_START_SECONDS,
            interval=_START_POLL_SECONDS,
            error=SourceFailed,
        )

    def _require_not_refused(self, api: KubeClient, call: StepCall) -> None:
        """Fail early if no pod can start, because the cluster has refused the workload or one of its claims."""
        namespace, name = self.workload
        claims = CommandDetails.of(call.source).claims
        paths = {f"persistentvolumeclaims/{claim}": claim_path(Ref(namespace, claim)) for claim in claims}
        paths |= {f"{resource}.apps/{name}": path for resource, path in workload_paths(self.workload).items()}

        refusal_of = refusal_lookup(call.context)
        for label, path in paths.items():
            reason = refusal_of(f"manifests/{namespace}/{label}")
            if not reason:
                continue

            recreated = poll(partial(get_if_exists, api, path), seconds=_RECREATE_SECONDS)
            if not recreated:
                raise PrerequisiteRefused(f"{label} was refused: {reason}", "restore the refused object")

    def _restart(self, pod: WorkloadPod, call: StepCall) -> None:
        name = fields.name(pod.pod)
        _log.info("restarting pod %s: it started before %s was loaded", name, self.source)
        pod.api.delete(f"/api/v1/namespaces/{pod.entry.namespace}/pods/{name}", uid=pod.pod["metadata"]["uid"])

        if call.context.plan.policies.swaps_live_data:  # after an undo, a backup may follow at once and needs the pod
            try:
                self._start_workload(pod.api, pod.entry, call)
            except SourceFailed as error:
                call.warn(f"{call.source.name} is restored, but: {error.message}")


def source_config(context: RestoreContext, source: str, workload: Ref) -> CommandSourceConfig:
    """Prefer the configured entry to the recorded one, so that the user can correct a restore command."""
    entry = CommandDetails.of(context.sources[source]).settings
    for configured in context.config.command_sources:
        if configured.source == source and configured.preset == entry.preset:
            _log.info("using the entry of %s in drkit.yaml, which overrides the recorded one", source)
            entry = configured

    return entry.model_copy(update={"workload": str(workload)})  # the namespace may be renamed


def find_target_pod(call: StepCall, entry: CommandSourceConfig) -> WorkloadPod:
    """Return the pod that gets a dump. In an undo, its login works with either state of a reverted Secret."""
    return find_workload_pod(admin_api(call), entry, passwords_during_undo(call, entry))


def _find_ready_pod(call: StepCall, entry: CommandSourceConfig) -> WorkloadPod:
    try:
        pod = find_target_pod(call, entry)
        if not fields.has_condition(pod.pod, "Ready"):
            raise NotReady(f"pod {entry.namespace}/{fields.name(pod.pod)} is not ready")
        pod.probe()
    except SourceFailed as error:
        raise NotReady(error.message) from error

    return pod


def _require_own_storage(pod: WorkloadPod, plan: RestorePlan) -> None:
    """Keep a restored workload from overwriting the original's data, which is newer and may be in use."""
    if _is_original(pod, plan):
        return  # the user has confirmed that the original is overwritten

    # A volume of these types names its storage in the pod's spec, which both workloads have in common.
    shared_types = set(_NETWORK_STORAGE)
    if plan.mode is RestoreMode.PARTIAL:
        shared_types.add("hostPath")  # they also have the same nodes

    for volume in fields.items(pod.pod, "spec", "volumes"):
        if volume["name"] in pod.data_volumes() and shared_types & volume.keys():
            raise SourceFailed(f"not loaded: the pod shares its volume {volume['name']} with the original workload")


def _is_original(pod: WorkloadPod, plan: RestorePlan) -> bool:
    new_namespaces = dict(plan.request.namespaces).values()
    return plan.mode is RestoreMode.PARTIAL and pod.entry.namespace not in new_namespaces


def _load_and_compare(pod: WorkloadPod, call: StepCall, retry: str) -> LoadedDump:
    """Replace the pod's data with the dump. If the result is refused, the pod reverts to any data that it has saved."""
    source = call.source
    save = _save_policy(pod, call.context.plan)
    _log.info("loading %s in pod %s; saving its data first: %s", source.name, fields.name(pod.pod), save)

    with pod.replace_data(
        lambda write: stream_archive(call.vault, source, write, call.task),
        size=source.size,
        details=CommandDetails.of(source),
        save=save,
    ) as report:
        for warning in report.texts("warning"):
            call.warn(f"{source.name}: {warning}")

        # A partial result never replaces live records unless the user has accepted that.
        was_empty = report.texts("saved") == ["nothing"]
        allow_partial = save != "required" or was_empty
        return _judge_load(pod, call, report.texts("refused"), retry=retry, allow_partial=allow_partial)


def _save_policy(pod: WorkloadPod, plan: RestorePlan) -> SavePolicy:
    """Return whether the pod saves its data before the load. With ``optional``, it loads even if the saving fails."""
    if _is_original(pod, plan):
        # With other sources in the plan, --allow-data-loss may have been given for one of those.
        accepts_loss = plan.accepts_further_loss and len(plan.sources) == 1
        return "optional" if accepts_loss else "required"

    # In a rebuilt cluster, a workload has no data unless it got a volume that outlived the old cluster.
    may_have_data = plan.mode is RestoreMode.PARTIAL or plan.request.volumes == FROM_BACKUP
    return "optional" if may_have_data else "never"


def _judge_load(pod: WorkloadPod, call: StepCall, refused: list[str], *, retry: str, allow_partial: bool) -> LoadedDump:
    """Return the step's result, or raise ``SourceFailed`` if the loaded data must not be kept."""
    source = call.source
    if pod.entry.commands:
        call.warn(f"{source.name}: the restore command succeeded, but drkit cannot verify its result")
        return LoadedDump(unverified=True)

    # Both lists describe tables with too few records. In Redis and MongoDB, records may expire by themselves.
    preset = pod.preset
    counts = pod.count()
    lost, expired = compare_counts(CommandDetails.of(source).counts, counts, preset.unit, exact=preset.exact)

    problems = [f"the server refused {item}" for item in refused]
    if lost:
        problems.append(join_truncated(lost, _MAX_LISTED_TABLES))

    if lost and not any(counts.values()):
        raise SourceFailed(f"empty after the load: {'; '.join(problems)}")
    if problems and not allow_partial:
        raise SourceFailed(f"after the load, {'; '.join(problems)} (--allow-data-loss keeps such a result)")

    for problem in problems:
        call.partial(source.name, reason=problem, retry=retry)
    if expired:
        call.warn(f"{source.name}: {join_truncated(expired, _MAX_LISTED_TABLES)}; the rest may have expired")

    records = sum(counts.values())
    if lost or expired:
        return LoadedDump(records=records, unverified=True, compared=())
    return LoadedDump(records=records, unverified=False, compared=(f"counts of {preset.unit}",))

"""The step that loads the dump of a command source into its workload, and compares the record counts.

The workload is either the *original*, which runs in the live cluster and whose data is saved before the load, or one
that a restore has created in a rebuilt cluster or in another namespace.

The pods of a restored workload wait at the gate, so that no client sees an empty database. The mode ``PARTIAL``
restores into a running cluster, and ``plan.namespaces`` are the namespaces that get objects there.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import PodProcess
from drkit.common.errors import SourceFailed
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, wait_for
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands.connected_clients import find_client_addresses
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.script_report import compare_counts
from drkit.sources.commands.secret_variables import password_variables, passwords_during_undo
from drkit.sources.commands.workload_pod import SavePolicy, WorkloadPod, find_workload_pod
from drkit.sources.commands.workload_start import (
    START_POLL_SECONDS,
    START_SECONDS,
    find_obstacle,
    is_original,
    let_workload_start,
    name_loading_volume,
    require_own_storage,
    starts_empty,
)
from drkit.sources.interfaces.saved_state import LIVE_DATA, SavedState
from drkit.sources.volumes.direct_reads import FedProgram, PodFeed
from drkit.steps.base import PARALLEL_LOADS, ConcurrencyLimit, RestoreContext, Step, StepCall
from drkit.steps.plan_contents import DataLocation, PlannedChange
from drkit.steps.request import FROM_BACKUP, RestoreMode
from drkit.steps.results import GivenUp, StepResult
from drkit.target.admin_api import admin_api
from drkit.target.gate.keeper import is_server_held
from drkit.target.live_objects import LiveObjects
from drkit.vault.points.archive_reader import stream_archive

_log = logging.getLogger(__name__)

_MAX_LISTED_TABLES = 5


class LoadedDump(StepResult):
    """The number of rows, keys or documents after the load."""

    records: int = 0


class LoadDump(Step):
    """Lets a workload through the gate ahead of its clients. The data of a running one is saved first."""

    action = "load-dump"
    title = "load the dump in a pod of {workload}"
    stakes = (LIVE_DATA,)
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
        )

    def connected_addresses(self, context: RestoreContext) -> set[str]:
        entry = CommandDetails.of(context.sources[self.source]).settings
        try:
            server = find_workload_pod(context.shared(LiveObjects).api, entry)
            return find_client_addresses(server.api, server.pod, server.container["name"])
        except SourceFailed as error:  # a server that does not run has no clients
            _log.info("finding the clients of %s only by their settings: %s", self.source, error.message)
            return set()

    def reason_to_wait(self, call: StepCall) -> str:
        return name_loading_volume(call, self.workload, CommandDetails.of(call.source).claims)

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        """Yield what ``drkit undo`` shows before it asks. It first backs up the source that a change overwrites."""
        if starts_empty(context, self.workload, self.source):
            yield PlannedChange(f"load {self.source} into {self.workload}")
        else:
            yield PlannedChange(f"replace the data of {self.workload} with {self.source}", overwrites=self.source)

    def reason_not_to_dump(self, context: RestoreContext) -> str:
        entry = source_config(context, self.source, self.workload)
        if entry.commands:  # nothing says which files the user's commands would save
            return ""

        return find_obstacle(lambda: find_workload_pod(context.shared(LiveObjects).api, entry).probe())

    def require_only_additions(self, call: StepCall) -> None:
        if not call.context.shared(LiveObjects).has_namespace(self.workload.namespace):
            return  # a server that still runs there is about to end

        pod = find_target_pod(call, source_config(call.context, self.source, self.workload))
        if self._has_unsaved_data(call, pod, is_new=is_server_held(pod.api, self.workload, self.source)):
            raise call.context.shared(SavedState).refusal([self.source])

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Name the risk of overwriting a live database, if ``--allow-data-loss`` can have been given for no other."""
        plan = context.plan
        if plan.mode.is_rebuild or plan.losses or len(plan.sources) != 1:
            return

        (planned,) = plan.sources
        risk = f"{planned.source} is overwritten even if its pod cannot save it, or can load only part of the dump"
        context.consent.name_loss(_overwriting_id(planned.source), risk, context.reporter.warn)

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

        is_new = is_server_held(api, self.workload, self.source)
        must_start = plan.mode.is_rebuild or bool(plan.namespaces) or is_new
        if must_start:
            pod = self._start_workload(entry, call)
        else:
            pod = find_target_pod(call, entry)

        require_own_storage(pod.pod, pod.data_volumes(), plan)
        if self._has_unsaved_data(call, pod, is_new=is_new):
            call.context.shared(SavedState).save([self.source])

        loaded = _load_and_compare(pod, call, retry)

        # A rehearsal shows what a restore gives. The gaps are risks of their own in the status.
        has_started_empty = is_new or plan.mode.is_rebuild
        if has_started_empty and not plan.policies.isolates_workloads:
            _report_gaps(call)
        return loaded

    def _has_unsaved_data(self, call: StepCall, pod: WorkloadPod, *, is_new: bool) -> bool:
        """Return whether the server has data to save first. Even a new server may have started on an old volume."""
        saved = call.context.shared(SavedState)
        is_new_clone = (is_new or call.is_retry) and bool(call.context.request.namespaces)
        if self.source in saved.entries or is_new_clone or not saved.is_required:
            return False

        # Only a preset can count the records.
        return not is_new if pod.entry.commands else any(pod.count().values())

    def _start_workload(self, entry: CommandSourceConfig, call: StepCall) -> WorkloadPod:
        """Let the workload through the gate, and wait until its database is ready."""
        let_workload_start(call, self.workload, CommandDetails.of(call.source).claims)

        return wait_for(
            f"a ready pod of {self.workload}",
            lambda: _find_ready_pod(call, entry),
            seconds=START_SECONDS,
            interval=START_POLL_SECONDS,
            error=SourceFailed,
        )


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
    passwords = passwords_during_undo(call, Ref.parse(entry.workload), password_variables(entry))
    return find_workload_pod(admin_api(call), entry, passwords)


def _find_ready_pod(call: StepCall, entry: CommandSourceConfig) -> WorkloadPod:
    try:
        pod = find_target_pod(call, entry)
        if not fields.has_condition(pod.pod, "Ready"):
            raise NotReady(f"pod {entry.namespace}/{fields.name(pod.pod)} is not ready")
        pod.probe()
    except SourceFailed as error:
        raise NotReady(error.message) from error

    return pod


def _load_and_compare(pod: WorkloadPod, call: StepCall, retry: str) -> LoadedDump:
    """Replace the pod's data with the dump. If the result is refused, the pod reverts to any data that it has saved."""
    source = call.source
    save = _save_policy(pod, call)
    _log.info("loading %s in pod %s; saving its data first: %s", source.name, fields.name(pod.pod), save)

    def send_dump(program: PodProcess) -> None:
        if isinstance(program, FedProgram):
            program.write_file()
        else:
            stream_archive(call.vault, source, program.write, call.task)

    with ExitStack() as stack:
        feed = stack.enter_context(PodFeed.open(call, pod.entry.namespace, fields.name(pod.pod), pod.container["name"]))
        pod = replace(pod, feed=feed)

        details = CommandDetails.of(source)
        report = stack.enter_context(pod.replace_data(send_dump, size=source.size, details=details, save=save))

        for warning in report.texts("warning"):
            call.warn(f"{source.name}: {warning}")

        # A partial result never replaces live records unless the user has accepted that.
        was_empty = report.texts("saved") == ["nothing"]
        allow_partial = save != "required" or was_empty
        return _judge_load(pod, call, report.texts("refused"), retry=retry, allow_partial=allow_partial)


def _report_gaps(call: StepCall) -> None:
    details = CommandDetails.of(call.source)
    may_miss_data = details.incomplete_datasets or not details.lists_all_datasets

    if details.gaps and may_miss_data:
        retry = f"to use its server's files instead, see: drkit undo {details.workload.namespace} --plan"
        call.partial(f"a part of {call.source.name}", reason="; ".join(details.gaps.values()), retry=retry)


def _overwriting_id(source: str) -> str:
    return f"overwrite/{source}"


def _save_policy(pod: WorkloadPod, call: StepCall) -> SavePolicy:
    """Return whether the pod saves its data before the load. With ``optional``, it loads even if the saving fails."""
    plan = call.context.plan
    if is_original(pod.pod, plan):
        accepts_loss = call.context.consent.accepts(_overwriting_id(call.step.source))
        is_undo_without_save = plan.policies.swaps_live_data and plan.request.no_save
        return "optional" if accepts_loss or is_undo_without_save else "required"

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

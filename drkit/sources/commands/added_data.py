"""The step that deletes the databases and collections which were added to a server in a pod since the backup.

A load replaces the *datasets* that its dump has: SQL databases, or MongoDB's collections. It leaves the others alone.
This step follows a successful load in an undo, and deletes those that the saved point has. Redis does not need it,
because its load replaces all keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from drkit.common.errors import SourceFailed
from drkit.common.text_format import printable
from drkit.common.values import Ref
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.dump_step import find_target_pod, source_config
from drkit.sources.commands.workload_pod import WorkloadPod, find_workload_pod, find_workloads
from drkit.sources.commands.workload_start import starts_empty
from drkit.sources.interfaces.saved_state import LIVE_DATA, SavedState
from drkit.steps.base import RestoreContext, Step, StepCall
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.results import StepResult
from drkit.target.live_objects import LiveObjects


class DeleteAddedData(Step):
    """Each added dataset that stays is named, and the source then does not count as verified."""

    action = "delete-added-data"
    is_essential = False
    title = "delete the data that was added to {workload} since the backup"
    stakes = (LIVE_DATA,)

    workload: Ref

    @property
    def subject(self) -> str:
        return self.source

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:
        cluster = context.shared(LiveObjects)
        exists = any(find_workloads(self.workload, partial(cluster.get, self.workload.namespace)))
        if not exists or starts_empty(context, self.workload, self.source):
            return  # nothing is saved then, so nothing is deleted

        try:
            pod = find_workload_pod(cluster.api, source_config(context, self.source, self.workload))
            live = pod.list_datasets()
        except SourceFailed as error:
            # The server may be back in time for the save.
            if context.plan.deletes_added:
                yield PlannedChange(f"delete any data that was added to {self.workload} since", overwrites=self.source)
            yield PlannedChange(f"cannot list the data of {self.workload}: {error.message}", is_warning=True)
            return

        for name, warning in self._decide(context, pod, live, saved=live).items():
            if warning:
                yield PlannedChange(warning, is_warning=True)
            else:
                yield PlannedChange(f"delete {_describe(pod, name)}, which was added since", overwrites=self.source)

    def run(self, call: StepCall) -> StepResult:
        context = call.context
        saved_entry = context.shared(SavedState).entries.get(self.source)
        saved = CommandDetails.of(saved_entry) if saved_entry else CommandDetails()

        try:
            pod = find_target_pod(call, source_config(context, self.source, self.workload))
            warnings = self._decide(context, pod, pod.list_datasets(), saved)
        except SourceFailed as error:
            self._report_failure(call, f"the data that was added to {self.workload}", error)
            return StepResult(unverified=True)

        for name, warning in warnings.items():
            if warning:
                call.warn(warning)
                continue

            try:
                pod.drop(name)
            except SourceFailed as error:
                self._report_failure(call, _describe(pod, name), error)

        return StepResult(unverified=any(warnings.values()))

    def _decide(
        self, context: RestoreContext, pod: WorkloadPod, live: CommandDetails, saved: CommandDetails
    ) -> dict[str, str]:
        """Return the warning for each added dataset that stays, and an empty string for each that is deleted."""
        backup = CommandDetails.of(context.sources[self.source])

        warnings = {}
        for name in find_added(backup, live):
            stays = f"{_describe(pod, name)} is not in the backup, and stays"
            if not context.plan.deletes_added:
                warnings[name] = stays
            elif reason := reason_to_keep(name, backup, saved):
                warnings[name] = f"{stays}: {reason}; drop it if you do not need it"
            else:
                warnings[name] = ""

        return warnings

    def _report_failure(self, call: StepCall, what: str, error: SourceFailed) -> None:
        if error.transient:
            raise error

        reason = "; ".join(error.message.splitlines())
        call.partial(f"the deletion of {what}", reason=reason, retry="drop it with the database's own client")


def _describe(pod: WorkloadPod, name: str) -> str:
    return f"{pod.preset.dataset} {printable(name)} in {pod.entry.workload}"


def find_added(backup: CommandDetails, live: CommandDetails) -> list[str]:
    """Return the live datasets that the backup neither has, nor is known to have left out."""
    known = {*backup.datasets, *backup.incomplete_datasets}
    return sorted({*live.datasets, *live.incomplete_datasets} - known)


def reason_to_keep(name: str, backup: CommandDetails, saved: CommandDetails) -> str:
    """Return why a result of ``find_added`` must not be deleted, or an empty string."""
    if not backup.lists_all_datasets:
        return "the backup does not show whether it existed then"

    # With lower_case_table_names, the load itself changes the name.
    if backup.server in {"mariadbd", "mysqld"} and name in map(str.lower, backup.datasets):
        return "it may be a restored database in lower case"

    if name in saved.incomplete_datasets:
        return "a dump cannot save all of it"
    if name not in saved.datasets or not saved.lists_all_datasets:
        return "the saved backup is not known to have all of it"
    return ""

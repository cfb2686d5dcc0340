"""Switch off after a restore what a hook had switched on for the backup, such as a maintenance mode.

The backup has the data as it was between the commands ``before`` and ``after``. So a restore runs ``after`` too.
"""

from __future__ import annotations

from functools import partial

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, read_to_end
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.workloads.cluster_pods import ClusterPods, describe_workload, workload_of
from drkit.common import process, stall_timer
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, wait_for
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.interfaces.source import AfterHook, Details
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.target.admin_api import admin_api

_START_SECONDS = 300.0
"""How long the application may take until the command works in it. It includes the time to pull an image."""
_RETRY_SECONDS = 2.0


def plan_after_hooks(draft: PlanDraft) -> None:
    """Add a step for each hook of the sources that the plan loads. It follows the start of the pods."""
    request = draft.request
    if request.new_name:  # the application keeps its own data
        return

    loaded = {step.source for steps in draft.steps.values() for step in steps if step.loads_source}
    hooks: dict[AfterHook, RunAfterHook] = {}
    for source in sorted(loaded):
        for position, hook in enumerate(Details.of(draft.sources[source]).after_hooks):
            workload = request.renamed(hook.workload)
            is_beside_copy = bool(request.namespaces) and workload == hook.workload and not draft.mode.is_rebuild
            if not is_beside_copy:
                hooks.setdefault(hook, RunAfterHook(workload=workload, recorded_in=source, position=position))

    released = [step.id for step in draft.steps[RestorePhase.RELEASE]]
    for step in hooks.values():
        draft.add(RestorePhase.RELEASE, step, *released)


class RunAfterHook(Step):
    """Runs one ``after``. A pod in maintenance mode may never become ready, so a running one is enough."""

    action = "after-hook"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    workload: Ref
    recorded_in: str
    position: int
    """Where in the details of the source ``recorded_in`` the command is. A plan must not have its secrets."""

    @property
    def subject(self) -> str:
        return f"{self.recorded_in} {self.position + 1}"

    def describe(self) -> str:
        return f"run the backup's hook `after` in {describe_workload(self.workload)}"

    def list_changes(self, context: RestoreContext) -> list[PlannedChange]:  # noqa: ARG002 - as in ``Step``
        return [PlannedChange(self.describe())]

    def is_skipped(self, context: RestoreContext) -> bool:
        return self.recorded_in in context.given_up

    def run(self, call: StepCall) -> None:
        hook = Details.of(call.context.sources[self.recorded_in]).after_hooks[self.position]
        attempt = partial(self._try, admin_api(call), hook)

        try:
            wait_for("the hook `after`", attempt, seconds=_START_SECONDS, interval=_RETRY_SECONDS)
        except DrkitError as error:
            process.check_interrupt()
            call.partial(
                f"the end of the backup's pause in {describe_workload(self.workload)}",
                reason=error.message,
                retry="run its hook `after` with kubectl exec, or run drkit backup, which ends with it",
                namespace=self.workload.namespace,
            )

    def _try(self, api: HttpApi, hook: AfterHook) -> None:
        pods = [pod for pod in ClusterPods(api).existing() if workload_of(pod) == self.workload]
        running = [pod for pod in pods if fields.text(pod, "status", "phase") == "Running"]
        if not running:
            raise NotReady("it has no running pod")

        try:
            stall_timer.StallTimer(hook.timeout).run(partial(_execute, api, min(running, key=fields.name), hook))
        except SourceFailed as error:  # the application may still be starting
            raise NotReady("the command fails") from error


def _execute(api: HttpApi, pod: Object, hook: AfterHook) -> None:
    """Run the command, and discard its output, which may contain a user's data."""
    command = ["sh", "-c", 'sh -c "$1" >/dev/null 2>&1', "sh", hook.command]

    with api.execute(*fields.namespaced_name(pod), hook.container, command) as running:
        read_to_end(running)

"""The last steps of a restore of Kubernetes objects. Traffic does not wait for them.

``ReturnFields`` prepares for the next deployment: server-side apply would conflict with each field that drkit still
manages. ``AwaitWorkloadReplicas`` checks after a rebuild that the workloads are as redundant as before.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import not_
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, get_if_exists
from drkit.cluster.kube.resources import PODS
from drkit.cluster.workloads.pod_specs import REPLICATED_KINDS
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.ready_pods import count_ready
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.field_managers import return_fields
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import MANIFESTS_SOURCE

_REPLICAS_SECONDS: Final = 60.0
_MAX_LISTED: Final = 20


class ReturnFields(Step):
    """Removes drkit from the field managers. It must come after every other step that writes to an object."""

    action = "field-managers"
    title = "return each field to its manager, such as Helm"
    category = StepCategory.OBJECTS
    stakes = (LIVE_DATA,)

    source: str = MANIFESTS_SOURCE

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        objects = call.context.shared(BackedUpObjects).load()

        if refused := return_fields(api, objects):
            names = join_truncated([f"{entry} ({reason})" for entry, reason in refused.items()], _MAX_LISTED)
            call.warn(f"drkit still manages the fields of {names}; deploy these objects with --force-conflicts")


class WorkingBefore(StepResult):
    """How many ready pods each workload had at the time of the backup. The adoption compares the cluster with that."""

    unmasked = ("ready_pods",)

    ready_pods: dict[Ref, int]


class AwaitWorkloadReplicas(Step):
    """Waits for the workloads that had several ready pods, and warns about each one that still has fewer."""

    action = "replicas"
    is_essential = False
    title = "wait until the workloads have as many ready pods as before"
    category = StepCategory.VERIFICATION

    source: str = MANIFESTS_SOURCE

    def run(self, call: StepCall) -> WorkingBefore | None:
        api = admin_api(call)
        objects = call.context.shared(BackedUpObjects).load()
        if call.context.given_up:  # that is reported already, and its users wait at the gate
            return None

        replicated = _find_replicated(objects)
        shortfalls = poll(
            lambda: _find_shortfalls(api, replicated),
            until=not_,
            seconds=_REPLICAS_SECONDS,
        )
        if shortfalls:
            call.warn(
                f"not yet as redundant as before: {join_truncated(shortfalls, _MAX_LISTED)}; "
                "watch them: kubectl get pods --all-namespaces"
            )

        pods = (entry for entry in (*objects.entries, *objects.skipped) if entry.kind.path == PODS.path)
        return WorkingBefore(ready_pods=count_ready(map(objects.load_raw, pods)))


def _find_replicated(objects: SpooledObjects) -> dict[ObjectEntry, int]:
    """Return the workloads that had several ready pods at the time of the backup, each with their number."""
    counts = {}
    for entry in (*objects.entries, *objects.skipped):
        if (entry.kind.group, entry.kind.kind) not in REPLICATED_KINDS:
            continue

        ready = fields.integer(objects.load_raw(entry), "status", "readyReplicas")
        if ready > 1:
            counts[entry] = ready

    return counts


def _find_shortfalls(api: KubeApi, ready_before: Mapping[ObjectEntry, int]) -> list[str]:
    shortfalls = []
    for entry, before in ready_before.items():
        live = get_if_exists(api, entry.path)
        ready = fields.integer(live, "status", "readyReplicas")

        # A workload that is missing expects no pods here. Another step reports it.
        expected = min(before, fields.integer(live, "spec", "replicas"))
        if ready < expected:
            shortfalls.append(f"{entry} has {ready} of {expected} ready pods")

    return shortfalls

"""The last steps for Kubernetes objects: after them, the user can deploy, and the cluster can lose a node."""

from __future__ import annotations

from operator import not_
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import get_if_exists
from drkit.common.text_format import join_truncated
from drkit.common.waiting import poll
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.field_managers import return_fields
from drkit.sources.objects.restore.selection import MANIFESTS_SOURCE, ObjectEntry
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.target.admin_api import admin_api

_REPLICAS_SECONDS: Final = 60.0
_REPLICATED_KINDS: Final = frozenset({("apps", "Deployment"), ("apps", "StatefulSet")})
_MAX_LISTED: Final = 20


class ReturnFields(Step):
    """Comes after every other step that writes to an object."""

    action = "field-managers"
    title = "return each field to its manager, such as Helm"
    category = StepCategory.OBJECTS

    source: str = MANIFESTS_SOURCE

    def run(self, call: StepCall) -> None:
        if refused := return_fields(admin_api(call), call.context.shared(BackedUpObjects).load()):
            names = join_truncated([f"{entry} ({reason})" for entry, reason in refused.items()], _MAX_LISTED)
            call.warn(f"drkit still manages the fields of {names}; deploy these objects with --force-conflicts")


class AwaitWorkloadReplicas(Step):
    """Names each workload that had several ready pods, and has fewer now."""

    action = "replicas"
    is_essential = False
    title = "wait until the workloads have as many ready pods as before"
    category = StepCategory.VERIFICATION

    source: str = MANIFESTS_SOURCE

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        objects = call.context.shared(BackedUpObjects).load()
        before = {
            entry: fields.integer(objects.load_raw(entry), "status", "readyReplicas")
            for entry in (*objects.entries, *objects.skipped)
            if (entry.kind.group, entry.kind.kind) in _REPLICATED_KINDS
        }
        replicated = [entry for entry, ready in before.items() if ready > 1]

        def describe_shortfall(entry: ObjectEntry) -> str:
            live = get_if_exists(api, entry.path)
            ready = fields.integer(live, "status", "readyReplicas")
            # Other steps report a workload that is missing or suspended.
            expected = min(before[entry], fields.integer(live, "spec", "replicas"))
            return f"{entry} has {ready} of {expected} ready pods" if ready < expected else ""

        def find_shortfalls() -> list[str]:
            return list(filter(None, map(describe_shortfall, replicated)))

        if shortfalls := poll(find_shortfalls, until=not_, seconds=_REPLICAS_SECONDS):
            call.warn(
                f"not yet as redundant as before: {join_truncated(shortfalls, _MAX_LISTED)}; "
                "watch them: kubectl get pods --all-namespaces"
            )

"""The last step of an undo of objects: check that each change is still in place.

The API server may accept a change that a webhook alters, or that a controller takes back a moment later. The user has
approved the change, so the undo must not end as a success without it.
"""

from __future__ import annotations

import json
import re

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import FIELD_MANAGER, KubeApi, Object, get_if_exists
from drkit.common.text_format import join_truncated
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.delete_added import DeletedObjects
from drkit.sources.objects.restore.refused_objects import attempted_changes, refusal_lookup
from drkit.sources.objects.restore.running_cluster import revertible_fields
from drkit.sources.objects.restore.selection import ObjectEntry
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import MANIFESTS_SOURCE

_MAX_LISTED_FIELDS = 5
_KEY_IN_PATH = re.compile(r'\["(?P<quoted>[^"]+)"\]|\[[^\]]*\]|(?P<plain>[\w-]+)')
"""A segment of a field's path. A list item, such as ``[name=web]``, matches neither group."""


class ConfirmChanges(Step):
    """Makes the undo partial for each field or object that is not as the undo has left it."""

    action = "confirm-changes"
    is_essential = False
    title = "check that no controller has taken a change back"
    category = StepCategory.VERIFICATION

    source: str = MANIFESTS_SOURCE

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        context = call.context
        objects = context.shared(BackedUpObjects).load()
        find_refusal = refusal_lookup(context)

        attempted = attempted_changes(context)
        for entry in objects.entries:
            if entry.selector in attempted and not find_refusal(entry.selector):  # a refusal has been reported
                _confirm_object(api, call, entry, objects.load(entry), attempted[entry.selector])

        for deleted in context.results_of(DeletedObjects):
            for name, path in deleted.paths.items():
                _confirm_deletion(api, call, name, path)


def _confirm_object(api: KubeApi, call: StepCall, entry: ObjectEntry, desired: Object, paths: tuple[str, ...]) -> None:
    command = call.context.retry_command(MANIFESTS_SOURCE, selector=entry.selector)

    live = get_if_exists(api, entry.path)
    if live is None:
        can_expire = entry.kind.kind == "Job"
        if not can_expire:
            retry = f"stop what deletes it, then: {command}"
            call.partial(str(entry), reason="it is missing at the end of the undo", retry=retry)
        return

    unmade = [path for path in revertible_fields(entry, desired, live) if path in paths]
    if not unmade:
        return

    what = f"{join_truncated(unmade, _MAX_LISTED_FIELDS)} of {entry}"
    if managers := ", ".join(sorted({manager for path in unmade if (manager := last_writer(live, path))})):
        retry = f"change it where {managers} gets it from, or pause that program; then: {command}"
        call.partial(what, reason=f"it differs again, and its field manager is {managers}", retry=retry)
    else:
        retry = f"look for a mutating webhook, then: {command}"
        call.partial(what, reason="the API server has stored another value", retry=retry)


def _confirm_deletion(api: KubeApi, call: StepCall, name: str, path: str) -> None:
    live = get_if_exists(api, path)
    if live is None or fields.at(live, "metadata", "deletionTimestamp"):
        return

    manager = last_writer(live, "") or "another program"
    call.partial(
        f"the deletion of {name}",
        reason=f"it was created again, and its field manager is {manager}",
        retry=f"remove it where {manager} gets it from, then delete it with kubectl",
    )


def last_writer(live: Object, path: str) -> str:
    """Return the field manager other than drkit that has a field, or else the last one that wrote to the object.

    A field that was removed has no manager. The result is empty if only drkit has written the object.

    Args:
        path: as ``object_diff`` writes it, such as ``spec.containers[name=web].image``.
    """
    keys = [key for match in _KEY_IN_PATH.finditer(path) if (key := match["quoted"] or match["plain"])]

    def rank(entry: Object) -> tuple[bool, str]:
        managed = json.dumps(entry.get("fieldsV1"))
        has_field = all(f'"f:{key}"' in managed for key in keys)
        return has_field, fields.text(entry, "time")

    entries = [
        entry
        for entry in fields.items(live, "metadata", "managedFields")
        if entry.get("manager") != FIELD_MANAGER and entry.get("subresource") != "status"
    ]
    return fields.text(max(entries, key=rank, default=None), "manager")

"""Have an undo bring back what was deleted together with its subject, and what that cannot work without.

A dump needs the workload of its server. A workload needs its claims, Secrets, ConfigMaps and Services. A
CloudNativePG Cluster needs its Secrets, or the operator would generate a password that no application knows. A custom
object needs its CustomResourceDefinition.

Kubernetes itself deletes the objects of a CustomResourceDefinition with it, and any object with its owner.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.resources import CLAIMS, CLUSTERS, SECRETS, TypedObject
from drkit.cluster.workloads.cluster_pods import SERVER_KINDS, WORKLOAD_KINDS, expected_pods
from drkit.cluster.workloads.database_clients import secret_names
from drkit.cluster.workloads.pod_specs import selects
from drkit.common.values import Ref
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.resolve_request import backups_of_source
from drkit.sources.commands.workload_pod import find_workloads
from drkit.sources.objects.restore.backed_up_objects import (
    BackedUpObjects,
    entire_namespaces,
    object_selectors,
    read_objects,
)
from drkit.sources.objects.restore.running_cluster import find_differences
from drkit.sources.objects.restore.selection import config_selectors, object_selector
from drkit.steps.base import RestoreContext
from drkit.target.gate.data_users import claims_of
from drkit.target.live_objects import MANIFESTS_SOURCE, AlsoDeleted, LiveObjects

_DEFINITION = "CustomResourceDefinition"


def require_deleted_objects(backups: Backups, context: RestoreContext) -> None:
    """Raise ``AlsoDeleted`` for something that the plan needs, and that only a backup has."""
    is_clone = bool(context.request.namespaces)
    if is_clone:
        return

    for source, location in context.data_locations().items():
        if location.server and location.server.namespace not in context.plan.namespaces:
            _require_server(backups, context, location.server, source)

    if object_selectors(context.request):
        _require_references(backups, context)


def _require_server(backups: Backups, context: RestoreContext, server: Ref, dump: str) -> None:
    live = context.shared(LiveObjects)
    if any(find_workloads(server, lambda path: live.get(server.namespace, path))):
        return

    # A dump does not record the kind of its workload, but the objects of its time do.
    dumped = context.catalog.find(context.plan.point_of(dump)).created
    exports = [choice for choice in backups_of_source(backups, MANIFESTS_SOURCE) if choice.point.created <= dumped]

    for export in backups.archives(exports[:1]).values():
        for kind, obj in read_objects(context.vaults, export, warn=lambda _: None):
            if kind.kind in SERVER_KINDS and fields.namespaced_name(obj) == server:
                raise AlsoDeleted(f"the workload {server}", object_selector(kind, *server))


def _require_references(backups: Backups, context: RestoreContext) -> None:
    created = list(_list_created(context))
    if not created:
        return

    objects = context.shared(BackedUpObjects)
    live = context.shared(LiveObjects)
    selected = {entry.selector for entry in objects.load().entries}
    is_related = _relation_to(created)
    missing = {}

    for kind, obj in read_objects(context.vaults, objects.source, warn=lambda _: None):
        ref = Ref(*fields.namespaced_name(obj))
        selector = object_selector(kind, *ref)

        if selector in selected or not is_related(kind, obj) or restorable.skip_reason(obj, kind):
            continue

        has_namespace = ref.namespace in {"", *context.plan.namespaces} or live.has_namespace(ref.namespace)
        if not has_namespace or live.get(ref.namespace, kind.object_path(*ref)):
            continue

        # A claim comes back with its files.
        volume = f"volumes/{ref}"
        has_files = restorable.is_claim(obj) and bool(backups_of_source(backups, volume))
        if has_files and volume not in context.request.only:
            selector = volume

        missing[selector] = f"the {kind.kind} {ref}"

    if missing:
        raise AlsoDeleted(", ".join(missing.values()), *missing)


def _list_created(context: RestoreContext) -> Iterator[TypedObject]:
    """Yield the missing objects that the request names. An entire namespace has all that they need."""
    objects = context.shared(BackedUpObjects).load()
    complete = entire_namespaces(context.request)

    for entry, live, _paths in find_differences(context):
        if live is None and entry.namespace not in complete:
            yield entry.kind, objects.load_raw(entry)


def _relation_to(created: Sequence[TypedObject]) -> Callable[[Resource, Object], bool]:
    """Return a test for the objects that the created ones need, or that were deleted with them."""
    references = {selector for _kind, obj in created for selector in _references_of(obj)}
    pods = [pod for kind, obj in created if kind.kind in SERVER_KINDS for pod in expected_pods(obj)]
    uids = {fields.text(obj, "metadata", "uid") for _kind, obj in created}
    needed_definitions = {kind.full_name for kind, _obj in created}
    created_definitions = {fields.name(obj) for kind, obj in created if kind.kind == _DEFINITION}

    def is_related(kind: Resource, obj: Object) -> bool:
        is_referenced = object_selector(kind, *fields.namespaced_name(obj)) in references
        is_their_service = kind.kind == "Service" and any(selects(obj, pod) for pod in pods)
        is_their_definition = kind.kind == _DEFINITION and fields.name(obj) in needed_definitions
        is_owned = any(owner["uid"] in uids for owner in fields.items(obj, "metadata", "ownerReferences"))
        is_defined = kind.full_name in created_definitions

        return is_referenced or is_their_service or is_their_definition or is_owned or is_defined

    return is_related


def _references_of(obj: Object) -> set[str]:
    if (fields.api_group(obj), obj["kind"]) == (CLUSTERS.group, CLUSTERS.kind):
        return {object_selector(SECRETS, fields.namespace(obj), name) for name in secret_names(obj)}
    if obj["kind"] not in WORKLOAD_KINDS:
        return set()

    claims = {claim for pod in expected_pods(obj) for claim in claims_of(pod)}
    return config_selectors(obj) | {object_selector(CLAIMS, *claim) for claim in claims}

"""Find the database servers that an undo cannot dump, because they crash, are stopped or have a damaged table.

An undo usually saves a dump of the live data, and loads the backup through the running server. A *broken* server is
stopped instead. The files of its volume are saved, and its data directory is emptied. It then starts as a new server
and gets the dump, as it does after its namespace was deleted.

A broken cluster of CloudNativePG is created again on new volumes, and its old ones are kept.

Both replace all databases of the server, so the request must name them all.
"""

from collections.abc import Collection, Mapping
from functools import partial

from drkit.cluster import cnpg
from drkit.cluster.kube import fields
from drkit.cluster.kube.resources import CLUSTERS
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import PreflightFailed
from drkit.common.values import Ref
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.resolve_request import backups_of_source
from drkit.sources.commands.workload_pod import find_workloads
from drkit.sources.dump_parts import parts_of_dump
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.restore.running_cluster import find_differences
from drkit.sources.volumes.details import VolumeDetails
from drkit.steps.base import RestoreContext, Step
from drkit.target.gate.keeper import is_server_held
from drkit.target.live_objects import MANIFESTS_SOURCE, AlsoNeeded, LiveObjects
from drkit.vault.points.applications import is_among


def find_broken_servers(backups: Backups, context: RestoreContext, failed_dumps: Collection[str]) -> dict[str, str]:
    """Return why its server is broken, for each such dump of the plan and for the volumes with the server's files.

    Args:
        failed_dumps: the sources that this undo has tried to save, without success.

    Raises:
        AlsoNeeded: the request must also name the server's volume, or the workload that is scaled to zero.
        PreflightFailed: the server cannot be replaced without changing more than the request names.
    """
    loads_by_server: dict[Ref, list[Step]] = {}
    loads_by_cluster: dict[Ref, list[Step]] = {}
    for step in context.plan.steps:
        location = step.data_location(context)
        if location and location.server:
            loads_by_server.setdefault(location.server, []).append(step)
        elif location and location.cluster:
            loads_by_cluster.setdefault(location.cluster, []).append(step)

    broken: dict[str, str] = {}
    for server, loads in loads_by_server.items():
        if reason := _find_reason(context, server, loads, failed_dumps):
            volumes = _require_replaceable(backups, context, server, loads, reason)
            backups.warnings += _offer_smaller_undo(context, server)
            broken |= dict.fromkeys((*volumes, *(load.source for load in loads)), reason)

    for cluster, loads in loads_by_cluster.items():
        if reason := _find_reason_of_cluster(context, cluster, loads, failed_dumps):
            _require_entire_server(context, cluster, loads[0], reason)
            if f"{MANIFESTS_SOURCE}/{cluster.namespace}" not in context.request.only:
                raise AlsoNeeded(reason, f"{MANIFESTS_SOURCE}/{cluster.namespace}")

            broken |= dict.fromkeys((load.source for load in loads), reason)

    return broken


def _offer_smaller_undo(context: RestoreContext, server: Ref) -> list[str]:
    """Name the undo of only the workload, if its template is reverted too. A bad image says nothing about the data."""
    differences = find_differences(context) if server.namespace in context.plan.namespaces else ()

    return [
        f"if only the image or the settings of {server} are wrong, this keeps its newer data:"
        f" drkit undo {server.namespace}/{entry.kind.kind.lower()}/{server.name}"
        for entry, _live, paths in differences
        if Ref(entry.namespace, entry.name) == server and any(path.startswith("spec.template") for path in paths)
    ]


def _find_reason_of_cluster(
    context: RestoreContext, cluster: Ref, loads: list[Step], failed_dumps: Collection[str]
) -> str:
    live = context.shared(LiveObjects)
    if context.request.new_name:
        return ""

    if not live.get(cluster.namespace, CLUSTERS.object_path(*cluster)):
        # The clients of its other databases would start on empty ones.
        _require_all_databases(context, cluster, loads[0], f"{cluster} was deleted")
        return ""

    if any(load.source in failed_dumps for load in loads):
        return f"the dump of {cluster} fails"
    if cnpg.has_ready_instance(live.api, cluster):
        return ""

    reason = f"no instance of {cluster} is ready"
    if unready := [node.name for node in NodeView.read_all(live.api) if not node.ready]:
        raise PreflightFailed(f"{reason}, and neither is the node {unready[0]}", "repair that first: drkit restore")
    return reason


def _find_reason(context: RestoreContext, server: Ref, loads: list[Step], failed_dumps: Collection[str]) -> str:
    live = context.shared(LiveObjects)
    first = loads[0]

    workload = next(find_workloads(server, partial(live.get, server.namespace)), None)
    if workload is None or context.request.new_name:
        return ""

    # An interrupted undo has stopped the server, which may have been healthy. It is replaced only if that is possible.
    if is_server_held(live.api, server, first.source):
        has_files = bool(_requested_volumes(context, first.source))
        is_replaceable = has_files and not context.request.keep_added and not first.databases_not_loaded(context)
        return f"{server} was stopped by an earlier undo" if is_replaceable else ""

    if fields.at(workload, "spec", "replicas") == 0:
        reason = f"{server} is scaled to zero"
        selector = f"{MANIFESTS_SOURCE}/{server.namespace}/{workload['kind']}/{server.name}"
        if not _restores_object(context, server, workload["kind"]):
            raise AlsoNeeded(reason, selector)
        return reason

    if any(load.source in failed_dumps for load in loads):
        return f"the dump of {server} fails"

    reason = first.reason_not_to_dump(context)
    return f"{server} does not work: {'; '.join(reason.splitlines())}" if reason else ""


def _restores_object(context: RestoreContext, workload: Ref, kind: str) -> bool:
    if workload.namespace not in context.plan.namespaces:
        return False

    entries = context.shared(BackedUpObjects).load().entries
    return any((entry.kind.kind, Ref(entry.namespace, entry.name)) == (kind, workload) for entry in entries)


def _require_all_databases(context: RestoreContext, server: Ref, load: Step, reason: str) -> None:
    if others := ", ".join(sorted(load.databases_not_loaded(context))):
        raise PreflightFailed(
            f"{reason}; it can only be replaced entirely, and it has other databases too: {others}",
            f"to restore all its databases: drkit undo {server}",
        )


def _require_entire_server(context: RestoreContext, server: Ref, load: Step, reason: str) -> None:
    _require_all_databases(context, server, load, reason)

    if context.request.keep_added:
        raise PreflightFailed(f"{reason}; it can only be replaced entirely", "repeat the command without --keep-added")


def _require_replaceable(
    backups: Backups, context: RestoreContext, server: Ref, loads: list[Step], reason: str
) -> Collection[str]:
    """Return the volumes with the server's files, or raise the reason why the undo must not remove those."""
    first = loads[0]
    _require_entire_server(context, server, first, reason)

    requested = _requested_volumes(context, first.source)
    location = first.data_location(context)
    for claim in location.claims if location else ():
        if f"volumes/{claim}" not in requested:
            _ask_for_volume(backups, context, f"volumes/{claim}", reason)

    if not requested:
        raise PreflightFailed(
            f"{reason}; no volume of the request is known to have its files",
            f"undo its entire namespace: drkit undo {server.namespace}\n"
            "if its data is in no volume, delete the workload first",
        )

    return requested


def _requested_volumes(context: RestoreContext, source: str) -> Mapping[str, VolumeDetails]:
    volumes = {name: VolumeDetails.of(entry) for name, entry in context.sources.items() if entry.kind == "volumes"}

    return {
        name: volume
        for name, volume in volumes.items()
        if any(is_among(source, parts_of_dump(dump)) for dump in volume.dumps)
    }


def _ask_for_volume(backups: Backups, context: RestoreContext, volume: str, reason: str) -> None:
    """Have the request grow by a volume that has only the server's files. Its other files need the user's word."""
    choices = backups_of_source(backups, volume)
    if not choices or volume in context.sources:
        raise PreflightFailed(
            f"{reason}; its files cannot be saved, because backups do not have them in {volume}",
            "copy what you need from that claim, delete the workload and the claim, and undo the namespace",
        )

    if VolumeDetails.of(backups.archives(choices[:1])[volume]).has_only_dumped:
        raise AlsoNeeded(reason, volume)

    raise PreflightFailed(
        f"{reason}; its files share {volume} with others",
        f"to restore that volume too: {context.request.command} {volume}",
    )

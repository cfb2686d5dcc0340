"""Deleting the provider resources that a restore created, for ``drkit restore teardown`` and at the end of a rehearsal.

Running machines that are in production are never deleted, and no option overrides that. The user has to power them off
first, which shows the effect and can be reverted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from ipaddress import ip_address

from drkit.cluster import health_urls
from drkit.common.errors import DrkitError, PreflightFailed, TargetNotEmpty
from drkit.common.progress import Confirm, Reporter
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.config.sections import Server
from drkit.restore.cutover.delete_resources import DeletedResources, delete_resources
from drkit.restore.cutover.fencing import Fence
from drkit.restore.cutover.remove_cluster import RemoveNewCluster, has_released_pods
from drkit.restore.cutover.update_dns import UpdateDns
from drkit.restore.engine.open_backups import open_backups
from drkit.restore.engine.previous_runs import find_destroyable, read_previous, read_restore
from drkit.restore.engine.request_checks import get_target
from drkit.restore.engine.revert import check_revert, revert
from drkit.sources.kinds import kind_of
from drkit.steps.leftovers import KEPT_FOR
from drkit.steps.policies import Operation
from drkit.steps.repair import REPAIR_JOURNALS
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import RestoreHistory, StatusEntry, record_status
from drkit.steps.restore_summaries import RestoreSummary, RunStatus, journal_paths, read_summaries, restore_time
from drkit.steps.results import UnrestoredItem
from drkit.steps.target_lock import lock_target
from drkit.target.machines import ip_family
from drkit.target.providers import factory, naming
from drkit.target.providers.base import Provider, ResourceResult
from drkit.vault.points.model import Point
from drkit.vault.site import Site

_REINSTALL_HINT = "reinstall them (or: k3s-uninstall.sh; rm /etc/rancher/node/password /etc/drkit/restore*)"
_MOVE_IS_GIVEN_UP = "; the old cluster serves again, without anything that was written to the new one"


class DestroyedRestore(Value):
    """The result of ``drkit restore teardown``."""

    restore: str
    resources: tuple[ResourceResult, ...]
    unrestored: tuple[UnrestoredItem, ...] = ()
    """What does not work again after a repair was taken back."""


def tear_down(site: Site, target: str, confirm: Confirm, reporter: Reporter) -> DestroyedRestore:
    """Delete what the last restore to a target created, and revert its changes to other resources. Idempotent.

    If that restore is an unfinished move, the old cluster serves again.

    Raises:
        PreflightFailed: there is no such restore, or it used the user's own machines and is no such move.
        TargetNotEmpty: a restore to the target is running, or the restored cluster is in production.
    """
    config = site.config
    settings = get_target(site.config, target)

    restores = read_previous(config, target, strict=True)
    summary = find_destroyable(restores)
    if summary is None:
        raise PreflightFailed(f"no restore to {target} was started on this machine, so its resources are unknown")

    # A later restore may have fenced the old machines, which then must stay off.
    is_move = summary.plan.request.operation == Operation.MOVE
    gives_up_move = is_move and not summary.succeeded and summary is restores[0]

    has_own_machines = bool(settings.servers) and not settings.creates_machines
    if has_own_machines and not gives_up_move:
        raise PreflightFailed(
            f"the machines of {target} are your own: drkit does not delete machines that it did not create",
            f"{_REINSTALL_HINT}, then restore; or continue with --resume",
        )

    provider = factory.create_provider(config, target, reporter)
    restore_id = summary.restore_id
    if has_own_machines:
        _require_not_serving(config, summary)
    else:
        require_unused(config, provider, restore_id, lambda: read_points(site, reporter))

    if not (summary.expires or summary.removed):  # a rehearsal or a repeated teardown needs no confirmation
        removal = "this gives up the move" if has_own_machines else _describe_deletion(summary)
        confirm(removal + (_MOVE_IS_GIVEN_UP if gives_up_move else ""))

    # Other restores need neither the vaults nor a journal that this version can read.
    may_have_newer_files = has_released_pods(summary.started_steps) and not summary.expires
    if (gives_up_move and not summary.removed) or (may_have_newer_files and provider.running_machines(restore_id)):
        require_unused(config, provider, restore_id)  # the restore may have finished while the user was at the prompt
        resources = _revert_rebuild(site, summary, reporter)
    else:
        with lock_target(config.cluster.name, target):
            resources = destroy_restore(config, provider, restore_id)

    if has_own_machines:
        reporter.warn(f"before the next restore to the machines of {target}, {_REINSTALL_HINT}")
    return DestroyedRestore(restore=restore_id, resources=resources)


def _revert_rebuild(site: Site, summary: RestoreSummary, reporter: Reporter) -> tuple[ResourceResult, ...]:
    backups = open_backups(site, RestoreRequest(), reporter)
    backups.add_recovered(summary.recovered_points)

    history = revert(backups, read_restore(summary.path), [RemoveNewCluster(old_records=summary.old_records)])
    return _deleted_resources(history)


def _deleted_resources(history: RestoreHistory) -> tuple[ResourceResult, ...]:
    return tuple(resource for result in history.results_of(DeletedResources) for resource in result.resources)


def find_revertible_repair(config: Config, target: str) -> RestoreSummary | None:
    """Return the repair that a teardown means: the last one, unless a rebuild has followed it.

    With a ``target``, only an unfinished repair counts. A script that removes a rehearsal must not revert another.
    """
    repair = next((run for run in read_previous(config, REPAIR_JOURNALS) if run.has_changes), None)
    if repair is None:
        return None

    later = [run for run in read_previous(config) if run.restore_id > repair.restore_id]
    is_superseded = any(run.plan.machines and not run.plan.request.temporary for run in later)
    is_meant = not target or (target == repair.plan.target and not (repair.succeeded or repair.removed))

    # A prune deletes what the repair has set aside.
    is_too_old = (
        repair.succeeded and repair.last_active is not None and datetime.now(UTC) - repair.last_active > KEPT_FOR
    )

    return repair if is_meant and not (is_superseded or is_too_old) else None


def revert_repair(site: Site, repair: RestoreSummary, confirm: Confirm, reporter: Reporter) -> DestroyedRestore:
    """Give the replaced nodes and the previous datastore their place back. Idempotent.

    Raises:
        PreflightFailed: that is not possible. Nothing was changed.
    """
    if repair.removed:
        return DestroyedRestore(restore=repair.restore_id, resources=())

    history = read_restore(repair.path)
    backups = open_backups(site, RestoreRequest(), reporter)
    check_revert(backups, history)

    confirm(
        f"this takes back the repair {repair.restore_id}: every application may be interrupted, and has its state"
        " from before the repair afterwards; the files from after the repair are saved first"
    )
    earlier_entries = len(history.entries)
    history = revert(backups, history)

    statuses = [entry for entry in history.entries[earlier_entries:] if isinstance(entry, StatusEntry)]
    unrestored = tuple(item for status in statuses for item in status.unrestored)
    return DestroyedRestore(restore=repair.restore_id, resources=_deleted_resources(history), unrestored=unrestored)


def _describe_deletion(summary: RestoreSummary) -> str:
    return (
        f"this deletes everything that restore {summary.restore_id} created on {summary.plan.target}, including"
        " its machines and their disks, and reverts its changes to DNS and load balancer"
    )


def _require_not_serving(config: Config, move: RestoreSummary) -> None:
    """Raise ``TargetNotEmpty`` if a health URL answers although the move has shut down the old cluster."""
    if move.destroyed or Fence().id not in move.completed_steps:
        return

    if answers := ", ".join(map(str, health_urls.probe_health_urls(config.health_or(move.plan.sites)))):
        raise TargetNotEmpty(
            f"the new cluster is in production: {answers} answers",
            f"finish the move: drkit restore --to {move.plan.target} --resume; to give up all data written since, stop"
            " k3s and its containers on the new machines (k3s-killall.sh), then run the command again",
        )


def destroy_restore(config: Config, provider: Provider, restore_id: str) -> tuple[ResourceResult, ...]:
    """Delete a restore's resources. It can then no longer be resumed. The caller holds the target's lock."""
    # Checked under the lock: the restore may have finished while the user was at the prompt.
    require_unused(config, provider, restore_id)

    # In the journal, DESTROYED means that the deletion has started, and REMOVED that it is complete.
    summary = _find_summary(restore_id)
    if summary:  # there is none if another machine started the restore
        record_status(summary, RunStatus.DESTROYED)

    resources = delete_resources(config, provider, restore_id, summary.old_records if summary else ())
    if summary:
        record_status(summary, RunStatus.REMOVED)

    return resources


def _find_summary(restore_id: str) -> RestoreSummary | None:
    return next(read_summaries(path for path in journal_paths() if path.stem == restore_id), None)


def read_points(site: Site, reporter: Reporter) -> Iterable[Point]:
    """Return the recovery points for ``require_unused``, or none if the vaults cannot be read."""
    try:
        return site.read_catalog().points
    except DrkitError as error:
        reporter.warn(f"could not check whether these machines have been backed up: {error.message}")
        return ()


def require_unused(
    config: Config, provider: Provider, restore_id: str, points: Callable[[], Iterable[Point]] | None = None
) -> None:
    """Check that the machines of a restore are powered off or show no sign of being in production.

    Args:
        points: lists the recovery points; called only if there is no other sign.

    Raises:
        TargetNotEmpty: the machines are in production.
        ProviderFailed: the provider does not respond.
    """
    servers = provider.running_machines(restore_id)
    if not servers:
        return

    reason = next(_signs_of_use(config, restore_id, servers), "")
    if not reason and points:
        reason = _describe_backup_of(restore_id, servers.keys(), points())

    if reason:
        raise TargetNotEmpty(
            f"restore {restore_id} is in production and was not deleted: {reason}",
            f"to delete it with all data written since: back it up, power off {', '.join(sorted(servers))} at the"
            " provider (hcloud server poweroff NAME), then run the command again",
        )


def _signs_of_use(config: Config, restore_id: str, servers: Mapping[str, frozenset[str]]) -> Iterator[str]:
    """Yield the signs of production, cheapest first. ``servers`` has the addresses of each running machine."""
    summary = _find_summary(restore_id)

    # These two signs count even if no health URL answers: a production cluster that is down still has the newest data.
    if summary and summary.succeeded and not summary.expires:
        yield "it finished, and its machines are running"
    if summary and UpdateDns().id in summary.completed_steps:  # volumes may load for hours after that
        yield "it has moved the traffic, and its machines are running"

    if config.cluster.restored_by == restore_id:
        yield "drkit.yaml protects its machines"
    for server in config.cluster.servers:
        if machine := _find_rehearsal_machine(server, restore_id, servers):
            yield f"cluster.servers lists its machine {machine}"

    addresses = frozenset[str]().union(*servers.values())
    checks = config.health_or(summary.plan.sites if summary else ())
    for answer in health_urls.probe_health_urls(checks):
        # Once the old cluster is fenced, an answer from a load balancer or CDN comes from this one.
        if answer.address in addresses or (summary and Fence().id in summary.completed_steps):
            yield f"{answer} answers"


def _find_rehearsal_machine(server: Server, restore_id: str, machines: Mapping[str, frozenset[str]]) -> str:
    """Return the machine of a rehearsal that an entry of ``drkit.yaml`` means, or an empty string.

    The nodes' names and private addresses prove nothing, because the live cluster has the same ones.
    """
    address = server.address or ""
    is_public = bool(ip_family(address)) and ip_address(address).is_global

    for name, addresses in machines.items():
        is_listed = server.name == name or (is_public and address in addresses)
        if is_listed and name.endswith(naming.short_id(restore_id)):
            return name

    return ""


def _describe_backup_of(restore_id: str, machines: Collection[str], points: Iterable[Point]) -> str:
    """Name a point that has backed up one of the machines since the restore started; empty if there is none."""
    summary = _find_summary(restore_id)
    if summary and summary.lets_old_cluster_run and Fence().id not in summary.completed_steps:  # it has the same names
        return ""

    started = restore_time(restore_id)
    for point in points:
        nodes = {kind_of(source).restorer.node_of(source) for source in point.sources if source.ok}
        if started and point.created > started and nodes.intersection(machines):
            return f"backup {point.id} is of its machines"

    return ""

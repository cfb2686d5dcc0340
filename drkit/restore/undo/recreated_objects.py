"""Notice that a namespace or a CloudNativePG Cluster was lost, and that a program such as Flux has created it again.

The new one has the old name and none of the data, and backups since then have that empty state. An undo without a time
therefore goes back to before the new one was created, for the objects and the data alike.

A recreation is no loss if drkit has restored the cluster or the namespace since, or if the user has accepted the
shrinkage. Nor is it one after some days of backups that have reported none.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, list_if_served
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.views.postgres import PostgresView
from drkit.common.errors import NoSuchPoint, SourceFailed, UsageError
from drkit.config.sections import LIVE_TARGET
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.previous_runs import read_previous
from drkit.restore.engine.resolve_request import backups_of_source, read_contents
from drkit.sources.kinds import KINDS, find_kind
from drkit.steps.request import RestoreRequest
from drkit.vault.points.model import Point, regular_points
from drkit.vault.points.selection import is_selected

RECENT = timedelta(days=3)
"""How long a recreation counts as a loss without any shrinkage, and how long before it the backups are searched."""
_IN_CLUSTER = re.compile(r"[^/]+/[^/]+/[^/]+/")
"""The start of a source's name if its data is in a Cluster: KIND/NAMESPACE/CLUSTER/."""


@dataclass(frozen=True, kw_only=True)
class Recreation:
    """A live object that is younger than a backup of its name."""

    namespace: str
    cluster: str = ""
    """The name of a CloudNativePG Cluster. Empty if the object is the namespace."""
    created: datetime

    @property
    def prefixes(self) -> tuple[str, ...]:
        """How the names of the sources with its data start."""
        parent = f"{self.namespace}/{self.cluster}" if self.cluster else self.namespace
        return tuple(f"{kind}/{parent}/" for kind in KINDS)

    def __str__(self) -> str:
        return f"Cluster {self.namespace}/{self.cluster}" if self.cluster else f"namespace {self.namespace}"


def find_recreation(backups: Backups, request: RestoreRequest) -> Recreation | None:
    """Return the earliest recreation that has cost what a resolved request names, or None.

    Raises:
        UsageError: the request also names a namespace that was not lost. That would go back to the same time.
    """
    try:
        recreations = [*_recreated_namespaces(backups, request), *_recreated_clusters(backups, request)]
    except SourceFailed as error:
        backups.warnings.append(f"cannot check whether the namespace was lost and created again: {error.message}")
        return None

    points = regular_points(backups.catalog.points)
    losses = [
        recreation
        for recreation in recreations
        if is_open_loss(recreation, points, backups.config.cluster.restored_by, datetime.now(UTC))
        and not _is_undone(backups, recreation)
    ]
    earliest = min(losses, key=lambda recreation: recreation.created, default=None)

    unaffected = sorted(_namespace_selectors(request.only).keys() - {loss.namespace for loss in losses})
    if earliest and unaffected:
        raise UsageError(
            f"{earliest} was lost and created again, so it needs an earlier backup than {', '.join(unaffected)}",
            "undo each namespace by itself, or choose one time for all with --at",
        )

    return earliest


def is_open_loss(recreation: Recreation, points: Sequence[Point], restored_by: str, now: datetime) -> bool:
    """Return whether the backups show a recreation as a loss that the user has yet to deal with.

    Args:
        points: newest first.
        restored_by: the id of the restore that has built the live cluster, if one has.
    """
    earlier = [point for point in points if point.created < recreation.created]
    later = [point for point in points if point.created >= recreation.created]
    if not earlier or earlier[0].summary.restored_by != restored_by:
        return False

    if any(loss.source.startswith(recreation.prefixes) for point in later for loss in point.shrinkage):
        return True

    # A point's summary also has the shrinkage that was accepted.
    reported = (loss for point in later for loss in point.summary.shrinkage)
    is_accepted = any(loss.source.startswith(recreation.prefixes) for loss in reported)
    return not is_accepted and (not later or now - recreation.created < RECENT)


def _recreated_namespaces(backups: Backups, request: RestoreRequest) -> Iterator[Recreation]:
    selectors = _namespace_selectors(request.only)
    if not selectors:
        return

    for namespace in _list_live(backups, "/api/v1/namespaces"):
        name = fields.name(namespace)
        created = fields.creation_time(namespace)

        if name in selectors and _had_namespace(backups, request, selectors[name], before=created):
            yield Recreation(namespace=name, created=created)


def _namespace_selectors(selectors: Sequence[str]) -> dict[str, str]:
    """Return the selector of each namespace whose objects are selected in full, by the namespace's name."""
    names = {selector: find_kind(selector).restorer.entire_namespace(selector) for selector in selectors}
    return {name: selector for selector, name in names.items() if name}


def _had_namespace(backups: Backups, request: RestoreRequest, selector: str, *, before: datetime) -> bool:
    """Return whether the selected namespace is in a backup that had ended before a time."""
    history = backups_of_source(backups, find_kind(selector).restorer.source_selector(selector))
    earlier = [choice for choice in history if (choice.source.ended or choice.point.created) < before]
    candidates = [choice for choice in earlier if earlier[0].point.created - choice.point.created < RECENT]

    # Reading the exports is slow, so rule out first what the catalog can.
    has_later_backups = len(earlier) < len(history)
    has_shrinkage = any(point.shrinkage for point in backups.catalog.points)
    if has_later_backups and not has_shrinkage and datetime.now(UTC) - before >= RECENT:
        return False

    only_namespace = request.replace(only=(selector,))
    return any(not isinstance(read_contents(backups, only_namespace, choice), NoSuchPoint) for choice in candidates)


def _recreated_clusters(backups: Backups, request: RestoreRequest) -> Iterator[Recreation]:
    selected = [
        (source.name, source.ended or point.created)
        for point in backups.catalog.points
        for source in point.stored_sources
        if _IN_CLUSTER.match(source.name) and is_selected(source, request.only)
    ]
    if not selected:
        return

    for cluster in _list_live(backups, PostgresView.resource.path):
        namespace, name = fields.namespaced_name(cluster)
        recreation = Recreation(namespace=namespace, cluster=name, created=fields.creation_time(cluster))

        prefixes = recreation.prefixes
        had_data = any(source.startswith(prefixes) and ended < recreation.created for source, ended in selected)
        if had_data:
            yield recreation


def _list_live(backups: Backups, path: str) -> list[Object]:
    api = connect_cluster(backups.config.cluster)
    objects = list_if_served(api, path) if api else ()
    return [obj for obj in objects if not fields.at(obj, "metadata", "deletionTimestamp")]


def _is_undone(backups: Backups, recreation: Recreation) -> bool:
    """Return whether a restore from this machine has created the object, or has filled it since."""
    for summary in read_previous(backups.config, LIVE_TARGET):
        if not (summary.succeeded and summary.last_active):
            continue
        if summary.last_active < recreation.created:
            return False

        plan = summary.plan
        is_in_place = not (plan.request.new_name or plan.request.namespaces or plan.request.paths)
        has_data = any(planned.source.startswith(recreation.prefixes) for planned in plan.sources)
        is_filled = has_data if recreation.cluster else recreation.namespace in _namespace_selectors(plan.request.only)
        if is_in_place and is_filled:
            return True

    return False

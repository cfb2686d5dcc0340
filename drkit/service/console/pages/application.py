"""The history of one application: its recovery points, its size over time, and its restores.

The web console sends this request to its *worker*, the process that has the keys and runs ``answer``.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator, Sequence
from typing import ClassVar

from drkit.common.values import Timestamp, Value
from drkit.config.sections import CLUSTER, DATABASES
from drkit.restore.engine.listing import ListedRestore, list_restores
from drkit.service.console.request import ConsoleCall, ConsoleRequest, Name
from drkit.sources.kinds import content_of
from drkit.steps.restore_summaries import journal_paths
from drkit.vault.points.applications import is_among
from drkit.vault.points.descriptor import RESTORED, Shrinkage
from drkit.vault.points.model import Point

_MAX_JOURNALS = 100


class ApplicationPoint(Value):
    """A recovery point that has some of an application's sources.

    Attributes:
        only: what an undo of its own data has to select, if the point has only databases and no Kubernetes objects.
        shrinkage: the losses of data that it shows, and the unaccepted ones of earlier points.
        total_size: the bytes of all its sources at that time, also of those that other points have.
    """

    id: str
    created: Timestamp
    sources: tuple[str, ...]
    failed: tuple[str, ...]
    shrinkage: tuple[Shrinkage, ...]
    is_verified: bool
    note: str
    only: str
    total_size: int


class ApplicationHistory(Value):
    """Both lists start with the newest."""

    points: tuple[ApplicationPoint, ...]
    restores: tuple[ListedRestore, ...]

    @property
    def losses(self) -> list[Shrinkage]:
        """One for each source that has shrunk."""
        return list({loss.source: loss for point in self.points for loss in point.shrinkage}.values())


class ShowApplication(ConsoleRequest[ApplicationHistory]):
    """The history of the application with this ``name``, whose sources are among ``parts`` or ``used``."""

    activity: ClassVar = "Reading the vaults"

    name: Name
    parts: tuple[Name, ...]
    used: tuple[Name, ...] = ()

    def answer(self, call: ConsoleCall) -> ApplicationHistory:
        site = call.site()

        oldest_first = list(list_points(reversed(site.read_catalog().points), self.parts, self.used))
        restores = list_restores(site.config.cluster.name, journal_paths()[:_MAX_JOURNALS])
        return ApplicationHistory(
            points=tuple(reversed(oldest_first)), restores=tuple(filter(self._concerns, restores))
        )

    def _concerns(self, restore: ListedRestore) -> bool:
        own = (*self.parts, *self.used, f"manifests/{self.name}", f"manifests/{self.name}/")
        return any(is_among(name, own) for name in restore.selection)


def list_points(oldest_first: Iterable[Point], own: Sequence[str], used: Sequence[str]) -> Iterator[ApplicationPoint]:
    """Yield the points that have any of an application's own sources, or of those that it uses elsewhere."""
    parts = (*own, *used)
    sizes: dict[str, int] = {}
    losses: dict[str, Shrinkage] = {}

    for point in oldest_first:
        stored = {entry.name: entry.size for entry in point.restorable_sources if is_among(entry.name, parts)}
        failed = {entry.name for entry in point.summary.sources if not entry.ok and is_among(entry.name, parts)}
        if not (stored or failed):
            continue

        sizes |= stored
        losses = {loss.source: loss for loss in point.shrinkage} | losses  # the first loss has the best backup
        yield ApplicationPoint(
            id=point.id,
            created=point.created,
            sources=tuple(stored),
            failed=tuple(sorted(failed)),
            shrinkage=tuple(loss for source, loss in losses.items() if source in stored),
            is_verified=bool(stored) and stored.keys() <= point.verification_times(RESTORED).keys(),
            note="saved before an undo" if point.summary.before_undo else point.summary.note,
            only=_select_databases(point, stored.keys() - used),
            total_size=sum(sizes.values()),
        )


def _select_databases(point: Point, sources: Iterable[str]) -> str:
    data = [name for name in sources if content_of(name)]
    has_only_databases = point.has_group(DATABASES) and not point.has_group(CLUSTER)
    return posixpath.commonpath(data) if data and has_only_databases else ""

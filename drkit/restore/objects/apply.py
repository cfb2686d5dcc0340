"""Apply objects server-side, phase by phase, concurrently and with retries.

Objects that already match are skipped, so an interrupted run can be repeated. A rejected object does not block the
others; all failures are reported at the end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.manifests.order import Phase
from drkit.restore.objects import awaited, outcome
from drkit.restore.objects.put import Putting
from drkit.restore.objects.rounds import settle
from drkit.restore.objects.there import There

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from drkit.cluster.kube import Api, Object
    from drkit.restore.objects.gather import Entry, Gathered
    from drkit.restore.objects.outcome import Applied
    from drkit.restore.objects.put import Put

    Transform = Callable[[Object], Object | None]
    Progress = Callable[[int, int], None]

PATIENCE: Final = 60.0


def apply(
    api: Api,
    gathered: Gathered,
    transform: Transform = lambda obj: obj,
    *,
    patience: float = PATIENCE,
    progress: Progress = lambda _done, _total: None,
) -> Applied:
    """Apply all objects. Safe to repeat.

    Args:
        api: the target cluster, preferably connected with ``BULK_LIMITS``.
        transform: returns the object to apply, or ``None`` to exclude it.
        stall_seconds: how long to retry transient errors without any progress.
        progress: called with the finished and total number of objects.

    Raises:
        RestoreFailed: some objects were rejected. The message lists them all.
        KubeUnreachable: the API server stayed unreachable.
        KubeRefused: the live objects cannot be read.
    """
    run = _Applying(api, gathered, transform, patience, progress)
    for phase in Phase:
        run.apply(phase)
        if phase is Phase.DEFINITIONS:
            run.await_definitions()
        elif phase is Phase.NAMESPACES:
            run.see_namespaces()
    return run.outcome()


class _Applying:
    def __init__(self, api: Api, gathered: Gathered, transform: Transform, patience: float, progress: Progress) -> None:
        self._api, self._gathered, self._transform = api, gathered, transform
        self._patience, self._progress = patience, progress
        self._there = There(api)
        self._putting = Putting(api, self._there, awaited.own(api))
        self._put: dict[Entry, Put | None] = {}
        """``None`` for objects that the transform excluded."""
        self._failed: dict[Entry, str] = {}
        self._over = 0

    def apply(self, phase: Phase) -> None:
        """Apply the objects of a phase. Webhooks are applied only if nothing has failed."""
        entries = [entry for entry in self._gathered.entries if entry.phase is phase and entry not in self._failed]
        if phase is Phase.ADMISSION and self._failed:
            self._fail(dict.fromkeys(entries, outcome.WEBHOOKS_WAIT))
            return
        for has_node_port in (True, False):
            self._settle([entry for entry in entries if entry.claims is has_node_port])

    def await_definitions(self) -> None:
        """Wait for the CRDs, and fail the objects whose kind is not served."""
        self._fail(awaited.definitions(self._api, self._taken(Phase.DEFINITIONS), self._patience))
        self._fail(awaited.unserved(self._api, self._waiting()))

    def see_namespaces(self) -> None:
        """Fail the objects whose namespace is missing."""
        self._fail(awaited.homeless(self._api, self._waiting()))

    def outcome(self) -> Applied:
        if self._failed:
            raise outcome.failed(self._failed, len(self._gathered.entries))
        return outcome.of(self._put)

    def _settle(self, entries: Sequence[Entry]) -> None:
        self._there.look(entries)
        batch = settle(entries, self._one, self._patience, self._tell)
        self._put |= batch.done
        self._failed |= batch.failed

    def _one(self, entry: Entry) -> Put | None:
        desired = self._transform(self._gathered.load(entry))
        return None if desired is None else self._putting.put(entry, desired)

    def _tell(self) -> None:
        self._over += 1
        self._progress(self._over, len(self._gathered.entries))

    def _fail(self, failed: Mapping[Entry, str]) -> None:
        self._failed |= failed

    def _taken(self, phase: Phase) -> list[Entry]:
        return [entry for entry, result in self._put.items() if result is not None and entry.phase is phase]

    def _waiting(self) -> list[Entry]:
        return [entry for entry in self._gathered.entries if entry not in self._put and entry not in self._failed]

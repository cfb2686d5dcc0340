"""Apply objects server-side, phase by phase, concurrently and with retries.

Objects that already match are skipped, so an interrupted run can be repeated. A rejected object does not block the
others; all failures are reported at the end.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from drkit.cluster.kube.api import KubeApi, Object
from drkit.common import process
from drkit.common.errors import KubeRefused, KubeUnreachable, RestoreFailed
from drkit.common.waiting import poll_with_backoff
from drkit.sources.k3s.restore.stale_objects import CLUSTERS
from drkit.sources.objects.apply_order import ApplyPhase, backend_namespaces, can_be_operator
from drkit.sources.objects.restore import apply_object, owners, readiness
from drkit.sources.objects.restore.apply_object import (
    ApplyAction,
    ApplyRejected,
    ApplyResult,
    LiveObjectIndex,
    ObjectApplier,
)
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects

Transform = Callable[[Object], Object | None]
Progress = Callable[[int, int], None]
ApplyEntry = Callable[[ObjectEntry], ApplyResult | None]


STALL_SECONDS: Final = 60.0

_EXEMPTION_SECONDS: Final = 5.0
"""How long the API server may take to notice a changed Namespace or CRD."""

THREADS: Final = 8


def apply(
    api: KubeApi,
    objects: SpooledObjects,
    transform: Transform = lambda obj: obj,
    *,
    stall_seconds: float = STALL_SECONDS,
    progress: Progress = lambda _done, _total: None,
    in_use: bool = False,
    defer_limits: bool = False,
    exact: bool = False,
) -> ApplySummary:
    """Apply all objects. Safe to repeat.

    Args:
        api: the target cluster, preferably connected with ``BULK_LIMITS``.
        transform: returns the object to apply, or ``None`` to exclude it.
        stall_seconds: how long to retry transient errors without any progress.
        progress: called with the finished and total number of objects.
        in_use: the cluster is in use, so its schemas and Pod Security levels are never lifted.
        defer_limits: leave quotas, limits and policies to a later call, because more objects and pods will follow.
        exact: also remove the fields that were added since the backup.

    Raises:
        ObjectsRefused: some objects were rejected, and all others were applied.
        KubeUnreachable: the API server stayed unreachable.
        KubeRefused: the live objects cannot be read.
    """
    run = _ApplyRun(api, objects, transform, stall_seconds, progress, exact=exact)
    for phase in ApplyPhase:
        if phase is ApplyPhase.LIMITS:
            run.attach_owners()
        if defer_limits and phase.is_limit:
            continue
        if phase is ApplyPhase.LIMITS:
            run.await_controllers()
        elif phase is ApplyPhase.ADMISSION:
            run.check_webhook_backends()
        refused = run.apply(phase)
        if refused and not in_use:
            run.apply_with_exemptions(refused)
        if phase is ApplyPhase.DEFINITIONS:
            run.await_definitions()
        elif phase is ApplyPhase.NAMESPACES:
            run.check_namespaces()
        elif phase is ApplyPhase.PODS:
            run.apply_default_resources()
    return run.outcome()


@dataclass(frozen=True)
class ApplySummary:
    """The summary of the objects that were not refused.

    Attributes:
        equal: objects that already matched.
        excluded: objects that the transform excluded.
        skipped: cluster-managed objects that differ from the backup.
        replaced: recreated objects, with their immutable fields.
        taken_over: objects with forced conflicts, with the previous managers and their fields.
    """

    applied: int
    equal: int
    excluded: int
    skipped: tuple[ObjectNote, ...]
    replaced: tuple[ObjectNote, ...]
    taken_over: tuple[ObjectNote, ...]


class _ApplyRun:
    def __init__(
        self,
        api: KubeApi,
        objects: SpooledObjects,
        transform: Transform,
        stall_seconds: float,
        progress: Progress,
        *,
        exact: bool,
    ) -> None:
        self._api = api
        self._objects = objects
        self._transform = transform
        self._stall_seconds = stall_seconds
        self._progress = progress
        self._live = LiveObjectIndex(api)
        self._applier = ObjectApplier(api, self._live, readiness.read_k3s_components(api), exact=exact)
        self._results: dict[ObjectEntry, ApplyResult | None] = {}
        """``None`` for objects that the transform excluded."""
        self._failed: dict[ObjectEntry, str] = {}
        self._finished = 0

    def apply(self, phase: ApplyPhase) -> list[ObjectEntry]:
        """Apply the objects of a phase, and return those that were refused."""
        entries = self._in_phase(phase)
        self._apply_batch([entry for entry in entries if _has_priority(entry)])
        self._apply_batch([entry for entry in entries if not _has_priority(entry)])
        return [entry for entry in entries if entry in self._failed]

    def apply_with_exemptions(self, refused: Sequence[ObjectEntry]) -> None:
        """Apply objects that are older than their CRD's schema or their namespace's Pod Security level."""
        restored = {
            (entry.kind.kind, entry.name): entry
            for entry, result in self._results.items()
            if entry.phase <= ApplyPhase.NAMESPACES and result and result.action is not ApplyAction.SKIPPED
        }
        groups: dict[ObjectEntry, list[ObjectEntry]] = {}
        for entry in refused:
            key = apply_object.find_restriction(self._api, entry, self._failed[entry])
            if key is not None and key in restored:
                groups.setdefault(restored[key], []).append(entry)
        for restriction, entries in groups.items():
            lift, reinstate = apply_object.exemption_patches(self._objects.load(restriction))
            try:
                with suppress(KubeRefused):  # the objects keep their first reason
                    self._api.patch(restriction.path, lift)
                    self._retry(entries)
            finally:
                with process.cleaning_up():
                    self._api.patch(restriction.path, reinstate)

    def _retry(self, entries: Sequence[ObjectEntry]) -> None:
        def apply_again() -> list[ObjectEntry]:
            failed = [entry for entry in entries if entry in self._failed]
            for entry, result in apply_with_retries(failed, self._apply_entry, 0, lambda: None).done.items():
                self._results[entry] = result
                del self._failed[entry]
            return [entry for entry in failed if entry in self._failed]

        poll_with_backoff(apply_again, seconds=_EXEMPTION_SECONDS)

    def apply_default_resources(self) -> None:
        """Create the LimitRanges with only their defaults, so that new pods get the default resources."""
        for entry in self._in_phase(ApplyPhase.LIMITS):
            if entry.kind.kind == "LimitRange" and (desired := self._transform(self._objects.load(entry))):
                with suppress(KubeRefused, ValueError):  # it exists, or its own phase reports the error
                    self._api.create(entry.path.rpartition("/")[0], apply_object.only_defaults(desired))

    def await_controllers(self) -> None:
        namespaces = {entry.namespace for entry in self._in_phase(ApplyPhase.LIMITS)}
        readiness.wait_for_controllers(self._api, namespaces)

    def attach_owners(self) -> None:
        """Restore owner references before webhooks can block that. CloudNativePG's have to wait for the databases."""
        dependents = [dependent for dependent in self._objects.dependents() if not dependent.has_owner(CLUSTERS)]
        owners.restore_owner_references(self._api, dependents, seconds=0)

    def check_webhook_backends(self) -> None:
        """Fail the webhooks whose backend may have been refused: they would block the rest of the restore."""
        refused = {
            entry.namespace: entry
            for entry in self._failed
            if can_be_operator(entry.kind) or entry.phase is ApplyPhase.SERVICES
        }
        for entry in self._in_phase(ApplyPhase.ADMISSION):
            for namespace in refused.keys() & backend_namespaces(entry.kind, self._objects.load(entry)):
                self._failed[entry] = f"its backend may need {refused[namespace]}, which was refused"

    def _in_phase(self, phase: ApplyPhase) -> list[ObjectEntry]:
        return [entry for entry in self._objects.entries if entry.phase is phase and entry not in self._failed]

    def await_definitions(self) -> None:
        """Wait for the CRDs, and fail the objects whose kind is not served."""
        self._fail(
            readiness.wait_for_definitions(self._api, self._accepted(ApplyPhase.DEFINITIONS), self._stall_seconds)
        )
        self._fail(readiness.find_unserved(self._api, self._pending()))

    def check_namespaces(self) -> None:
        """Fail the objects whose namespace is missing."""
        self._fail(readiness.find_without_namespace(self._api, self._pending()))

    def outcome(self) -> ApplySummary:
        if self._failed:
            raise ObjectsRefused(self._failed, summarize_results(self._results), len(self._objects.entries))
        return summarize_results(self._results)

    def _apply_batch(self, entries: Sequence[ObjectEntry]) -> None:
        self._live.refresh(entries)
        batch = apply_with_retries(entries, self._apply_entry, self._stall_seconds, self._report_progress)
        self._results |= batch.done
        self._failed |= batch.failed

    def _apply_entry(self, entry: ObjectEntry) -> ApplyResult | None:
        desired = self._transform(self._objects.load(entry))
        return None if desired is None else self._applier.reconcile(entry, desired)

    def _report_progress(self) -> None:
        self._finished += 1
        self._progress(self._finished, len(self._objects.entries))

    def _fail(self, failed: Mapping[ObjectEntry, str]) -> None:
        for entry, reason in failed.items():
            if self._transform(self._objects.load(entry)) is not None:
                self._failed[entry] = reason

    def _accepted(self, phase: ApplyPhase) -> list[ObjectEntry]:
        return [entry for entry, result in self._results.items() if result is not None and entry.phase is phase]

    def _pending(self) -> list[ObjectEntry]:
        return [entry for entry in self._objects.entries if entry not in self._results and entry not in self._failed]


@dataclass(frozen=True)
class ObjectNote:
    """A remark about an object such as ``Deployment docfast/web``."""

    name: str
    reason: str


def summarize_results(results: Mapping[ObjectEntry, ApplyResult | None]) -> ApplySummary:
    """Summarize the results, in which ``None`` stands for an excluded object."""
    included = [(str(entry), result) for entry, result in results.items() if result is not None]

    def notes(action: ApplyAction) -> tuple[ObjectNote, ...]:
        return tuple(ObjectNote(name, result.reason) for name, result in included if result.action is action)

    return ApplySummary(
        applied=sum(result.action in {ApplyAction.APPLIED, ApplyAction.REPLACED} for _, result in included),
        equal=sum(result.action is ApplyAction.UNCHANGED for _, result in included),
        excluded=len(results) - len(included),
        skipped=notes(ApplyAction.SKIPPED),
        replaced=notes(ApplyAction.REPLACED),
        taken_over=tuple(ObjectNote(name, result.taken_over) for name, result in included if result.taken_over),
    )


def _has_priority(entry: ObjectEntry) -> bool:
    # A claim that is created before its volume is bound only at the controller's next resync.
    return entry.has_chosen_address or entry.kind.kind == "PersistentVolume"


class ObjectsRefused(RestoreFailed):
    """Some objects were refused. ``refused`` has their reasons, and ``summary`` covers all others."""

    def __init__(self, refused: Mapping[ObjectEntry, str], summary: ApplySummary, total: int) -> None:
        by_reason: dict[str, list[str]] = {}
        for entry, reason in refused.items():
            by_reason.setdefault(reason, []).append(str(entry))
        lines = [f"  {', '.join(sorted(names))}: {reason}" for reason, names in by_reason.items()]
        super().__init__("\n".join([f"{len(refused)} of {total} objects could not be applied", *lines]))
        self.refused = refused
        self.summary = summary


class ApplyRound:
    """One concurrent attempt for each object in a batch.

    Args:
        apply_entry: may raise ``ApplyRejected`` or ``KubeUnreachable``.
        on_finished: called for each object that succeeded or failed permanently.
    """

    def __init__(self, apply_entry: ApplyEntry, on_finished: Callable[[], None]) -> None:
        self._apply_entry = apply_entry
        self._on_finished = on_finished
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self.done: dict[ObjectEntry, ApplyResult | None] = {}
        self.failed: dict[ObjectEntry, str] = {}
        self.retryable: dict[ObjectEntry, str] = {}
        self.outage: KubeUnreachable | None = None
        """Set if the round stopped early because the API server was unreachable."""

    def run(self, entries: Sequence[ObjectEntry]) -> list[ObjectEntry]:
        """Attempt all entries and return those that need a retry."""
        pending = iter(entries)
        with ThreadPoolExecutor(THREADS, "objects") as pool:
            futures = [pool.submit(self._work, pending) for _ in range(min(THREADS, len(entries)))]
            try:
                for future in futures:
                    future.result()
            finally:
                self._stop.set()
        return [entry for entry in entries if entry not in self.done and entry not in self.failed]

    def _work(self, pending: Iterator[ObjectEntry]) -> None:
        try:
            while not self._stop.is_set():
                with self._lock:
                    entry = next(pending, None)
                if entry is None:
                    return
                self._attempt(entry)
        except BaseException:
            self._stop.set()
            raise

    def _attempt(self, entry: ObjectEntry) -> None:
        try:
            result = self._apply_entry(entry)
        except ApplyRejected as error:
            with self._lock:
                (self.retryable if error.transient else self.failed)[entry] = error.reason
                if not error.transient:
                    self._on_finished()
        except KubeUnreachable as error:
            self.outage = error
            self._stop.set()
        else:
            with self._lock:
                self.done[entry] = result
                self._on_finished()


def apply_with_retries(
    entries: Sequence[ObjectEntry], apply_entry: ApplyEntry, stall_seconds: float, on_finished: Callable[[], None]
) -> ApplyRound:
    """Run rounds until all entries are finished or progress stalls. Remaining entries count as failed.

    Raises:
        KubeUnreachable: the API server stayed unreachable.
    """
    total = last = ApplyRound(apply_entry, on_finished)

    def run_round() -> Sequence[ObjectEntry]:
        nonlocal entries, last
        last = ApplyRound(apply_entry, on_finished)
        entries = last.run(entries)
        total.done |= last.done
        total.failed |= last.failed
        return entries

    if entries and poll_with_backoff(run_round, seconds=stall_seconds, items=len(entries)):
        if last.outage is not None:
            raise last.outage
        total.failed |= last.retryable
    return total

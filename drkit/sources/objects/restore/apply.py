"""Apply objects server-side, phase by phase, concurrently and with retries.

Objects that already match are skipped, so an interrupted run can be repeated. A rejected object does not block the
others; all failures are reported at the end.

- A *phase* (``ApplyPhase``) starts when the previous one is done.
- A *round* tries each unfinished object of a phase once. Rounds repeat while there are transient errors, until no
  object has finished for ``stall_seconds``.
- An *exemption* lifts a CRD's schema or a namespace's Pod Security level while refused objects are tried again. The old
  cluster may have admitted them before that rule became stricter.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from drkit.cluster.kube.api import KubeApi, Object
from drkit.cluster.kube.resources import CLUSTERS
from drkit.cluster.workloads.cluster_pods import backend_services
from drkit.common import process
from drkit.common.errors import KubeRefused, KubeUnreachable, RestoreFailed
from drkit.common.waiting import poll_with_backoff
from drkit.sources.objects.apply_order import ApplyPhase, can_be_operator
from drkit.sources.objects.restore import owners, readiness, workarounds
from drkit.sources.objects.restore.apply_object import (
    ApplyAction,
    ApplyRejected,
    ApplyResult,
    LiveObjectIndex,
    ObjectApplier,
)
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects

Transform = Callable[[Object], Object | None]
"""Takes an object of the backup, and returns the object to apply, or None to exclude it."""
Progress = Callable[[int, int], None]
ApplyEntry = Callable[[ObjectEntry], ApplyResult | None]

THREADS: Final = 8
STALL_SECONDS: Final = 60.0
_EXEMPTION_SECONDS: Final = 5.0
"""How long the API server may take to notice a changed Namespace or CRD."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ObjectNote:
    """A remark about an object such as ``Deployment docfast/web``."""

    name: str
    reason: str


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


class ObjectsRefused(RestoreFailed):
    """Some objects were refused. ``refused`` has their reasons, and ``summary`` covers all others."""

    def __init__(self, refused: Mapping[ObjectEntry, str], summary: ApplySummary, total: int) -> None:
        names_by_reason: dict[str, list[str]] = {}
        for entry, reason in refused.items():
            names_by_reason.setdefault(reason, []).append(str(entry))

        lines = [f"{len(refused)} of {total} objects could not be applied"]
        for reason, names in names_by_reason.items():
            lines.append(f"  {', '.join(sorted(names))}: {reason}")

        super().__init__("\n".join(lines))
        self.refused = refused
        self.summary = summary


def apply(  # noqa: PLR0913 - all but two are optional
    api: KubeApi,
    objects: SpooledObjects,
    transform: Transform = lambda obj: obj,
    *,
    stall_seconds: float = STALL_SECONDS,
    progress: Progress = lambda _done, _total: None,
    in_use: bool = False,
    defer_limits: bool = False,
    exact: bool = False,
    after_services: Callable[[], None] = lambda: None,
) -> ApplySummary:
    """Apply all objects. Safe to repeat.

    Args:
        api: the target cluster, preferably connected with ``BULK_LIMITS``.
        transform: returns the object to apply, or ``None`` to exclude it.
        stall_seconds: how long to retry transient errors without any progress.
        progress: called with the finished and total number of objects.
        in_use: the cluster is in use, so no exemptions are made.
        defer_limits: leave quotas, limits and policies to a later call, because more objects and pods will follow.
        exact: also remove the fields that were added since the backup.
        after_services: called once the Services exist, and before any workload is applied.

    Raises:
        ObjectsRefused: some objects were rejected, and all others were applied.
        KubeUnreachable: the API server stayed unreachable.
        KubeRefused: the live objects cannot be read.
    """
    run = _ApplyRun(api, objects, transform, stall_seconds, progress, exact=exact)

    for phase in ApplyPhase:
        if phase is ApplyPhase.LIMITS:  # even if the phase itself is deferred
            run.attach_owners()

        if defer_limits and phase.is_limit:
            _log.info("deferring the phase %s: it could block objects and pods that are yet to come", phase.name)
            continue

        run.prepare(phase)
        refused = run.apply(phase)
        if refused and not in_use:
            run.apply_with_exemptions(refused)
        run.conclude(phase)

        if phase is ApplyPhase.SERVICES:
            after_services()

    return run.outcome()


class _ApplyRun:
    """The state of one call of ``apply``. An object is pending until it has a result or has failed."""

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

        self._live_index = LiveObjectIndex(api)
        self._applier = ObjectApplier(api, self._live_index, readiness.read_k3s_components(api), exact=exact)

        self._results: dict[ObjectEntry, ApplyResult | None] = {}
        """``None`` for objects that the transform excluded."""
        self._failed: dict[ObjectEntry, str] = {}
        self._finished_count = 0

    def attach_owners(self) -> None:
        """Restore owner references before webhooks can block that.

        This is one attempt without waiting. A later step repeats it, and reports the references that are still missing.
        The dependents of CloudNativePG's Clusters are left out, because they have to wait for the databases.
        """
        dependents = [dependent for dependent in self._objects.dependents() if not dependent.has_owner(CLUSTERS)]
        owners.restore_owner_references(self._api, dependents, seconds=0)

    def prepare(self, phase: ApplyPhase) -> None:
        """Keep the objects of a phase from blocking the rest of the restore."""
        if phase is ApplyPhase.LIMITS:
            limited_namespaces = {entry.namespace for entry in self._in_phase(ApplyPhase.LIMITS)}
            readiness.wait_for_controllers(self._api, limited_namespaces)
        elif phase is ApplyPhase.ADMISSION:
            self._check_webhook_backends()

    def apply(self, phase: ApplyPhase) -> list[ObjectEntry]:
        """Apply the objects of a phase, and return those that were refused."""
        entries = self._in_phase(phase)
        self._apply_batch([entry for entry in entries if _has_priority(entry)])
        self._apply_batch([entry for entry in entries if not _has_priority(entry)])

        return self._failed_among(entries)

    def apply_with_exemptions(self, refused: Sequence[ObjectEntry]) -> None:
        """Apply objects that are older than their CRD's schema or their namespace's Pod Security level."""
        for restriction, entries in self._group_by_restriction(refused).items():
            _log.info("lifting the rules of %s: %d refused objects may predate them", restriction, len(entries))
            patches = workarounds.exemption_patches(self._objects.load(restriction))

            try:
                with suppress(KubeRefused):  # the objects then keep the reason of their first refusal
                    self._api.patch(restriction.path, patches.lift)
                    self._retry_refused(entries)
            finally:
                with process.cleaning_up():
                    self._api.patch(restriction.path, patches.reinstate)

    def conclude(self, phase: ApplyPhase) -> None:
        """Establish what later phases rely on, and fail the objects that can no longer succeed."""
        if phase is ApplyPhase.DEFINITIONS:
            self._fail(readiness.wait_for_definitions(self._api, self._accepted(phase), self._stall_seconds))
            self._fail(readiness.find_unserved(self._api, self._pending()))
        elif phase is ApplyPhase.NAMESPACES:
            self._fail(readiness.find_without_namespace(self._api, self._pending()))
        elif phase is ApplyPhase.PODS:
            self._apply_default_resources()

    def outcome(self) -> ApplySummary:
        summary = summarize_results(self._results)
        if self._failed:
            raise ObjectsRefused(self._failed, summary, total=len(self._objects.entries))
        return summary

    def _check_webhook_backends(self) -> None:
        """Fail the webhooks whose backend may have been refused: they would block the rest of the restore."""
        refused_by_namespace = {
            entry.namespace: entry
            for entry in self._failed
            if can_be_operator(entry.kind) or entry.phase is ApplyPhase.SERVICES
        }

        for webhook in self._in_phase(ApplyPhase.ADMISSION):
            services = backend_services(webhook.kind, self._objects.load(webhook))
            for namespace in refused_by_namespace.keys() & {service.namespace for service in services}:
                self._failed[webhook] = f"its backend may need {refused_by_namespace[namespace]}, which was refused"

    def _group_by_restriction(self, refused: Sequence[ObjectEntry]) -> dict[ObjectEntry, list[ObjectEntry]]:
        """Group objects by the CRD or Namespace that may have refused them, if this run has restored that one."""
        liftable: dict[tuple[str, str], ObjectEntry] = {}
        for entry, result in self._results.items():
            was_restored = result is not None and result.action is not ApplyAction.SKIPPED
            if was_restored and entry.phase <= ApplyPhase.NAMESPACES:
                liftable[entry.kind.kind, entry.name] = entry

        groups: dict[ObjectEntry, list[ObjectEntry]] = {}
        for entry in refused:
            restriction = workarounds.find_restriction(self._api, entry, self._failed[entry])
            if restriction is not None and restriction in liftable:
                groups.setdefault(liftable[restriction], []).append(entry)

        return groups

    def _retry_refused(self, entries: Sequence[ObjectEntry]) -> None:
        """Repeat single rounds until the API server has noticed the exemption, or the time is up."""

        def apply_again() -> list[ObjectEntry]:
            batch = apply_with_retries(self._failed_among(entries), self._apply_entry, stall_seconds=0)
            for entry, result in batch.done.items():
                self._results[entry] = result
                del self._failed[entry]

            return self._failed_among(entries)

        poll_with_backoff(apply_again, seconds=_EXEMPTION_SECONDS)

    def _apply_default_resources(self) -> None:
        """Create the LimitRanges with only their defaults, so that new pods get the default resources."""
        limit_ranges = [entry for entry in self._in_phase(ApplyPhase.LIMITS) if entry.kind.kind == "LimitRange"]

        for entry in limit_ranges:
            desired = self._desired(entry)
            if not desired:
                continue

            with suppress(KubeRefused, ValueError):  # the LimitRange exists, or its own phase reports the error
                collection, _, _name = entry.path.rpartition("/")
                self._api.create(collection, workarounds.only_defaults(desired))

    def _apply_batch(self, entries: Sequence[ObjectEntry]) -> None:
        self._live_index.refresh(entries)

        batch = apply_with_retries(entries, self._apply_entry, self._stall_seconds, self._report_progress)
        self._results |= batch.done
        self._failed |= batch.failed

    def _apply_entry(self, entry: ObjectEntry) -> ApplyResult | None:
        desired = self._desired(entry)
        if desired is None:
            return None
        return self._applier.reconcile(entry, desired)

    def _desired(self, entry: ObjectEntry) -> Object | None:
        return self._transform(self._objects.load(entry))

    def _report_progress(self) -> None:
        self._finished_count += 1
        self._progress(self._finished_count, len(self._objects.entries))

    def _fail(self, reasons: Mapping[ObjectEntry, str]) -> None:
        """Mark objects as failed, unless the transform excludes them anyway."""
        for entry, reason in reasons.items():
            if self._desired(entry) is not None:
                self._failed[entry] = reason

    def _in_phase(self, phase: ApplyPhase) -> list[ObjectEntry]:
        """Return the objects of a phase that have not failed."""
        return [entry for entry in self._objects.entries if entry.phase is phase and entry not in self._failed]

    def _accepted(self, phase: ApplyPhase) -> list[ObjectEntry]:
        return [entry for entry, result in self._results.items() if result is not None and entry.phase is phase]

    def _pending(self) -> list[ObjectEntry]:
        return [entry for entry in self._objects.entries if entry not in self._results and entry not in self._failed]

    def _failed_among(self, entries: Sequence[ObjectEntry]) -> list[ObjectEntry]:
        return [entry for entry in entries if entry in self._failed]


def _has_priority(entry: ObjectEntry) -> bool:
    """Return whether an object goes before the others of its phase."""
    # A Service with a fixed address or node port must get it before another Service is assigned it at random.
    # Volumes precede claims: a claim that is created first is bound only at the controller's next resync.
    return entry.has_chosen_address or entry.kind.kind == "PersistentVolume"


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


@dataclass(frozen=True)
class BatchResult:
    """The result of each object that succeeded, and the reason for each one that failed."""

    done: Mapping[ObjectEntry, ApplyResult | None]
    failed: Mapping[ObjectEntry, str]


def apply_with_retries(
    entries: Sequence[ObjectEntry],
    apply_entry: ApplyEntry,
    stall_seconds: float,
    on_finished: Callable[[], None] = lambda: None,
) -> BatchResult:
    """Run rounds until all entries are finished or progress stalls. Remaining entries count as failed.

    Args:
        apply_entry: called from several threads. It may raise ``ApplyRejected`` or ``KubeUnreachable``.
        on_finished: called for each object that succeeded or failed permanently.

    Raises:
        KubeUnreachable: the API server stayed unreachable.
    """
    if not entries:
        return BatchResult(done={}, failed={})

    done: dict[ObjectEntry, ApplyResult | None] = {}
    failed: dict[ObjectEntry, str] = {}
    unfinished = entries
    last_round = _ApplyRound(apply_entry, on_finished)

    def run_round() -> Sequence[ObjectEntry]:
        nonlocal unfinished, last_round
        last_round = _ApplyRound(apply_entry, on_finished)
        unfinished = last_round.run(unfinished)

        done.update(last_round.done)
        failed.update(last_round.failed)
        return unfinished

    stalled = poll_with_backoff(run_round, seconds=stall_seconds, items=len(entries))
    if stalled:
        if last_round.outage is not None:
            raise last_round.outage
        failed.update(last_round.retryable)

    return BatchResult(done, failed)


class _ApplyRound:
    """One concurrent attempt for each object in a batch."""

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
        worker_count = min(THREADS, len(entries))

        with ThreadPoolExecutor(THREADS, "objects") as pool:
            workers = [pool.submit(self._work, pending) for _ in range(worker_count)]
            try:
                for worker in workers:
                    worker.result()
            finally:
                self._stop.set()

        return [entry for entry in entries if entry not in self.done and entry not in self.failed]

    def _work(self, pending: Iterator[ObjectEntry]) -> None:
        """Take entries from the shared iterator until it is empty. An unexpected error stops all workers."""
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
            self._record_rejection(entry, error)
        except KubeUnreachable as error:
            self.outage = error
            self._stop.set()
        else:
            with self._lock:
                self.done[entry] = result
                self._on_finished()

    def _record_rejection(self, entry: ObjectEntry, error: ApplyRejected) -> None:
        with self._lock:
            if error.transient:
                self.retryable[entry] = error.reason
            else:
                self.failed[entry] = error.reason
                self._on_finished()

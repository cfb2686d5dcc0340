"""Let the preflight and every step of a restore fall back to another vault's copy, also across ``--resume``."""

from __future__ import annotations

import threading
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from drkit.restore.engine import journal
from drkit.restore.plan import cluster_plan, database_plan

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from drkit.common.progress import Reporter
    from drkit.points.descriptor import SourceEntry
    from drkit.points.point import SourceCopies
    from drkit.restore.engine.executor import RestoreWork, StepAction, StepCall
    from drkit.restore.engine.journal import RestoreHistory


_LOADING_ACTIONS = frozenset(
    {
        database_plan.LOAD,
        f"{cluster_plan.POD_PREFIX}{database_plan.LOAD}",
        cluster_plan.LOAD_VOLUME,
        cluster_plan.MERGE_FILES,
        cluster_plan.LOAD_DUMP,
        cluster_plan.DATASTORE,
    }
)
"""Actions after which the target holds one particular copy, and the archive is not needed again."""


class VaultFallback:
    """A ``RestoreWork`` wrapper that retries with another vault's copy of an unreadable archive.

    Args:
        work: looks its sources up in ``copies`` each time it needs one.
        copies: the copies that may be read.
        all_copies: every copy in the descriptors. One that an earlier attempt loaded may be unavailable by now.
    """

    def __init__(
        self, work: RestoreWork, copies: SourceCopies, all_copies: Sequence[SourceEntry], reporter: Reporter
    ) -> None:
        self._work, self._copies, self._all_copies, self._reporter = work, copies, all_copies, reporter
        self._lock = threading.Lock()
        self._recorded: dict[str, str] = {}
        self._unrecorded_warnings: list[str] = []

    @contextmanager
    def prepare(self, restore_id: str, history: RestoreHistory) -> Iterator[Mapping[str, StepAction]]:
        self._resume(history)
        with ExitStack() as stack:
            actions = self._copies.with_fallback(
                lambda: stack.enter_context(self._work.prepare(restore_id, history)), self._warn
            )
            yield {name: replace(action, run=partial(self._run, action)) for name, action in actions.items()}

    def _resume(self, history: RestoreHistory) -> None:
        """Select the earlier attempt's copies: loaded data only matches the fingerprint of its own copy."""
        statuses, used = history.steps, history.copies
        loaded = {
            step["details"]["source"]
            for step in history.plan["steps"]
            if step["action"] in _LOADING_ACTIONS and statuses.get(step["id"]) == journal.DONE
        }
        for entry in self._all_copies:
            if used.get(entry.name) == entry.vault and (entry.name in loaded or self._copies.is_usable(entry)):
                self._copies.use(entry)

    def _run(self, action: StepAction, call: StepCall) -> Mapping[str, Any] | None:
        def attempt() -> Mapping[str, Any] | None:
            self._record(call)
            call.unrestored.clear()
            try:
                return action.run(call)
            finally:
                call.is_retry = True  # the next attempt has to clean up after this one

        return self._copies.with_fallback(attempt, self._warn)

    def _warn(self, message: str) -> None:
        self._reporter.warn(message)
        with self._lock:
            self._unrecorded_warnings.append(message)  # there is no journal yet during the preflight

    def _record(self, call: StepCall) -> None:
        with self._lock:
            while self._unrecorded_warnings:
                call.warn(self._unrecorded_warnings.pop(0))
            in_use = {name: entry.vault for name, entry in self._copies.items()}
            if in_use != self._recorded:
                call.record_copies(in_use)
                self._recorded = in_use

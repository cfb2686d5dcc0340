"""What writes, saves: how a step gets the right to overwrite or delete data in a running cluster.

Before it changes data, a step compares the thing that it has opened with ``SavedState``. If that does not have it, the
step calls ``SavedState.save``, which returns only if the change is allowed:

- An undo stores the data in a recovery point. It has usually stored all data in one point before the first step.
- Any other restore into a running cluster cannot save, so it is refused. It can only add what is missing.
- With ``--no-save``, the user has confirmed the loss.
"""

from __future__ import annotations

import threading
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from drkit.common import stall_timer
from drkit.common.errors import TargetNotEmpty
from drkit.config.sections import LiveTarget
from drkit.sources.interfaces.source import Source
from drkit.steps.base import RestoreContext, Stake, Step, StepCall
from drkit.vault.points.descriptor import SourceEntry

Store = Callable[[Sequence[str], Sequence[Source]], None]
"""Saves what the selectors name. It reads the given sources, and finds the others as a backup does."""


class OpeningStep(Step):
    """A step whose data a backup might look for in another place than the one that the step writes to."""

    @abstractmethod
    def open_source(self, call: StepCall) -> AbstractContextManager[Source]:
        """Open the data that the step will overwrite, and yield the source that reads exactly that."""


class SavedState:
    """What this attempt has saved. Get it with ``context.shared(SavedState)``. Thread-safe.

    Attributes:
        entries: the saved sources by name. A backup may leave out files and kinds of object, so check the details.
        store: set by an undo.
    """

    def __init__(self, context: RestoreContext) -> None:
        self._context = context
        self._lock = threading.Lock()

        self.entries: dict[str, SourceEntry] = {}
        self.store: Store | None = None

    @property
    def is_required(self) -> bool:
        """Whether data must be saved before it is overwritten. A rebuild writes only to the cluster that it creates."""
        return not (self._context.request.no_save or self._context.plan.mode.is_rebuild)

    def save(self, selectors: Sequence[str], opened: Sequence[Source] = ()) -> None:
        """Save live data now, unless that is not required.

        Args:
            selectors: the sources or objects that are about to change.
            opened: the sources among them that the caller has opened.

        Raises:
            TargetNotEmpty: this restore is no undo.
            PreflightFailed: the data could not be saved.
        """
        if not self.is_required:
            return
        if self.store is None:
            raise self.refusal(selectors)

        with stall_timer.own_deadline(), self._lock:
            self.store(selectors, opened)

    def refusal(self, selectors: Sequence[str]) -> TargetNotEmpty:
        """Return the error of a restore that would have to overwrite these sources or objects, and cannot save them."""
        context = self._context
        message = f"{', '.join(selectors)}: the cluster has other data than the backup, and a restore only adds data"

        if context.request.namespaces:
            return TargetNotEmpty(message, "clone into a namespace that does not exist yet")

        undo = context.undo_command(selectors)
        if isinstance(context.target, LiveTarget):
            return TargetNotEmpty(message, f"to save and replace it: {undo}")

        return TargetNotEmpty(
            message,
            f"to save and replace it, if drkit backs up this cluster: {undo}\n"
            "to overwrite it for good, repeat the command with --no-save",
        )


class _LiveData(Stake):
    """The data and objects of a running cluster. A step compares each item that it opens with ``SavedState``."""

    def secure(self, call: StepCall) -> None:
        saved = call.context.shared(SavedState)
        has_promised_to_save = saved.is_required and call.context.policies.swaps_live_data

        if has_promised_to_save and saved.store is None:
            raise PermissionError(f"the step {call.step.id} would run before the live data is saved")


LIVE_DATA = _LiveData()

"""Executing the steps of a plan: dependency order, concurrency limits, and retries of transient errors."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from contextlib import AbstractContextManager
    from typing import Protocol

    from drkit.observe.progress import Task
    from drkit.restore.engine.journal import Attempt, History
    from drkit.restore.engine.plan import Step

WARNING = "warning"
NOTE = "note"
REISSUE = "reissue"
OLD_RECORD = "old-record"


class Call:
    """The argument of an action's function.

    Messages are written to the journal immediately, so they reach the report even if the step is killed later. They
    must not contain secrets.

    Args:
        is_retry: the step was started before, and any part of it may already be done.
        results: the results of the completed steps, by step id.
        task: receives the progress in bytes.
    """

    def __init__(
        self,
        step: Step,
        attempt: Attempt,
        *,
        begun_before: bool,
        results: Mapping[str, Mapping[str, Any]],
        task: Task,
    ) -> None:
        self.step = step
        self.begun_before = begun_before
        self.results = results
        self.task = task
        self._attempt = attempt

    @property
    def restore(self) -> str:
        """The restore's id, the same in each attempt."""
        return self._attempt.journal.restore

    def warn(self, text: str) -> None:
        """Report something that could not be restored exactly, without failing the step."""
        self._tell(WARNING, text)

    def note(self, text: str) -> None:
        """Add a note to the report."""
        self._tell(NOTE, text)

    def reissue(self, text: str) -> None:
        """Report an external credential or setting that the user has to reissue or update."""
        self._tell(REISSUE, text)

    def old_record(self, name: str, kind: str, values: list[str]) -> None:
        """Record a DNS record before changing it, for rollback. The first call per name and type wins."""
        self._tell(OLD_RECORD, {"name": name, "type": kind, "values": values})

    def record_copies(self, vaults: Mapping[str, str]) -> None:
        """Record the vault whose copy is in use, for each source."""
        self._attempt.write(copies=vaults)

    def _tell(self, kind: str, value: Any) -> None:
        self._attempt.write(step=self.step.id, told=kind, value=value)


@dataclass(frozen=True)
class Group:
    """A limit on the number of running steps, shared by several actions."""

    name: str
    at_once: int


@dataclass(frozen=True)
class Action:
    """The implementation of one action of a plan.

    Attributes:
        run: an idempotent function. It may return JSON data without secrets for later steps.
        always_run: repeat the step in every attempt, because its effect may have been reverted since.
    """

    run: Callable[[Call], Mapping[str, Any] | None]
    group: Group | None = None
    again: bool = False


if TYPE_CHECKING:

    class Work(Protocol):
        """The preflight checks and actions of one kind of restore."""

        def prepared(self, restore: str, history: History) -> AbstractContextManager[Mapping[str, Action]]:
            """Run the preflight checks, which change nothing, and yield the actions by name.

            Args:
                history: the records of earlier attempts; empty in the first attempt.

            Raises:
                TargetNotEmpty: the target is in use.
                PreflightFailed: another check failed.
            """
            ...

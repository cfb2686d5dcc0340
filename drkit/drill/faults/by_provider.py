"""What all faults have in common that the provider does. Their undo waits on the watchdog, and is noted here."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import notes
from drkit.drill.faults.notes import Note
from drkit.drill.faults.port import Prepared
from drkit.drill.faults.watchdog import settle
from drkit.drill.record import NOTHING_LEFT
from drkit.errors import FaultFailed, PreflightFailed
from drkit.providers.power import Recall, recall

if TYPE_CHECKING:
    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection


class ProviderFault(ABC):
    """Base class for faults injected through the provider.

    The revert is armed on the watchdog and also recorded in a local note.

    Raises:
        PreflightFailed: no provider is configured.
    """

    kind: ClassVar[str]
    dies: ClassVar[bool]
    comes_back: ClassVar[bool] = False
    """Whether the effect ends on its own. If any other fault ends early, its duration is unknown."""

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        self.target, self.means = injection.target, means
        self.power = means.provider()
        self.name = means.name(number)

    @abstractmethod
    def recall(self) -> Recall:
        """Return the current state that the revert has to restore."""

    @abstractmethod
    def do(self, wanted: Recall) -> str:
        """Call the provider and describe what it did. ``original`` is the recorded state."""

    @abstractmethod
    def confirm(self) -> str:
        ...

    def impossible(self) -> str:
        """Return why the provider cannot inject the fault, or an empty string."""
        return "" if self.power.has(self.target) else f"{self.power.name} has no machine {self.target}"

    def prepare(self) -> Prepared:
        obstacle = self.impossible()
        if not obstacle and self.means.watchdog is not None:
            obstacle = self.means.watchdog.lacks(self._note(), self.power)
        return Prepared(obstacle, (self.target,), disturbs_hosts=self.dies, dies=self.dies, watched=True)

    def arm(self, seconds: float) -> str:
        note = self._note()
        if self.means.watchdog is not None:
            if obstacle := self.means.watchdog.lacks(note, self.power):
                raise PreflightFailed(obstacle)
            notes.write(note)
            return self.means.watchdog.arm(note, self.power, seconds)
        if not self.means.unwatched:
            raise PreflightFailed(
                f"{self.kind} of {self.target}: no watchdog would revert it if drkit were killed",
                "set drills.watchdog in drkit.yaml, or pass --force",
            )
        notes.write(note)
        return "nowhere: only this or the next drkit run can revert it"

    def inject(self) -> str:
        note = notes.read(self.name)
        if note is None or not self._waits(note):
            raise FaultFailed(f"{self.kind} of {self.target}: the revert is not armed, nothing was done", "arm the fault first")
        message = self.do(note.recall)
        if not self._waits(note):
            # The timer fired during the provider call, so the revert may have preceded the fault.
            recall(self.power, note.recall)
            raise FaultFailed(f"{self.kind} of {self.target}: took effect too late and was reverted")
        return message

    def undo(self) -> str:
        note = notes.read(self.name)
        if note is None or note.undone:
            return NOTHING_LEFT
        message = recall(self.power, note.recall)
        warning = settle(note, self.means.watchdog)
        if not message and not self.comes_back:
            return NOTHING_LEFT
        return (message or f"{note.recall.server} came back by itself") + warning

    def _note(self) -> Note:
        """Return the pending note from an earlier ``arm``, or a new one for the current state."""
        host = self.means.watchdog.host(self.target) if self.means.watchdog is not None else ""
        return notes.read(self.name) or Note(self.name, self.means.cluster, self.kind, self.recall(), host)

    def _waits(self, note: Note) -> bool:
        return self.means.watchdog is None or self.means.watchdog.waits(note)

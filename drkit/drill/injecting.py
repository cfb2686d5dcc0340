"""The fault phase of a drill: arm, inject, confirm and revert each fault on time, recording every step."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from drkit.drill.record import (
    ACKNOWLEDGED,
    ARMED,
    CONFIRMED,
    NOTHING_LEFT,
    SENT,
    UNCONFIRMED,
    UNDOING,
    UNDONE,
    Phase,
)
from drkit.drill.whole import NODE, named
from drkit.errors import DrkitError, FaultFailed, ProberFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from drkit.drill.faults.port import Fault
    from drkit.drill.record import Recorder
    from drkit.drill.values import Injection

CONFIRM_SECONDS = 30.0
"""How long to wait for a fault's effect. Powering off a cloud server takes several seconds."""
_LOOK_SECONDS = 0.2
_UNDO_ATTEMPTS = 3
_AGAIN_SECONDS = 3.0
_BY_EARLIER_TRY = "reverted by an earlier attempt whose response was lost"
_ROOM_SECONDS = 60.0
"""How long a fault waits for recovery from earlier faults. Its timer allows this much for each of them."""
TIMER_MARGIN_SECONDS = 30.0
"""The delay between drkit's own revert and the timer, which is only a fallback."""


class Injecting:
    """Runs each fault of a drill in its own thread, since faults may overlap.

    Args:
        faults: in the order of ``injections``.
        node_problems: returns the node problems that are new since the start of the drill.
    """

    def __init__(
        self,
        faults: Sequence[Fault],
        injections: Sequence[Injection],
        recorder: Recorder,
        nodes: Callable[[], Sequence[str]],
    ) -> None:
        self._injections = tuple(injections)
        self._faults = tuple(faults)
        self._recorder, self._nodes = recorder, nodes
        self._sent = [threading.Event() for _ in injections]
        self._gone = [threading.Event() for _ in injections]
        self._ends = [float("inf")] * len(self._injections)
        """When each fault is due to end, on the monotonic clock."""
        self._over = threading.Event()
        self._errors: list[DrkitError] = []
        self._left: list[DrkitError] = []
        self._threads = [
            threading.Thread(target=self._live, args=(number,), name=f"fault {number}", daemon=True)
            for number in range(len(self._injections))
        ]

    @property
    def errors(self) -> Sequence[DrkitError]:
        """All errors from injecting and reverting."""
        return (*self._errors, *self._left)

    @property
    def left(self) -> Sequence[DrkitError]:
        """The errors of faults that are left for their timers to revert."""
        return tuple(self._left)

    @property
    def done(self) -> bool:
        """Whether all faults have finished."""
        return not any(thread.is_alive() for thread in self._threads)

    def begin(self) -> None:
        """Arm all reverts, then start the fault threads.

        Raises:
            DrkitError: a revert could not be armed. Nothing was injected.
        """
        for number, fault in enumerate(self._faults):
            seconds = sum(injection.after for injection in self._injections[: number + 1]) + self._injections[number].lasts
            location = fault.arm(seconds + number * _ROOM_SECONDS + CONFIRM_SECONDS + TIMER_MARGIN_SECONDS)
            self._say(number, ARMED, location)
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop injecting and wait until all faults are reverted, even if interrupted."""
        self._over.set()
        try:
            self._await_undone()
        except KeyboardInterrupt:  # raised only once
            self._await_undone()
            raise

    def _await_undone(self) -> None:
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()
        for number, (thread, fault) in enumerate(zip(self._threads, self._faults, strict=True)):
            if thread.ident is None:  # armed but never started
                self._undo(number, fault)

    def _live(self, number: int) -> None:
        injection, fault = self._injections[number], self._faults[number]
        try:
            self._inject(number, injection, fault)
        except DrkitError as error:
            self._errors.append(error)
            # Later faults are timed from this one, so they cannot run.
            self._over.set()
        except KeyboardInterrupt:  # also raised in worker threads when drkit shuts down
            self._over.set()
        finally:
            self._sent[number].set()
            self._undo(number, fault)

    def _inject(self, number: int, injection: Injection, fault: Fault) -> None:
        while number and not self._sent[number - 1].wait(_LOOK_SECONDS):
            if self._over.is_set():
                return
        if self._over.wait(injection.after) or not self._has_room(number):
            return
        self._say(number, SENT)
        sent = time.monotonic()
        self._ends[number] = sent + injection.lasts
        self._sent[number].set()
        self._say(number, ACKNOWLEDGED, fault.inject())
        if self._confirmed(number, fault):
            self._over.wait(max(0.0, sent + injection.lasts - time.monotonic()))
        else:
            # The run is already invalid, so skip the remaining faults.
            self._over.set()

    def _has_room(self, number: int) -> bool:
        """Wait for recovery from expired faults, and return False if the drill stops first.

        The safety checks assumed that these faults do not overlap with this one.

        Raises:
            FaultFailed: the cluster did not recover in time.
        """
        deadline = time.monotonic() + _ROOM_SECONDS
        while pending := self._left_over(number):
            if self._over.wait(_LOOK_SECONDS):
                return False
            if time.monotonic() > deadline:
                injection = self._injections[number]
                raise FaultFailed(
                    f"{injection.fault} of {injection.target} was not injected: {pending}",
                    "the cluster needs more time to recover from the previous fault",
                )
        return True

    def _left_over(self, number: int) -> str:
        """Describe expired faults that are not reverted, or nodes that have not recovered.

        While another fault is still active, only the targets of expired faults must have recovered.
        """
        now = time.monotonic()
        expired = [index for index in range(number) if self._ends[index] <= now]
        for index in expired:
            if not self._gone[index].is_set():
                return f"{self._injections[index].fault} of {self._injections[index].target} is not reverted yet"
        if not expired:
            return ""
        problems = self._nodes()
        if len(expired) < number:
            active = {self._injections[index].target for index in range(number) if index not in expired}
            recovering = {self._injections[index].target for index in expired} - active
            problems = [problem for problem in problems if problem.startswith(tuple(f"{named(NODE, '', node)} " for node in recovering))]
        return "; ".join(problems)

    def _confirmed(self, number: int, fault: Fault) -> bool:
        """Poll for the effect. The timeout starts after the injection, which is slow for a drain."""
        started, reason = time.monotonic(), ""
        while time.monotonic() < started + CONFIRM_SECONDS:
            try:
                effect = fault.confirm()
            except DrkitError as error:  # the target may be briefly unreachable
                effect, reason = "", f": {error.message}"
            if effect:
                self._say(number, CONFIRMED, effect)
                return True
            if self._over.wait(_LOOK_SECONDS):
                break
        self._say(number, UNCONFIRMED, f"its effect was not seen within {time.monotonic() - started:.0f} s{reason}")
        return False

    def _undo(self, number: int, fault: Fault) -> None:
        """Revert unconditionally, since a fault can take effect without being acknowledged."""
        with suppress(ProberFailed):
            self._say(number, UNDOING)
        for retries_left in reversed(range(_UNDO_ATTEMPTS)):
            try:
                message = fault.undo()
            except DrkitError as error:
                if retries_left:
                    time.sleep(_AGAIN_SECONDS)
                else:
                    self._left.append(error)
            else:
                self._gone[number].set()
                retried = retries_left < _UNDO_ATTEMPTS - 1
                with suppress(ProberFailed):
                    self._say(number, UNDONE, _BY_EARLIER_TRY if retried and message == NOTHING_LEFT else message)
                return

    def _say(self, number: int, phase: str, said: str = "") -> None:
        try:
            self._recorder.write(Phase(self._recorder.at(), number, phase, said), durably=True)
        except OSError as error:
            raise ProberFailed(f"the drill's record cannot be written: {error.strerror}") from error

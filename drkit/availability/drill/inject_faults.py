"""The fault phase of a drill: create, arm, inject, confirm and revert each fault, recording every step.

Three rules protect the cluster:

- No fault is injected until all are *armed*: each has a timer that reverts it even if drkit dies.
- Every fault is reverted, whether or not its injection seemed to work, and even if the record cannot be written.
- A fault does not start while a node still suffers from one that is *expired*, which means that its duration is over.
  The safety checks in ``drkit.availability.drill.refusals`` assumed that these two do not overlap.

An *injection* is the plan for one fault: its kind, target and timing. A fault's ``number`` is the index of that
injection in the drill. The record shows a fault as *sent* just before drkit injects it, as *acknowledged* when that
call has returned, and as *confirmed* once its effect is observed.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from drkit.availability.drill.cluster_health import health_subject
from drkit.availability.drill.faults.base import Fault, FaultContext
from drkit.availability.drill.faults.fill_disk import FillDisk
from drkit.availability.drill.faults.kubernetes_api import Cordon, DeletePod, Drain
from drkit.availability.drill.faults.network_partitions import BlockClient, Isolate, IsolateFromApi
from drkit.availability.drill.faults.processes import KillProcess, RestartService
from drkit.availability.drill.faults.provider import Detach, PowerOff
from drkit.availability.drill.faults.reboot_node import Reboot
from drkit.availability.drill.faults.stall_node import Stall
from drkit.availability.drill.faults.upgrade_k3s import UpgradeK3s
from drkit.availability.drill.record import (
    ACKNOWLEDGED,
    ARMED,
    CONFIRMED,
    REVERTED,
    REVERTING,
    SENT,
    UNCONFIRMED,
    FaultPhase,
    Recorder,
)
from drkit.availability.drill.resolved_scenario import Injection
from drkit.cluster.views.nodes import NodeView
from drkit.common import process, shutdown
from drkit.common.errors import DrkitError, FaultFailed, ProberFailed, UsageError
from drkit.common.findings import Finding
from drkit.common.retries import Backoff, retry
from drkit.common.waiting import poll

_log = logging.getLogger(__name__)

CONFIRM_SECONDS = 30.0
"""How long to wait for a fault's effect. A provider takes several seconds to power a machine off."""
_HEALING_SECONDS = 60.0
"""How long a fault waits for the cluster to heal from earlier faults. Its timer allows this much for each of them."""
TIMER_MARGIN_SECONDS = 30.0
"""The delay between drkit's own revert and the timer, which is only a fallback."""
_POLL_SECONDS = 0.2

_REVERT_ATTEMPTS = 3
_RETRY_SECONDS = 3.0
_NOTHING_LEFT = "nothing was left"
_REVERTED_EARLIER = "reverted by an earlier attempt whose response was lost"

FACTORIES: Mapping[str, Callable[[Injection, FaultContext, int], Fault]] = {
    "power-off": PowerOff,
    "detach": Detach,
    "isolate": Isolate,
    "isolate-from-api": IsolateFromApi,
    "block-client": BlockClient,
    "fill-disk": FillDisk,
    "kill-process": KillProcess,
    "stall": Stall,
    "restart-service": RestartService,
    "upgrade-k3s": UpgradeK3s,
    "delete-pod": DeletePod,
    "cordon": Cordon,
    "drain": Drain,
    "reboot": Reboot,
}


def create_fault(injection: Injection, context: FaultContext, number: int = 0) -> Fault:
    """Return the fault for an injection, without injecting it.

    Args:
        number: the index of the injection within its drill.

    Raises:
        UsageError: the fault kind is unknown.
        PreflightFailed: the context is missing something that the fault needs.
    """
    factory = FACTORIES.get(injection.fault)
    if factory is None:
        raise UsageError(f"there is no fault {injection.fault!r}", f"there are: {', '.join(sorted(FACTORIES))}")

    return factory(injection, context, number)


class FaultInjector:
    """Runs each fault of a drill in its own thread, since faults may overlap.

    Call ``start``, wait until ``done``, and always call ``stop``, even if ``start`` has failed.

    Args:
        faults: in the order of ``injections``.
        node_problems: returns the node problems that are new since the start of the drill.
    """

    def __init__(
        self,
        faults: Sequence[Fault],
        injections: Sequence[Injection],
        recorder: Recorder,
        node_problems: Callable[[], Sequence[Finding]],
    ) -> None:
        self._injections = tuple(injections)
        self._faults = tuple(faults)
        self._recorder = recorder
        self._node_problems = node_problems

        self._sent = [threading.Event() for _ in injections]
        self._reverted = [threading.Event() for _ in injections]
        self._end_times = [math.inf for _ in injections]
        """When each fault expires, on the monotonic clock; infinite until it is sent."""

        self._stopping = threading.Event()
        """Once this is set, no further fault starts, and the active ones are reverted."""
        self._errors: list[DrkitError] = []
        self._revert_errors: list[DrkitError] = []

        self._threads = [
            threading.Thread(target=self._run_fault, args=(number,), name=f"fault {number}", daemon=True)
            for number in range(len(self._injections))
        ]

    @property
    def errors(self) -> Sequence[DrkitError]:
        """All errors from injecting and reverting."""
        return (*self._errors, *self._revert_errors)

    @property
    def revert_errors(self) -> Sequence[DrkitError]:
        """The errors of faults that are left for their timers to revert."""
        return tuple(self._revert_errors)

    @property
    def done(self) -> bool:
        """Whether all faults have finished."""
        return not any(thread.is_alive() for thread in self._threads)

    def start(self) -> None:
        """Arm all reverts, then start the fault threads.

        Raises:
            DrkitError: a revert could not be armed. Nothing was injected.
        """
        for number, fault in enumerate(self._faults):
            location = fault.arm(self._timer_seconds(number))
            self._record_phase(number, ARMED, location)

        for thread in self._threads:
            thread.start()

    @shutdown.reverting()
    def stop(self) -> None:
        """Stop injecting and wait until all faults are reverted, even if interrupted."""
        self._stopping.set()

        try:
            self._wait_for_reverts()
        except KeyboardInterrupt:
            # drkit ignores further signals, so the second wait is not interrupted.
            self._wait_for_reverts()
            raise

    def _timer_seconds(self, number: int) -> float:
        """Return in how many seconds a fault's timer fires. That is after drkit itself should have reverted it."""
        planned_start = sum(injection.after for injection in self._injections[: number + 1])
        planned_end = planned_start + self._injections[number].duration
        latest_end = planned_end + number * _HEALING_SECONDS + CONFIRM_SECONDS
        return latest_end + TIMER_MARGIN_SECONDS

    def _wait_for_reverts(self) -> None:
        # A thread that was started has an ident, and reverts its own fault.
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()

        # The other faults may be armed already. Reverting them cancels their timers.
        for number, (thread, fault) in enumerate(zip(self._threads, self._faults, strict=True)):
            if thread.ident is None:
                self._revert(number, fault)

    def _run_fault(self, number: int) -> None:
        injection = self._injections[number]
        fault = self._faults[number]

        try:
            if self._wait_until_due(number) and self._wait_until_healed(number):
                self._inject_and_hold(number, injection, fault)
            else:
                _log.info("not injecting %s: the drill is stopping", self._describe(number))
        except DrkitError as error:
            self._errors.append(error)
            # Later faults are timed from this one, so they cannot run.
            self._stopping.set()
        except KeyboardInterrupt:  # also raised in worker threads when drkit shuts down
            self._stopping.set()
        finally:
            self._sent[number].set()  # the next fault's thread may still be waiting for this
            self._revert(number, fault)

    def _wait_until_due(self, number: int) -> bool:
        """Wait until the previous fault is sent, and then for this one's delay. Return False if the drill stops."""
        if number > 0:
            previous_sent = self._sent[number - 1]
            while not previous_sent.wait(_POLL_SECONDS):
                if self._stopping.is_set():
                    return False

        is_stopping = self._stopping.wait(self._injections[number].after)
        return not is_stopping

    def _wait_until_healed(self, number: int) -> bool:
        """Wait until the cluster has healed from expired faults, and return False if the drill stops first.

        Raises:
            FaultFailed: the cluster did not recover in time.
        """
        pending = poll(
            lambda: self._pending_healing(number),
            until=lambda pending: not pending or self._stopping.is_set(),
            seconds=_HEALING_SECONDS,
            interval=_POLL_SECONDS,
        )

        if self._stopping.is_set():
            return False
        if pending:
            raise FaultFailed(
                f"{self._describe(number)} was not injected: {pending}",
                "the cluster needs more time to recover from the previous fault",
            )

        return True

    def _pending_healing(self, number: int) -> str:
        """Describe expired faults that are not reverted, or nodes that have not recovered; empty if there are none."""
        now = time.monotonic()
        expired = [earlier for earlier in range(number) if self._end_times[earlier] <= now]
        active = [earlier for earlier in range(number) if earlier not in expired]
        if not expired:
            return ""

        for earlier in expired:
            if not self._reverted[earlier].is_set():
                return f"{self._describe(earlier)} is not reverted yet"

        problems = self._node_problems()
        if active:
            # An active fault causes problems of its own, so only the targets of expired faults must have recovered.
            expired_targets = {self._injections[earlier].target for earlier in expired}
            active_targets = {self._injections[earlier].target for earlier in active}
            subjects = {health_subject(NodeView(name=node)) for node in expired_targets - active_targets}
            problems = [problem for problem in problems if problem.subject in subjects]

        return "; ".join(problem.message for problem in problems)

    def _inject_and_hold(self, number: int, injection: Injection, fault: Fault) -> None:
        """Inject a fault, and return when it is time to revert it."""
        self._record_phase(number, SENT)
        self._end_times[number] = time.monotonic() + injection.duration
        self._sent[number].set()

        description = fault.inject()
        self._record_phase(number, ACKNOWLEDGED, description)

        if self._confirm(number, fault):
            remaining_seconds = max(0.0, self._end_times[number] - time.monotonic())
            self._stopping.wait(remaining_seconds)
        else:
            # The run is already invalid, so the remaining faults would prove nothing.
            self._stopping.set()

    def _confirm(self, number: int, fault: Fault) -> bool:
        """Return whether the fault's effect appears within ``CONFIRM_SECONDS``, and record the answer.

        That time starts only after the injection has returned, because a drain can take minutes.
        """
        started = time.monotonic()
        error_suffix = ""

        def observe() -> str:
            nonlocal error_suffix
            try:
                return fault.confirm()
            except DrkitError as error:  # the target may be briefly unreachable
                error_suffix = f": {error.message}"
                return ""

        effect = poll(
            observe,
            until=lambda seen: seen or self._stopping.is_set(),
            seconds=CONFIRM_SECONDS,
            interval=_POLL_SECONDS,
        )
        if effect:
            self._record_phase(number, CONFIRMED, effect)
            return True

        waited = time.monotonic() - started
        self._record_phase(number, UNCONFIRMED, f"its effect was not seen within {waited:.0f} s{error_suffix}")
        return False

    def _revert(self, number: int, fault: Fault) -> None:
        """Revert unconditionally, since a fault can take effect without being acknowledged."""
        with suppress(ProberFailed):  # the record cannot be written, which must not prevent the revert
            self._record_phase(number, REVERTING)

        failures: list[str] = []
        backoff = Backoff(attempts=_REVERT_ATTEMPTS, first_pause=_RETRY_SECONDS, longest_pause=_RETRY_SECONDS)
        try:
            with process.cleaning_up():  # allows pauses and API requests even after Ctrl-C
                message = retry(fault.revert, lambda _: backoff, report=failures.append)
        except DrkitError as error:
            self._revert_errors.append(error)
            return

        self._reverted[number].set()

        # None means that no fault was left, from which the judge concludes that it ended before its time.
        # That does not follow after a retry: an attempt that seemed to fail may have reverted it.
        if failures and message is None:
            message = _REVERTED_EARLIER
        with suppress(ProberFailed):
            self._record_phase(number, REVERTED, message or _NOTHING_LEFT, found_nothing=message is None)

    def _record_phase(self, number: int, phase: str, message: str = "", *, found_nothing: bool = False) -> None:
        entry = FaultPhase(self._recorder.at(), number, phase, message, found_nothing=found_nothing)
        try:
            self._recorder.write(entry, durably=True)
        except OSError as error:
            raise ProberFailed(f"the drill's record cannot be written: {error.strerror}") from error

    def _describe(self, number: int) -> str:
        injection = self._injections[number]
        return f"{injection.fault} of {injection.target}"

"""The fault phase of a drill: create, arm, inject, confirm and revert each fault, recording every step."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from drkit.cluster.views.nodes import NodeView
from drkit.common import process, shutdown
from drkit.common.errors import DrkitError, FaultFailed, ProberFailed, UsageError
from drkit.common.retries import (
    Backoff,
    retry,
)
from drkit.common.waiting import poll
from drkit.drill.cluster_health import health_subject
from drkit.drill.faults.base import Fault, FaultContext
from drkit.drill.faults.fill_disk import FillDisk
from drkit.drill.faults.kubernetes_api import Cordon, DeletePod, Drain
from drkit.drill.faults.network_partitions import BlockClient, Isolate, IsolateFromApi
from drkit.drill.faults.processes import KillProcess, RestartService, UpgradeK3s
from drkit.drill.faults.provider import Detach, PowerOff
from drkit.drill.faults.stall_node import Stall
from drkit.drill.record import (
    ACKNOWLEDGED,
    ARMED,
    CONFIRMED,
    NOTHING_TO_REVERT,
    REVERTED,
    REVERTING,
    SENT,
    UNCONFIRMED,
    FaultPhase,
    Recorder,
)
from drkit.drill.resolved_scenario import Injection

CONFIRM_SECONDS = 30.0
"""How long to wait for a fault's effect. Powering off a cloud server takes several seconds."""
_POLL_SECONDS = 0.2
_REVERT_ATTEMPTS = 3
_RETRY_SECONDS = 3.0
_REVERTED_EARLIER = "reverted by an earlier attempt whose response was lost"
_RECOVERY_SECONDS = 60.0
"""How long a fault waits for recovery from earlier faults. Its timer allows this much for each of them."""
TIMER_MARGIN_SECONDS = 30.0
"""The delay between drkit's own revert and the timer, which is only a fallback."""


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
}


class FaultInjector:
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
        node_problems: Callable[[], Sequence[str]],
    ) -> None:
        self._injections = tuple(injections)
        self._faults = tuple(faults)
        self._recorder = recorder
        self._node_problems = node_problems
        self._sent = [threading.Event() for _ in injections]
        self._reverted = [threading.Event() for _ in injections]
        self._end_times = [float("inf")] * len(self._injections)
        """When each fault is due to end, on the monotonic clock."""
        self._stopping = threading.Event()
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
            seconds = (
                sum(injection.after for injection in self._injections[: number + 1]) + self._injections[number].duration
            )
            location = fault.arm(seconds + number * _RECOVERY_SECONDS + CONFIRM_SECONDS + TIMER_MARGIN_SECONDS)
            self._record_phase(number, ARMED, location)
        for thread in self._threads:
            thread.start()

    @shutdown.reverting()
    def stop(self) -> None:
        """Stop injecting and wait until all faults are reverted, even if interrupted."""
        self._stopping.set()
        try:
            self._wait_for_reverts()
        except KeyboardInterrupt:  # raised only once
            self._wait_for_reverts()
            raise

    def _wait_for_reverts(self) -> None:
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()
        for number, (thread, fault) in enumerate(zip(self._threads, self._faults, strict=True)):
            if thread.ident is None:  # armed but never started
                self._revert(number, fault)

    def _run_fault(self, number: int) -> None:
        injection = self._injections[number]
        fault = self._faults[number]
        try:
            self._inject(number, injection, fault)
        except DrkitError as error:
            self._errors.append(error)
            # Later faults are timed from this one, so they cannot run.
            self._stopping.set()
        except KeyboardInterrupt:  # also raised in worker threads when drkit shuts down
            self._stopping.set()
        finally:
            self._sent[number].set()
            self._revert(number, fault)

    def _inject(self, number: int, injection: Injection, fault: Fault) -> None:
        while number and not self._sent[number - 1].wait(_POLL_SECONDS):
            if self._stopping.is_set():
                return
        if self._stopping.wait(injection.after) or not self._wait_for_recovery(number):
            return
        self._record_phase(number, SENT)
        sent = time.monotonic()
        self._end_times[number] = sent + injection.duration
        self._sent[number].set()
        self._record_phase(number, ACKNOWLEDGED, fault.inject())
        if self._confirm(number, fault):
            self._stopping.wait(max(0.0, sent + injection.duration - time.monotonic()))
        else:
            # The run is already invalid, so skip the remaining faults.
            self._stopping.set()

    def _wait_for_recovery(self, number: int) -> bool:
        """Wait for recovery from expired faults, and return False if the drill stops first.

        The safety checks assumed that these faults do not overlap with this one.

        Raises:
            FaultFailed: the cluster did not recover in time.
        """
        pending = poll(
            lambda: self._pending_recovery(number),
            until=lambda pending: not pending or self._stopping.is_set(),
            seconds=_RECOVERY_SECONDS,
            interval=_POLL_SECONDS,
        )
        if self._stopping.is_set():
            return False
        if pending:
            injection = self._injections[number]
            raise FaultFailed(
                f"{injection.fault} of {injection.target} was not injected: {pending}",
                "the cluster needs more time to recover from the previous fault",
            )
        return True

    def _pending_recovery(self, number: int) -> str:
        """Describe expired faults that are not reverted, or nodes that have not recovered.

        While another fault is still active, only the targets of expired faults must have recovered.
        """
        now = time.monotonic()
        expired = [index for index in range(number) if self._end_times[index] <= now]
        for index in expired:
            if not self._reverted[index].is_set():
                return f"{self._injections[index].fault} of {self._injections[index].target} is not reverted yet"
        if not expired:
            return ""
        problems = self._node_problems()
        if len(expired) < number:
            active = {self._injections[index].target for index in range(number) if index not in expired}
            recovering = {self._injections[index].target for index in expired} - active
            subjects = tuple(f"{health_subject(NodeView(name=node))} " for node in recovering)
            problems = [problem for problem in problems if problem.startswith(subjects)]
        return "; ".join(problems)

    def _confirm(self, number: int, fault: Fault) -> bool:
        """Poll for the effect. The timeout starts after the injection, which is slow for a drain."""
        started = time.monotonic()
        reason = ""

        def observe() -> str:
            nonlocal reason
            try:
                return fault.confirm()
            except DrkitError as error:  # the target may be briefly unreachable
                reason = f": {error.message}"
                return ""

        effect = poll(
            observe, until=lambda seen: seen or self._stopping.is_set(), seconds=CONFIRM_SECONDS, interval=_POLL_SECONDS
        )
        if effect:
            self._record_phase(number, CONFIRMED, effect)
        else:
            waited = time.monotonic() - started
            self._record_phase(number, UNCONFIRMED, f"its effect was not seen within {waited:.0f} s{reason}")
        return bool(effect)

    def _revert(self, number: int, fault: Fault) -> None:
        """Revert unconditionally, since a fault can take effect without being acknowledged."""
        with suppress(ProberFailed):
            self._record_phase(number, REVERTING)

        failures: list[str] = []
        backoff = Backoff(attempts=_REVERT_ATTEMPTS, first_pause=_RETRY_SECONDS, longest_pause=_RETRY_SECONDS)
        try:
            with process.cleaning_up():
                message = retry(fault.revert, lambda _: backoff, report=failures.append)
        except DrkitError as error:
            self._revert_errors.append(error)
            return

        self._reverted[number].set()
        if failures and message == NOTHING_TO_REVERT:
            message = _REVERTED_EARLIER
        with suppress(ProberFailed):
            self._record_phase(number, REVERTED, message)

    def _record_phase(self, number: int, phase: str, message: str = "") -> None:
        try:
            self._recorder.write(FaultPhase(self._recorder.at(), number, phase, message), durably=True)
        except OSError as error:
            raise ProberFailed(f"the drill's record cannot be written: {error.strerror}") from error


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

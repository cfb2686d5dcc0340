"""When a restore goes on without a source. The rules are the same for every kind.

A step that fails, or makes no progress, blocks only the steps that need it. The restore gives it up:

- without trying, if the user names its source with ``--give-up``;
- after one more try, if an earlier attempt has reported its failure, with ``--resume --allow-data-loss``;
- at once in a rehearsal;
- without asking, if the target has refused what the data belongs to, such as the CloudNativePG Cluster of a database
  (``PrerequisiteRefused``), because every attempt would fail alike.

The source's remaining steps are then skipped, its pods stay at the gate, and the restore exits with 3.
The executor runs every step through ``run_or_give_up``, and each of its tries through ``run_with_deadline``.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Callable

from drkit.common import process
from drkit.common.errors import (
    ClusterBusy,
    DrkitError,
    KubeUnreachable,
    PrerequisiteRefused,
    RestoreFailed,
    SourceFailed,
    VaultLocked,
    VaultUnreachable,
)
from drkit.common.isolated_work import run_isolated
from drkit.common.stall_timer import StallTimer
from drkit.steps.base import StepCall
from drkit.steps.results import GivenUp, StepResult
from drkit.steps.stakes import run_secured

_log = logging.getLogger(__name__)

_BY_OPTION = "given up with --give-up"
_LAST_TRY_SECONDS = 30.0
"""Replaces ``stall_timeout`` for a step that has hung before, once the user has accepted its loss."""
_SHARED_FAILURES = (VaultUnreachable, VaultLocked, KubeUnreachable, ClusterBusy)
"""These say nothing about one source: giving sources up for them would lose one after the other."""


def run_with_deadline(call: StepCall) -> StepResult:
    """Run a step once. One that can be given up is canceled with ``Stalled`` if it makes no progress for too long."""
    step = call.step
    context = call.context
    if not step.can_be_given_up:
        return run_secured(call)

    sources = context.sources.keys() & {step.source, *step.sources_at_stake(context.plan)}
    total_bytes = sum(context.sources[name].size for name in sources)
    seconds = context.config.stall_seconds(total_bytes)

    is_last_try = step.id in context.stopped and context.consent.accepts(step.id)
    if is_last_try:
        seconds *= min(1.0, _LAST_TRY_SECONDS / context.config.stall_timeout)

    return run_isolated(StallTimer(seconds), lambda: run_secured(call))


def run_or_give_up(call: StepCall, run: Callable[[], StepResult]) -> StepResult:
    """Return the result of ``run``, or of skipping the step or giving it up.

    Raises:
        DrkitError: the step has failed, and is not given up. If it could be, the hint says with which option.
    """
    step = call.step
    context = call.context
    if step.is_skipped(context):
        _log.info("skipping step %s: earlier steps have left it nothing to do", step.id)
        return StepResult(skipped=True)

    if step.is_only_for(context.request.give_up, context.plan):
        return _prepare_retry(call, run) if step.prepares_retry else _give_up(call, _BY_OPTION)

    try:
        return run()
    except DrkitError as error:
        if not step.can_be_given_up or process.is_stopping():
            raise

        if _is_accepted(call, error):
            _log.info("giving up step %s after %s: the restore may go on without it", step.id, type(error).__name__)
            preparation = error.hint if isinstance(error, PrerequisiteRefused) else ""
            return _give_up(call, error.message, preparation)

        error.add_hint(_hint(call, error))
        if not isinstance(error, _SHARED_FAILURES):
            error.loss_ids += (step.id,)

        # SourceFailed and its subclasses, such as Stalled, exit with 3, which would mean that the restore has finished.
        if isinstance(error, SourceFailed) and not error.transient:
            failure = RestoreFailed(error.message, error.hint, explains_resume=error.explains_resume)
            failure.loss_ids = error.loss_ids
            raise failure from error
        raise


def _prepare_retry(call: StepCall, run: Callable[[], StepResult]) -> StepResult:
    """Give a step one try although its source is given up, because a later restore needs what it creates."""
    if call.is_retry:  # it has had its try in an earlier attempt, and may be why the user gives up
        return _give_up(call, _BY_OPTION, f"by hand, {call.step.describe()}")

    try:
        return run()
    except DrkitError as error:
        if process.is_stopping():
            raise
        return _give_up(call, error.message, error.hint)


def _is_accepted(call: StepCall, error: DrkitError) -> bool:
    """Return whether the restore may go on after this error."""
    request = call.context.request

    # With --switch-off, the old cluster still has the data, and would be powered off next.
    if isinstance(error, PrerequisiteRefused) and not request.powers_off_after_loading:
        return True

    if isinstance(error, _SHARED_FAILURES):
        return False
    if request.policies.gives_up_failures:
        return True

    return call.context.consent.accepts(call.step.id, *error.loss_ids)


def _hint(call: StepCall, error: DrkitError) -> str:
    if call.context.request.temporary or not call.context.plan.can_resume_after(error):
        return ""

    command = f"drkit restore --to {call.context.plan.target} --resume"
    if not isinstance(error, _SHARED_FAILURES):
        return f"to try once more, and go on without what fails again: {command} --allow-data-loss"
    if call.step.source and error.unreadable:
        return f"if the vault is lost, go on without this part: {command} --give-up {shlex.quote(call.step.source)}"
    return ""


def _give_up(call: StepCall, reason: str, preparation: str = "") -> GivenUp:
    """Name what is not restored. ``preparation`` is what the user has to do before a retry can succeed."""
    step = call.step
    sources = step.sources_at_stake(call.context.plan)
    call.unrestored.clear()

    for source in sources:
        command = call.context.retry_command(source)
        retry = f"{preparation}, then: {command}" if preparation else command + step.retry_options
        call.partial(source, reason=reason, retry=retry)
    if not sources:
        call.partial(step.id, reason=reason, retry=preparation or f"do it by hand: {step.describe()}")

    return GivenUp(sources=sources)

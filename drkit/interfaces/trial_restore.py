"""The rule of ``verify --deep`` for every kind: a source is restored, is damaged, or is "read, not restored".

Only an error about the backup's content counts as damage. Any other failure says nothing about the backup, and costs
only this source: a missing program or locale, a full disk, a server that hangs, a fault in the kind's own code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from drkit.common import errors, process
from drkit.common.errors import CannotRestoreHere, DrkitError, PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.common.sandbox.scratch_space import ROOM_HINT, find_shortage
from drkit.common.watchdog import Watchdog

READ_NOT_RESTORED = "read, not restored"
DAMAGE = (errors.VerificationFailed, errors.RestoreFailed, errors.NoSuchPoint, errors.WrongKey)
_VAULT_ERRORS = (errors.VaultUnreachable, errors.VaultLocked)
_CHECK_HINT = "drkit check"


def try_restore(restore: Callable[[], Iterable[Finding]], stall_seconds: float) -> list[Finding]:
    """Return the findings of a restore, or only one that ``is_unrestored``. Raise damage, and the vault's errors."""
    try:
        findings = Watchdog(stall_seconds).run(lambda: list(restore()))
    except DrkitError as error:
        if error.unreadable or isinstance(error, _VAULT_ERRORS):
            raise
        fault = _fault_of_this_machine(error.message) or (None if isinstance(error, DAMAGE) else error)
        if fault is None:
            raise
    except (OSError, process.DeadlineExceeded) as error:
        fault = _fault_of_this_machine(str(error)) or PreflightFailed(str(error))
    except Exception as error:  # noqa: BLE001 - it must not cost the other sources; its text may quote their data
        fault = PreflightFailed(f"unexpected {type(error).__name__}", "report this bug: drkit support-bundle")
    else:
        fault = next(filter(None, (_fault_of_this_machine(finding.message) for finding in findings)), None)
        if fault is None:
            return findings
    return [not_restored(fault)]


def _fault_of_this_machine(message: str) -> DrkitError | None:
    if "error while loading shared libraries" in message:
        return PreflightFailed(message, "install that program again")
    return PreflightFailed(message, ROOM_HINT) if find_shortage(message) else None


def not_restored(reason: DrkitError) -> Finding:
    """Return the finding for a source that was only read."""
    code = 0 if isinstance(reason, CannotRestoreHere) else PreflightFailed.exit_code
    return Finding(severity=Severity.SKIPPED, message=reason.message, hint=reason.hint or _CHECK_HINT, exit_code=code)


def is_unrestored(finding: Finding) -> bool:
    """Return whether a finding of a verification comes from ``not_restored``."""
    return finding.severity is Severity.SKIPPED

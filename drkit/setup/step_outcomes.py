"""Run a step of ``drkit init`` so that its failure does not stop the next one."""

from __future__ import annotations

from collections.abc import Iterator

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding, Severity


def attempt(subject: str, step: Iterator[str | Finding]) -> Iterator[Finding]:
    """Run a step, which is a generator of what it has done. Yield a finding for each item, and for an error."""
    try:
        for outcome in step:
            if isinstance(outcome, Finding):
                yield outcome
            else:
                yield Finding(severity=Severity.OK, subject=subject, message=outcome)
    except DrkitError as error:
        process.check_interrupt()  # if Ctrl-C has caused the error, stop instead of going on with the next step
        yield Finding.from_error(error, subject)
    except (OSError, process.DeadlineExceeded) as error:
        yield Finding(subject=subject, message=str(error))

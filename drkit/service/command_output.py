"""The part of a command's ``--json`` output that the scheduler, or drkit on another machine, acts on.

Each result model words its own ``summary``, so the reader needs to know none of them.
"""

from __future__ import annotations

import json

from drkit.common.errors import EXIT_CODES
from drkit.common.findings import Finding
from drkit.common.text_format import printable
from drkit.common.values import Value

MAX_SUMMARY_LENGTH = 400


class ReportedError(Value):
    """A ``DrkitError`` as a command prints it."""

    message: str
    hint: str = ""
    transient: bool = False


class CommandOutput(Value):
    """The fields that mean the same for every command that has them."""

    summary: str = ""
    error: ReportedError | None = None
    shrinkage: tuple[Finding, ...] = ()
    """The losses that a backup has noticed, and that the user has not accepted."""
    news: tuple[Finding, ...] = ()
    """What a backup has protected for the first time, and an application that was deleted."""

    @property
    def is_transient_failure(self) -> bool:
        return self.error is not None and self.error.transient


def parse_output(stdout: bytes) -> CommandOutput:
    """Return what a command has printed. Malformed output, as from a killed process, gives empty fields."""
    try:
        return CommandOutput.model_validate(json.loads(stdout))
    except (ValueError, RecursionError):
        return CommandOutput()


def summarize_run(output: CommandOutput, status: int, last_message: str = "") -> str:
    """Return one short, printable line about a run.

    Args:
        status: the exit code; negative for a signal.
        last_message: the last line of its log, which has to do if there is no result.
    """
    if output.error and output.error.message:
        text = output.error.message
    elif status == 0:
        text = output.summary or "done"
    elif status < 0:
        text = f"killed by signal {-status}: {last_message}".rstrip(": ")
    else:
        meaning = EXIT_CODES.get(status, "failed")
        text = f"{meaning}: {output.summary or last_message}".rstrip(": ")

    line = printable(" ".join(text.split()))
    if len(line) > MAX_SUMMARY_LENGTH:
        return f"{line[: MAX_SUMMARY_LENGTH - 1]}…"
    return line

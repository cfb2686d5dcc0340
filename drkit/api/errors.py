"""The exceptions of ``drkit.api``."""

from __future__ import annotations

from drkit.api.results import Document


class CommandFailed(Exception):
    """drkit has refused the request, or has not done all of it.

    Attributes:
        exit_code: as ``drkit COMMAND --help`` lists them. It is negative if a signal has killed drkit.
        message: what failed, and why.
        hint: what to do next, in terms of the command line. It may be empty.
        document: what ``--json`` has printed. After a partial failure, that is the report.
    """

    def __init__(self, exit_code: int, message: str, hint: str, document: Document) -> None:
        super().__init__(exit_code, message, hint, document)
        self.exit_code = exit_code
        self.message = message
        self.hint = hint
        self.document = document

    def __str__(self) -> str:
        return f"{self.message}\nhint: {self.hint}" if self.hint else self.message


class NotMeasured(Exception):
    """A drill has not measured the requested figure. With 0 in its place, an assertion would pass without proof."""

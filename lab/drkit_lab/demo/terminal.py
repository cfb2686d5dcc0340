"""Demo output: headings, commands and tables, colored only on a terminal."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

_STYLES = {"bold": "1", "red": "1;31"}
"""Faint text, green, cyan and yellow are hard to read on a light background, and blue is on a dark one."""


class Terminal:
    """A writer that flushes each line to stdout, to keep it in order with the output of child processes."""

    def __init__(self) -> None:
        self._colored = sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
        self._headings = 0

    def heading(self, text: str) -> None:
        """Print the numbered heading of a step."""
        self._headings += 1
        self.line()
        self.line(self._styled(f"{self._headings}. {text}", "bold"))

    def line(self, text: str = "", style: str = "") -> None:
        print(self._styled(text, style) if style else text, flush=True)

    def command(self, text: str) -> None:
        """Print a command that is about to run."""
        self.line()
        self.line(self._styled(f"$ {text}", "bold"))

    def listing(self, text: str) -> None:
        """Print a file's content, indented."""
        for line in text.splitlines():
            self.line(f"    {line}")

    def table(self, rows: Sequence[Sequence[str]], right_aligned: Sequence[int] = ()) -> None:
        """Print a table with aligned columns.

        Args:
            rows: the header, then the data. ``FAILED`` in the first column is colored.
            right_aligned: the indexes of right-aligned columns.
        """
        widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
        for number, row in enumerate(rows):
            cells = [
                cell.rjust(width) if column in right_aligned else cell.ljust(width)
                for column, (cell, width) in enumerate(zip(row, widths, strict=True))
            ]
            cells[0] = self._styled(cells[0], "red" if row[0] == "FAILED" else "")
            self.line("  " + "  ".join(cells).rstrip(), "" if number else "bold")

    def _styled(self, text: str, style: str) -> str:
        return f"\x1b[{_STYLES[style]}m{text}\x1b[0m" if self._colored and style else text

"""Demo output: headings, commands and tables, colored only on a terminal."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

_STYLES = {"bold": "1", "red": "1;31"}
"""The ANSI code of each style.

There are no others: faint text, green, cyan and yellow are hard to read on a light background, and blue on a dark one.
"""


class Terminal:
    """A writer that flushes each line to stdout, to keep it in order with the output of child processes."""

    def __init__(self) -> None:
        supports_color = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
        self._uses_color = supports_color and not os.environ.get("NO_COLOR")
        self._heading_count = 0

    def heading(self, text: str) -> None:
        """Print the numbered heading of a step."""
        self._heading_count += 1
        self.line()
        self.line(f"{self._heading_count}. {text}", "bold")

    def line(self, text: str = "", style: str = "") -> None:
        """Print a line. ``style`` is ``bold``, ``red``, or empty for plain text."""
        print(self._styled(text, style), flush=True)

    def command(self, text: str) -> None:
        """Print a command that is about to run."""
        self.line()
        self.line(f"$ {text}", "bold")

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
        columns = zip(*rows, strict=True)
        widths = [max(map(len, column)) for column in columns]

        header, *data_rows = rows
        self.line(self._format_row(header, widths, right_aligned), "bold")
        for row in data_rows:
            self.line(self._format_row(row, widths, right_aligned))

    def _format_row(self, row: Sequence[str], widths: Sequence[int], right_aligned: Sequence[int]) -> str:
        cells = []
        for column, cell in enumerate(row):
            if column in right_aligned:
                cells.append(cell.rjust(widths[column]))
            else:
                cells.append(cell.ljust(widths[column]))

        if row[0] == "FAILED":
            cells[0] = self._styled(cells[0], "red")

        return "  " + "  ".join(cells).rstrip()

    def _styled(self, text: str, style: str) -> str:
        if not self._uses_color or not style:
            return text

        return f"\x1b[{_STYLES[style]}m{text}\x1b[0m"

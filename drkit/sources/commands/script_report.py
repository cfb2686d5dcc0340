"""What a preset's script reports about a server or a load, and whether a load is complete. Reports are untrusted."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from drkit.common.text_format import first_lines, printable

_MAX_LINES = 20
_MAX_LENGTH = 300


@dataclass(frozen=True)
class ScriptReport:
    """Lines of the form ``KEYWORD TEXT``. ``common.sh`` lists the keywords."""

    output: bytes

    def texts(self, keyword: str) -> list[str]:
        """Return the texts of the first lines with a keyword."""
        lines = (line.partition(" ") for line in self.output.decode(errors="replace").split("\n"))
        texts = dict.fromkeys(printable(text.strip()[:_MAX_LENGTH]) for word, _, text in lines if word == keyword)
        return list(first_lines(list(texts), _MAX_LINES))


def compare_counts(
    expected: Mapping[str, int], actual: Mapping[str, int], unit: str, *, exact: bool
) -> tuple[list[str], list[str]]:
    """Describe the tables that have lost records in a load, and those whose missing records may have expired."""
    fewer = [
        f"{printable(table)} has {actual.get(table, 'none')} of {count} {unit}"
        for table, count in expected.items()
        if actual.get(table, -1) < count
    ]
    return (fewer, []) if exact or expected.keys() - actual.keys() else ([], fewer)

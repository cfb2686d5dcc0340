"""What a preset's script reports about a database server or a load, and whether a load is complete.

A preset's script is the shell script that dumps and loads one kind of database, in its pod or in a sandbox.
Its reports are untrusted, so their texts are made printable, and limited in length and number.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from drkit.common.text_format import first_lines, printable

_MAX_LINES = 20
_MAX_LENGTH = 300


@dataclass(frozen=True)
class ScriptReport:
    """Lines of the form ``KEYWORD TEXT``, such as ``server mysqld 8.4.2``. ``common.sh`` lists the keywords."""

    output: bytes

    def texts(self, keyword: str) -> list[str]:
        """Return the distinct texts with a keyword. A long list is shortened, and ends with ``and N more``."""
        texts = []
        for line in self.output.decode(errors="replace").split("\n"):
            first_word, _, text = line.partition(" ")
            if first_word == keyword:
                texts.append(printable(text.strip()[:_MAX_LENGTH]))

        distinct_texts = list(dict.fromkeys(texts))
        return first_lines(distinct_texts, _MAX_LINES)

    def names(self, keyword: str) -> list[str]:
        """Return all names that follow a keyword in hex, decoded and sorted. They may not be printable."""
        encoded = re.findall(rb"^%b ((?:[0-9a-fA-F]{2})+)\n" % keyword.encode(), self.output, re.MULTILINE)
        return sorted({bytes.fromhex(name.decode()).decode(errors="replace") for name in encoded})

    def ends_with(self, line: str) -> bool:
        return self.output.endswith(f"\n{line}\n".encode())


class MissingRecords(NamedTuple):
    """The tables with too few records after a load, each as in ``shop.orders has 3 of 5 rows``.

    Attributes:
        lost: the load has lost the records.
        expired: the records may have expired since the backup. At most one of the two lists has entries.
    """

    lost: list[str]
    expired: list[str]


def compare_counts(expected: Mapping[str, int], actual: Mapping[str, int], unit: str, *, exact: bool) -> MissingRecords:
    """Compare the records by table after a load with those of the backup. Additional records are accepted.

    Missing records count as lost if the counts are ``exact``, or if an entire table is missing.
    """
    shortfalls = []
    for table, count in expected.items():
        if table not in actual:
            shortfalls.append(f"{printable(table)} has none of {count} {unit}")
        elif actual[table] < count:
            shortfalls.append(f"{printable(table)} has {actual[table]} of {count} {unit}")

    is_table_missing = any(table not in actual for table in expected)
    if exact or is_table_missing:
        return MissingRecords(lost=shortfalls, expired=[])
    return MissingRecords(lost=[], expired=shortfalls)

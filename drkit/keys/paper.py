"""An encrypted bundle as lines that people and scanners can read: numbered, grouped, each with a checksum. Pure.

A line is ``12/85: YWdl LWVu Y3J5 … - 9f3c``: its number and how many there are, characters of age's armor in groups,
and the CRC-16 (CCITT) of numbers and characters, in hexadecimal digits. There is no hyphen in the armor, so the
checksum is found again.
"""

from __future__ import annotations

import binascii
import re

from drkit.errors import VerificationFailed
from drkit.keys import age
from drkit.observe.text import few

_GROUP = 8
_LINE = re.compile(
    r"^\s*(\d{1,5})\s*/\s*(\d{1,5})\s*:\s*([A-Za-z0-9+/= \t]+?)\s*-\s*([0-9a-fA-F]{4})\s*$", re.MULTILINE
)
_SHOWN = 20


def lines(armored: str) -> list[str]:
    """Return the numbered, checksummed lines for an armored bundle."""
    body = armored.removeprefix(age.BEGIN).strip().removesuffix(age.END).split()
    encoded = []
    for number, text in enumerate(body, 1):
        groups = " ".join(text[begin : begin + _GROUP] for begin in range(0, len(text), _GROUP))
        encoded.append(f"{number:3}/{len(body)}: {groups} - {_checksum(number, len(body), text)}")
    return encoded


def _checksum(number: int, count: int, text: str) -> str:
    return f"{binascii.crc_hqx(f'{number}/{count}:{text}'.encode(), 0xFFFF):04x}"


def is_paper(text: str) -> bool:
    """Return whether the text contains a line of a paper copy."""
    return _LINE.search(text) is not None


def read(text: str) -> str:
    """Rebuild the armored bundle from typed or scanned lines, ignoring any other text.

    Raises:
        VerificationFailed: lines are missing or misread. The message lists them.
    """
    valid: dict[int, str] = {}
    counts: set[int] = set()
    for number, count, groups, checksum in _LINE.findall(text):
        plain = "".join(groups.split())
        if _checksum(int(number), int(count), plain) == checksum.lower():
            valid[int(number)] = plain
            counts.add(int(count))
    if len(counts) != 1:
        raise VerificationFailed(
            "the lines come from several pages" if counts else "no line has a valid checksum",
            "use the lines of one page, and watch for 0/O and 1/l/I",
        )
    count = counts.pop()
    missing = sorted(set(range(1, count + 1)) - valid.keys())
    if missing:
        raise VerificationFailed(
            f"missing or misread lines (of {count}): {few([str(line) for line in missing], _SHOWN)}",
            "compare these lines with the page, and watch for 0/O and 1/l/I",
        )
    return "\n".join([age.BEGIN, *(valid[number] for number in range(1, count + 1)), age.END, ""])

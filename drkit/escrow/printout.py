"""An escrow bundle on paper, and reading it back.

The printable page is self-contained HTML. It shows age's armor, the encrypted bundle in Base64, in lines such as::

    12/85: YWdlLWVu Y3J5cHRp … - 9f3c

These are the line number, the line count, one line of the armor in groups, and the CRC-16 (CCITT) of all three in hex.
Base64 has no hyphen, so the checksum is unambiguous.
"""

from __future__ import annotations

import binascii
import hashlib
import re
from collections.abc import Sequence
from datetime import datetime

from drkit.common.errors import VerificationFailed
from drkit.common.pages import render_page
from drkit.common.text_format import join_truncated
from drkit.escrow import bundle
from drkit.escrow.bundle import KeyMaterial
from drkit.escrow.recovery_instructions import recovery_steps

TRANSCRIPT_FILE = "LINES.txt"
"""The file into which the instructions ask the user to type or scan the lines."""

_GROUP_LENGTH = 8
_CRC_INITIAL_VALUE = 0xFFFF
_MAX_LISTED_LINES = 20
_LINE = re.compile(
    r"""
    ^ \s* (?P<number>\d{1,5}) \s* / \s* (?P<count>\d{1,5}) \s* :    # 12/85:
    \s* (?P<groups>[A-Za-z0-9+/= \t]+?) \s*                         # YWdlLWVu Y3J5cHRp
    - \s* (?P<checksum>[0-9a-fA-F]{4}) \s* $                        # - 9f3c
    """,
    re.MULTILINE | re.VERBOSE,
)


def render_printout(material: KeyMaterial, recipients: Sequence[str], created: datetime, armored: str) -> str:
    """Return the HTML page for an armored bundle. It lists the items of ``material`` without their content."""
    vault_rows = []
    for vault in material.vaults:
        repository = f"{vault.repository_id} {vault.encryption}".strip()
        vault_rows.append((vault.name, vault.url, repository or "none yet"))

    return render_page(
        "printout.html",
        cluster=material.cluster,
        created=created,
        transcript=TRANSCRIPT_FILE,
        steps=recovery_steps(TRANSCRIPT_FILE),
        vaults=vault_rows,
        recipients=recipients,
        included=[f"{item.name}: {item.description}" for item in material.items],
        missing=[f"{item.name}: {item.reason}" for item in material.missing],
        sha256=hashlib.sha256(armored.encode()).hexdigest(),
        lines=encode_paper_lines(armored),
    )


def encode_paper_lines(armored: str) -> list[str]:
    """Return the numbered, checksummed lines for an armored bundle."""
    body = armored.removeprefix(bundle.ARMOR_BEGIN).strip().removesuffix(bundle.ARMOR_END)
    armor_lines = body.split()
    count = len(armor_lines)

    printed_lines = []
    for number, line in enumerate(armor_lines, start=1):
        groups = [line[start : start + _GROUP_LENGTH] for start in range(0, len(line), _GROUP_LENGTH)]
        printed_lines.append(f"{number:3}/{count}: {' '.join(groups)} - {_checksum(number, count, line)}")

    return printed_lines


def _checksum(number: int, count: int, armor_line: str) -> str:
    crc = binascii.crc_hqx(f"{number}/{count}:{armor_line}".encode(), _CRC_INITIAL_VALUE)
    return f"{crc:04x}"


def is_printout(text: str) -> bool:
    """Return whether the text contains a line in the printed format, even one with a wrong checksum."""
    return _LINE.search(text) is not None


def decode_paper_lines(text: str) -> str:
    """Rebuild the armored bundle from typed or scanned lines in any order, ignoring any other text.

    Raises:
        VerificationFailed: lines are missing or misread. The message lists them.
    """
    line_by_number: dict[int, str] = {}
    counts: set[int] = set()
    for match in _LINE.finditer(text):
        number = int(match["number"])
        count = int(match["count"])
        armor_line = "".join(match["groups"].split())
        if _checksum(number, count, armor_line) == match["checksum"].lower():
            line_by_number[number] = armor_line
            counts.add(count)

    # All lines of one bundle state the same count.
    if len(counts) != 1:
        message = "the lines come from several pages" if counts else "no line has a valid checksum"
        raise VerificationFailed(message, "use the lines of one page, and watch for 0/O and 1/l/I")

    total = counts.pop()
    all_numbers = range(1, total + 1)
    missing = [str(number) for number in all_numbers if number not in line_by_number]
    if missing:
        raise VerificationFailed(
            f"missing or misread lines (of {total}): {join_truncated(missing, _MAX_LISTED_LINES)}",
            "compare these lines with the page, and watch for 0/O and 1/l/I",
        )

    body = [line_by_number[number] for number in all_numbers]
    return "\n".join([bundle.ARMOR_BEGIN, *body, bundle.ARMOR_END]) + "\n"

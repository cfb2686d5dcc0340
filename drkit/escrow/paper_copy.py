"""The paper copy of an escrow bundle, and reading it back.

The printable page is self-contained HTML. The bundle is printed as lines such as ``12/85: YWdl LWVu Y3J5 … - 9f3c``:
line number, line count, groups of age's armor, and the CRC-16 (CCITT) of all three in hex. The armor contains no
hyphen, so the checksum is unambiguous.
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
_GROUP_LENGTH = 8
_LINE = re.compile(
    r"^\s*(\d{1,5})\s*/\s*(\d{1,5})\s*:\s*([A-Za-z0-9+/= \t]+?)\s*-\s*([0-9a-fA-F]{4})\s*$", re.MULTILINE
)
_MAX_SHOWN = 20


def render_paper_copy(material: KeyMaterial, recipients: Sequence[str], created: datetime, armored: str) -> str:
    """Return the HTML page for an armored bundle. Only the names in ``material`` are shown."""
    return render_page(
        "paper_copy.html",
        cluster=material.cluster,
        created=created,
        transcript=TRANSCRIPT_FILE,
        steps=recovery_steps(TRANSCRIPT_FILE),
        vaults=[
            (vault.name, vault.url, f"{vault.repository_id} {vault.encryption}".strip() or "none yet")
            for vault in material.vaults
        ],
        recipients=recipients,
        included=[f"{item.name}: {item.description}" for item in material.items],
        missing=[f"{item.name}: {item.reason}" for item in material.missing],
        sha256=hashlib.sha256(armored.encode()).hexdigest(),
        lines=encode_paper_lines(armored),
    )


def encode_paper_lines(armored: str) -> list[str]:
    """Return the numbered, checksummed lines for an armored bundle."""
    body = armored.removeprefix(bundle.ARMOR_BEGIN).strip().removesuffix(bundle.ARMOR_END).split()
    encoded = []
    for number, text in enumerate(body, 1):
        groups = " ".join(text[begin : begin + _GROUP_LENGTH] for begin in range(0, len(text), _GROUP_LENGTH))
        encoded.append(f"{number:3}/{len(body)}: {groups} - {_checksum(number, len(body), text)}")
    return encoded


def _checksum(number: int, count: int, text: str) -> str:
    return f"{binascii.crc_hqx(f'{number}/{count}:{text}'.encode(), 0xFFFF):04x}"


def is_paper_copy(text: str) -> bool:
    """Return whether the text contains a line of a paper copy."""
    return _LINE.search(text) is not None


def decode_paper_lines(text: str) -> str:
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
            f"missing or misread lines (of {count}): {join_truncated([str(line) for line in missing], _MAX_SHOWN)}",
            "compare these lines with the page, and watch for 0/O and 1/l/I",
        )
    return "\n".join([bundle.ARMOR_BEGIN, *(valid[number] for number in range(1, count + 1)), bundle.ARMOR_END, ""])

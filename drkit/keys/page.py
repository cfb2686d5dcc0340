"""The printable copy of an escrow bundle, and the recovery instructions that it shares with the README.

The page is self-contained HTML and shows secrets only in encrypted form. The bundle is printed as lines such as
``12/85: YWdl LWVu Y3J5 … - 9f3c``: line number, line count, groups of age's armor, and the CRC-16 (CCITT) of all three
in hex. The armor contains no hyphen, so the checksum is unambiguous.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.keys import paper
from drkit.keys.instructions import steps
from drkit.observe.text import markup

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.keys.bundle import Material

_STYLE = Path(__file__).with_name("paper_copy.css")
_POLICY = "default-src 'none'; style-src 'unsafe-inline'"
_LINES = "LINES.txt"


def html(material: Material, recipients: Sequence[str], made: str, armored: str) -> str:
    """Return the HTML page for an armored bundle. Only the names in ``material`` are shown."""
    return "\n".join(_page(material, recipients, made, armored)) + "\n"


def _page(material: Material, recipients: Sequence[str], made: str, armored: str) -> Iterator[str]:
    title = f"Escrow of the cluster {markup(material.cluster)}"
    yield f'<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n<title>{title}</title>'
    yield '<meta name="viewport" content="width=device-width, initial-scale=1">'
    yield f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">'
    yield f"<style>\n{_STYLE.read_text(encoding='utf-8')}</style>\n</head>\n<body>\n<main>\n<h1>{title}</h1>"
    yield f"<p>Exported {markup(made)}. To open the backups, you need this page <b>and</b> a recipient's identity.</p>"
    yield '<p>The identity is kept at: <span class="write">&nbsp;</span></p>'
    printed = paper.lines(armored)
    yield from _steps(len(printed))
    yield from _table(
        "Vaults",
        ("vault", "address", "Borg repository"),
        (
            (vault.name, vault.url, f"{vault.repository_id} {vault.encryption}".strip() or "none yet")
            for vault in material.vaults
        ),
    )
    yield from _list("Recipients", recipients)
    yield from _list("Included", (f"{item.name}: {item.what}" for item in material.items))
    yield from _list("Not included", (f"{item.name}: {item.why}" for item in material.missing))
    yield f"<h2>The bundle, {len(printed)} lines</h2>"
    sha256 = hashlib.sha256(armored.encode()).hexdigest()
    yield f"<p>SHA-256 of the bundle, as recorded by drkit: <code>{sha256}</code></p>"
    yield '<pre class="lines">'
    yield from printed
    yield "</pre>\n</main>\n</body>\n</html>"


def _steps(count: int) -> Iterator[str]:
    yield "<h2>What to do with this page</h2>\n<ol>"
    yield (
        f"<li>Copy the lines at the end of this page into a text file: <code>{_LINES}</code> "
        "Use the text recognition of a phone or scanner. Each line ends with a checksum, and drkit keys open lists "
        f"the misread lines, so you only need to correct those. Typing works too: {count} lines, about a minute each. "
        "Spaces are ignored; case matters.</li>"
    )
    for instruction, command in steps(_LINES):
        code = f"<code>{markup(command)}</code>" if command else ""
        yield f"<li>{markup(instruction)}{code}</li>"
    yield "</ol>"


def _list(heading: str, each: Iterable[str]) -> Iterator[str]:
    lines = [f"<li>{markup(line)}</li>" for line in each]
    if lines:
        yield f"<h2>{heading}</h2>\n<ul>"
        yield from lines
        yield "</ul>"


def _table(heading: str, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    yield f"<h2>{heading}</h2>\n<table>\n<thead><tr>"
    yield "".join(f'<th scope="col">{name}</th>' for name in columns)
    yield "</tr></thead>\n<tbody>"
    for row in rows:
        yield f"<tr>{''.join(f'<td>{markup(cell)}</td>' for cell in row)}</tr>"
    yield "</tbody>\n</table>"

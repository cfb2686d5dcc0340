"""Where a cluster stands, as lines for a terminal. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.observe.standing import rows
from drkit.observe.standing.judge import NOTE
from drkit.observe.text import columns, printable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.observe.standing.judge import Standing

_MOST_FINDINGS = 20


def of_standing(standing: Standing) -> Iterator[str]:
    """Yield the lines of the terminal report, starting with the verdict."""
    yield printable(rows.headline(standing))
    for finding in standing.findings[:_MOST_FINDINGS]:
        mark = "-" if finding.weight == NOTE else "!"
        yield printable(f"  {mark} {finding.text}")
        yield printable(f"      {finding.hint}")
    if len(standing.findings) > _MOST_FINDINGS:
        yield f"    and {len(standing.findings) - _MOST_FINDINGS} more: drkit status --json"
    yield ""
    width = max(len(label) for label, _ in rows.proofs(standing))
    for label, value in rows.proofs(standing):
        yield printable(f"{label.ljust(width)}  {value}")
    for section in rows.parts(standing):
        yield ""
        headings = [name.upper() for name, _ in section.columns]
        yield from columns(headings, [[printable(cell) for cell in row] for row in section.rows])

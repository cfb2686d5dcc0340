"""Validation and judging of a record file, after a drill or for ``drkit drill report FILE``.

The file is untrusted. The judge and the reports rely on the type and range checks made here.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from drkit.drill.judge.judge import judge
from drkit.drill.record import FORMAT, LARGEST_LINE, Begin, from_line
from drkit.drill.shape import checked
from drkit.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.drill.record import Entry
    from drkit.drill.verdict import Verdict


def read(path: Path) -> Verdict:
    """Return the verdict for a record file, skipping lines that a crash truncated.

    Raises:
        UsageError: the file is unreadable, is not a drill record, or has a newer format.
    """
    try:
        return judge(_entries(path))
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}", _HINT) from error
    except (ValueError, TypeError, AttributeError, ArithmeticError) as error:  # the file is untrusted
        raise UsageError(f"{path} is not a drill record: {error}", _HINT) from error


_HINT = "pass the JSON Lines file whose path `drkit drill run` printed"


def _entries(path: Path) -> Iterator[Entry]:
    with path.open("rb") as file:
        while line := file.readline(LARGEST_LINE):
            entry = from_line(line)
            if isinstance(entry, Begin) or (entry is None and b'"begin"' in line):
                _check_format(path, line)
            if entry is not None:
                yield checked(entry, line)


def _check_format(path: Path, line: bytes) -> None:
    """Check the version on the raw line, because a newer first entry may not parse."""
    try:
        data = json.loads(line)
    except (ValueError, RecursionError):
        return
    version = data.get("format", FORMAT) if isinstance(data, dict) and data.get("entry") == Begin.kind else FORMAT
    if version != FORMAT:
        raise UsageError(
            f"{path} is a record of format {version!r}, and this drkit reads {FORMAT}",
            f"judge it with the drkit that wrote it, {data.get('version', 'a newer one')!s}, or a later version",
        )

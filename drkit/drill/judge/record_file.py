"""Validation and judging of a record file, after a drill or for ``drkit drill report FILE``.

The file is untrusted. The judge and the reports rely on the type and range checks made here.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError

from drkit.common.errors import UsageError
from drkit.drill import record
from drkit.drill.judge.judge import judge_record
from drkit.drill.record import FORMAT, MAX_LINE_BYTES, BeginEntry, from_line
from drkit.drill.resolved_scenario import EXPECTATIONS, INVARIANTS, Drill

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.drill.record import RecordEntry
    from drkit.drill.verdict import Verdict


_HINT = "pass the JSON Lines file whose path `drkit drill run` printed"

_MAX_NUMBER = 1e12
"""Far above any real time or row number."""
_MAX_DEPTH = 32


_ADAPTERS: dict[type[Any], TypeAdapter[Any]] = {
    model: TypeAdapter(model) for model in (*record.ENTRY_TYPES.values(), Drill)
}


def judge_file(path: Path) -> Verdict:
    """Return the verdict for a record file, skipping lines that a crash truncated.

    Raises:
        UsageError: the file is unreadable, is not a drill record, or has another format.
    """
    try:
        return judge_record(_read_entries(path))
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}", _HINT) from error
    except (ValueError, TypeError, AttributeError, ArithmeticError) as error:  # the file is untrusted
        raise UsageError(f"{path} is not a drill record: {error}", _HINT) from error


def _read_entries(path: Path) -> Iterator[RecordEntry]:
    with path.open("rb") as file:
        while line := file.readline(MAX_LINE_BYTES):
            entry = from_line(line)
            if isinstance(entry, BeginEntry) or (entry is None and b'"begin"' in line):
                _check_format(path, line)
            if entry is not None:
                yield validate_entry(entry, line)


def _check_format(path: Path, line: bytes) -> None:
    """Check the version on the raw line, because a newer first entry may not parse."""
    try:
        data = json.loads(line)
    except (ValueError, RecursionError):
        return
    version = data.get("format", FORMAT) if isinstance(data, dict) and data.get("entry") == BeginEntry.kind else FORMAT
    if version != FORMAT:
        raise UsageError(
            f"{path} is a record of format {version!r}, and this drkit reads {FORMAT}",
            f"judge it with the drkit that wrote it, {data.get('version', 'of unknown version')!s}",
        )


def validate_entry(entry: RecordEntry, line: bytes) -> RecordEntry:
    """Return the entry after checking the types and ranges of its fields.

    Raises:
        ValueError: a field is invalid.
    """
    _check_bounds(vars(entry), _MAX_DEPTH)
    _check_types(type(entry), line, entry.kind)
    if isinstance(entry, BeginEntry):
        _check_types(Drill, json.dumps(entry.drill).encode(), "invalid drill")
        _check_supported("expect", entry.drill["expect"], EXPECTATIONS)
        _check_supported("hold", entry.drill["hold"], INVARIANTS)
    return entry


def _check_types(model: type[Any], data: bytes, label: str) -> None:
    """Validate in JSON mode, in which strict validation accepts lists for tuples."""
    try:
        _ADAPTERS[model].validate_json(data, strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        location = ".".join(map(str, first["loc"]))
        raise ValueError(f"{label}: {location}: {first['msg']}") from error


def _check_supported(label: str, requirements: list[str], supported: tuple[str, ...]) -> None:
    """Reject unknown requirements, which would otherwise pass unchecked."""
    for requirement in requirements:
        if requirement not in supported:
            raise ValueError(f"{label}: {requirement!r} is not supported by this version of drkit")


def _check_bounds(value: Any, depth: int) -> None:
    """Reject NaN, huge numbers and excessive nesting."""
    if isinstance(value, dict | list | tuple):
        if not depth:
            raise ValueError("it is nested too deep")
        for item in value.values() if isinstance(value, dict) else value:
            _check_bounds(item, depth - 1)
    elif isinstance(value, int | float) and not abs(value) <= _MAX_NUMBER:
        raise ValueError(f"{value:.6g} is out of range")

"""Whether what a record's line holds is what belongs there: it may have been changed by hand, or made up. Pure.

Everything behind it (the judge, the reports) takes entries at their word: text is text, and a time is one.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError

from drkit.drill import record, values
from drkit.drill.record import Begin

if TYPE_CHECKING:
    from drkit.drill.record import Entry

_MOST = 1e12
"""Far above any real time or row number."""
_DEEPEST = 32


_ADAPTERS: dict[type[Any], TypeAdapter[Any]] = {
    model: TypeAdapter(model) for model in (*record.KINDS.values(), values.Drill)
}


def checked(entry: Entry, line: bytes) -> Entry:
    """Return the entry after checking the types and ranges of its fields.

    Raises:
        ValueError: a field is invalid.
    """
    _possible(vars(entry), _DEEPEST)
    _of_kind(type(entry), line, entry.kind)
    if isinstance(entry, Begin):
        _of_kind(values.Drill, json.dumps(entry.drill).encode(), "invalid drill")
        _known("expect", entry.drill["expect"], values.EXPECTATIONS)
        _known("hold", entry.drill["hold"], values.HOLDS)
    return entry


def _of_kind(made: type[Any], data: bytes, what: str) -> None:
    """Validate in JSON mode, in which strict validation accepts lists for tuples."""
    try:
        _ADAPTERS[made].validate_json(data, strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        location = ".".join(map(str, first["loc"]))
        raise ValueError(f"{what}: {location}: {first['msg']}") from error


def _known(what: str, given: list[str], known: tuple[str, ...]) -> None:
    """Reject unknown requirements, which would otherwise pass unchecked."""
    for requirement in given:
        if requirement not in known:
            raise ValueError(f"{what}: {requirement!r} is not supported by this version of drkit")


def _possible(value: Any, deep: int) -> None:
    """Reject NaN, huge numbers and excessive nesting."""
    if isinstance(value, dict | list | tuple):
        if not deep:
            raise ValueError("it is nested too deep")
        for item in value.values() if isinstance(value, dict) else value:
            _possible(item, deep - 1)
    elif isinstance(value, int | float) and not abs(value) <= _MOST:
        raise ValueError(f"{value:.6g} is out of range")

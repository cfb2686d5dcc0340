"""The fault kinds that a scenario can use, with their options.

``Injection.options`` has all fields of the kind's option model, with times in seconds and sizes in bytes.
``drkit.drill.choose`` adds the keys listed in ``FaultKind.discovered``:

- ``peers``: the addresses and pod ranges of the other nodes: ``["10.0.0.3", "10.42.1.0/24"]``.
- ``servers``: the API endpoints: ``["10.0.0.2:6443"]``.
- ``each_server``: one list of API endpoints per server.
"""

from __future__ import annotations

import re
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator, WithJsonSchema

from drkit.config.times import LENGTH, length

_SIZES = {"": 1, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
_SIZE = re.compile(rf"([0-9]{{1,15}}) ?({'|'.join(_SIZES)})")
LONGEST_SECONDS = 86400.0
LARGEST_BYTES = 2**50


def seconds(value: Any) -> float:
    """Convert a number or a string such as ``15s`` to seconds.

    Raises:
        ValueError: the value is malformed or not between 0 and one day.
    """
    parsed = length(value)
    if parsed is None or not 0 <= parsed <= LONGEST_SECONDS:
        raise ValueError("expected a time up to a day, in seconds or such as 15s, 200ms, 2m")
    return parsed


def whole_bytes(value: Any) -> int:
    """Convert a number or a string such as ``64Mi`` to bytes.

    Raises:
        ValueError: the value is malformed or out of range.
    """
    parsed: int | None = None
    if isinstance(value, int) and not isinstance(value, bool):
        parsed = value
    elif isinstance(value, str) and (match := _SIZE.fullmatch(value)):
        parsed = int(match[1]) * _SIZES[match[2]]
    if parsed is None or not 0 <= parsed <= LARGEST_BYTES:
        raise ValueError("expected a number of bytes, or such as 64Mi, 1Gi")
    return parsed


def _more_than_nothing(value: float) -> float:
    if value <= 0:
        raise ValueError("expected more than 0 seconds")
    return value


_TIME_SCHEMA = {
    "anyOf": [
        {"type": "number", "minimum": 0, "maximum": LONGEST_SECONDS},
        {"type": "string", "pattern": f"^(?:{LENGTH})$"},
    ]
}
_SIZE_SCHEMA = {
    "anyOf": [
        {"type": "integer", "minimum": 0, "maximum": LARGEST_BYTES},
        {"type": "string", "pattern": f"^{_SIZE.pattern}$"},
    ]
}

Seconds = Annotated[float, BeforeValidator(seconds), WithJsonSchema(_TIME_SCHEMA)]
SomeSeconds = Annotated[Seconds, AfterValidator(_more_than_nothing)]
Bytes = Annotated[int, BeforeValidator(whole_bytes), WithJsonSchema(_SIZE_SCHEMA)]

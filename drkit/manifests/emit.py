"""Write JSON values as YAML that means the same in YAML 1.1 and 1.2.

Library emitters target one version. Unquoted ``1e3`` and ``0o17`` are strings only in 1.1; ``no`` and ``12:30`` are
strings only in 1.2. This writer quotes every string that could be ambiguous.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_BARE: Final = re.compile(
    r"(?:[A-Za-z/](?:[A-Za-z0-9_./()=+-]|:(?=[A-Za-z0-9_./])| (?=[A-Za-z0-9_./(]))*|[0-9]+(?:[KMGT]i|[msh]))\Z"
)
_WORDS: Final = frozenset({"null", "true", "false", "yes", "no", "on", "off", "y", "n"})
_LONGEST_WORD: Final = 5
_UNPRINTABLE: Final = re.compile("[\x7f-\x9f\u2028\u2029\ufeff\ud800-\udfff\ufffe\uffff]")
"""Characters that JSON leaves unescaped but YAML forbids or treats as line breaks."""
_NOT_LITERAL: Final = re.compile("[\x00-\x08\x0b-\x1f]|" + _UNPRINTABLE.pattern)
_LONGEST_KEY: Final = 120
"""Implicit keys are limited to 1024 characters including escapes (YAML 1.2, 7.4.2)."""


def emit(value: Mapping[str, Any]) -> str:
    """Serialize a non-empty mapping with sorted keys, like ``kubectl get -o yaml``.

    Raises:
        RecursionError: the value is nested more deeply than an API server allows.
    """
    out: list[str] = []
    _mapping(value, "", out, "")
    return "".join(out)


def _mapping(value: Mapping[str, Any], pad: str, out: list[str], first: str) -> None:
    """Append a mapping. Its first line starts with ``prefix``, and the others with ``indent``."""
    for key in sorted(value):
        name = _text(key)
        if len(name) > _LONGEST_KEY:
            name = f"? {name}\n{pad}"
        _behind(f"{first}{name}:", value[key], pad, out)
        first = pad


def _behind(start: str, item: Any, pad: str, out: list[str]) -> None:
    if item.__class__ is dict and item:
        out.append(start + "\n")
        _mapping(item, pad + "  ", out, pad + "  ")
    elif item.__class__ is list and item:
        out.append(start + "\n")
        _sequence(item, pad, out, pad)
    elif item.__class__ is str and "\n" in item and (block := _literal(item, pad + "  ")):
        out.append(f"{start} {block}")
    else:
        out.append(f"{start} {_scalar(item)}\n")


def _sequence(value: Sequence[Any], pad: str, out: list[str], first: str) -> None:
    for item in value:
        if item.__class__ is dict and item:
            _mapping(item, pad + "  ", out, first + "- ")
        elif item.__class__ is list and item:
            _sequence(item, pad + "  ", out, first + "- ")
        elif item.__class__ is str and "\n" in item and (block := _literal(item, pad + "  ")):
            out.append(f"{first}- {block}")
        else:
            out.append(f"{first}- {_scalar(item)}\n")
        first = pad


def _scalar(value: Any) -> str:
    if value.__class__ is str:
        return _text(value)
    if value.__class__ is float:
        return _number(value)
    # Integers, booleans, null and empty collections are the same in JSON and YAML.
    return json.dumps(value)


def _number(value: float) -> str:
    """Format a float. YAML 1.1 requires a decimal point before an exponent."""
    text = repr(value)
    mantissa, e, exponent = text.partition("e")
    return f"{mantissa}.0e{exponent}" if e and "." not in mantissa else text


def _text(value: str) -> str:
    if _BARE.match(value) and (len(value) > _LONGEST_WORD or value.lower() not in _WORDS):
        return value
    quoted = json.dumps(value, ensure_ascii=False)
    return quoted if quoted.isascii() and "\x7f" not in quoted else _UNPRINTABLE.sub(_escape, quoted)


def _escape(match: re.Match[str]) -> str:
    return f"\\u{ord(match[0]):04x}"


def _literal(value: str, pad: str) -> str:
    """Return a literal block scalar, or an empty string if the value would not round-trip."""
    if value[0] in " \t\n" or _NOT_LITERAL.search(value):
        return ""
    body = value.rstrip("\n")
    if body[-1] in " \t":
        return ""
    newlines = len(value) - len(body)
    chomping = ("-", "", "+")[min(newlines, 2)]
    lines = "\n".join([pad + line if line else "" for line in body.split("\n")])
    return f"|{chomping}\n{lines}\n" + "\n" * (newlines - 1)

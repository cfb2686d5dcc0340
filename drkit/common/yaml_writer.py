"""Write JSON values as YAML that means the same in YAML 1.1 and 1.2.

Library emitters target one version. Unquoted ``1e3`` and ``0o17`` are strings only in 1.1; ``no`` and ``12:30`` are
strings only in 1.2. This writer quotes every string that could be ambiguous.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

_BARE: Final = re.compile(
    r"(?:[A-Za-z/](?:[A-Za-z0-9_./()=+-]++|:(?=[A-Za-z0-9_./])| (?=[A-Za-z0-9_./(]))*|[0-9]+(?:[KMGT]i|[msh]))\Z"
)
"""Without the possessive ``++``, the engine keeps a state for each character of a large base64 value."""
_KEYWORDS: Final = frozenset({"null", "true", "false", "yes", "no", "on", "off", "y", "n"})
_MAX_KEYWORD_LENGTH: Final = 5
_UNPRINTABLE: Final = re.compile("[\x7f-\x9f\u2028\u2029\ufeff\ud800-\udfff\ufffe\uffff]")
"""Characters that JSON leaves unescaped but YAML forbids or treats as line breaks."""
_NOT_LITERAL: Final = re.compile("[\x00-\x08\x0b-\x1f]|" + _UNPRINTABLE.pattern)
_MAX_KEY_LENGTH: Final = 120
"""Implicit keys are limited to 1024 characters including escapes (YAML 1.2, 7.4.2)."""


def dump_yaml(value: Mapping[str, Any]) -> str:
    """Serialize a non-empty mapping with sorted keys, like ``kubectl get -o yaml``.

    Raises:
        RecursionError: the value is nested more deeply than an API server allows.
    """
    out: list[str] = []
    _write_mapping(value, "", out, "")
    return "".join(out)


def _write_mapping(value: Mapping[str, Any], indent: str, out: list[str], prefix: str) -> None:
    """Append a mapping. Its first line starts with ``prefix``, and the others with ``indent``."""
    for key in sorted(value):
        name = _format_key(key)
        if len(name) > _MAX_KEY_LENGTH:
            name = f"? {name}\n{indent}"
        _write_value(f"{prefix}{name}:", value[key], indent, out)
        prefix = indent


def _write_value(start: str, item: Any, indent: str, out: list[str]) -> None:
    if item.__class__ is dict and item:
        out.append(start + "\n")
        _write_mapping(item, indent + "  ", out, indent + "  ")
    elif item.__class__ is list and item:
        out.append(start + "\n")
        _write_sequence(item, indent, out, indent)
    elif item.__class__ is str and "\n" in item and (block := _format_block(item, indent + "  ")):
        out.append(f"{start} {block}")
    else:
        out.append(f"{start} {_format_scalar(item)}\n")


def _write_sequence(value: Sequence[Any], indent: str, out: list[str], prefix: str) -> None:
    for item in value:
        if item.__class__ is dict and item:
            _write_mapping(item, indent + "  ", out, prefix + "- ")
        elif item.__class__ is list and item:
            _write_sequence(item, indent + "  ", out, prefix + "- ")
        elif item.__class__ is str and "\n" in item and (block := _format_block(item, indent + "  ")):
            out.append(f"{prefix}- {block}")
        else:
            out.append(f"{prefix}- {_format_scalar(item)}\n")
        prefix = indent


def _format_scalar(value: Any) -> str:
    if value.__class__ is str:
        return _format_string(value)
    if value.__class__ is float:
        return _format_float(value)
    # Integers, booleans, null and empty collections are the same in JSON and YAML.
    return json.dumps(value)


def _format_float(value: float) -> str:
    """Format a float. YAML 1.1 requires a decimal point before an exponent."""
    text = repr(value)
    mantissa, e, exponent = text.partition("e")
    return f"{mantissa}.0e{exponent}" if e and "." not in mantissa else text


def _format_string(value: str) -> str:
    if _BARE.match(value) and (len(value) > _MAX_KEYWORD_LENGTH or value.lower() not in _KEYWORDS):
        return value
    quoted = json.dumps(value, ensure_ascii=False)
    return quoted if quoted.isascii() and "\x7f" not in quoted else _UNPRINTABLE.sub(_escape, quoted)


_format_key = lru_cache(maxsize=1024)(_format_string)


def _escape(match: re.Match[str]) -> str:
    return f"\\u{ord(match[0]):04x}"


def _format_block(value: str, indent: str) -> str:
    """Return a literal block scalar, or an empty string if the value would not round-trip."""
    if value[0] in " \t\n" or _NOT_LITERAL.search(value):
        return ""
    body = value.rstrip("\n")
    if body[-1] in " \t":
        return ""
    newlines = len(value) - len(body)
    chomping = ("-", "", "+")[min(newlines, 2)]
    lines = "\n".join([indent + line if line else "" for line in body.split("\n")])
    return f"|{chomping}\n{lines}\n" + "\n" * (newlines - 1)

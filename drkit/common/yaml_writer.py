"""Write JSON values as YAML that means the same in YAML 1.1 and 1.2.

drkit writes Kubernetes objects with it: into backups, and in requests to the API server.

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
    r"""
    (?:
        [A-Za-z/]                       # a name, path or phrase starts with a letter or a slash, and continues with
        (?: [A-Za-z0-9_./()=+-]++       # harmless characters,
          | :(?=[A-Za-z0-9_./])         # a colon within a word,
          | [ ](?=[A-Za-z0-9_./(])      # or a space before a word
        )*
      | [0-9]+ (?: [KMGT]i | [msh] )    # a quantity, such as 512Mi or 30s
    )\Z
    """,
    re.VERBOSE,
)
"""A string that needs no quotes, unless it is a keyword.

Without the possessive ``++``, the engine keeps a state for each character of a large base64 value.
"""
_KEYWORDS: Final = frozenset({"null", "true", "false", "yes", "no", "on", "off", "y", "n"})
_MAX_KEYWORD_LENGTH: Final = 5

_UNPRINTABLE: Final = re.compile("[\x7f-\x9f\u2028\u2029\ufeff\ud800-\udfff\ufffe\uffff]")
"""Characters that JSON leaves unescaped but YAML forbids or treats as line breaks."""
_NOT_LITERAL: Final = re.compile("[\x00-\x08\x0b-\x1f]|" + _UNPRINTABLE.pattern)
"""Characters that need an escape, which a literal block cannot have."""
_MAX_KEY_LENGTH: Final = 120
"""Implicit keys are limited to 1024 characters including escapes (YAML 1.2, 7.4.2)."""


def dump_yaml(value: Mapping[str, Any]) -> str:
    """Serialize a non-empty mapping with sorted keys, like ``kubectl get -o yaml``.

    Raises:
        RecursionError: the value is nested more deeply than an API server allows.
    """
    out: list[str] = []
    _write_mapping(value, indent="", out=out, prefix="")
    return "".join(out)


def _write_mapping(value: Mapping[str, Any], indent: str, out: list[str], prefix: str) -> None:
    """Append a mapping. Its first line starts with ``prefix``, and the others with ``indent``."""
    for key in sorted(value):
        name = _format_key(key)
        if len(name) > _MAX_KEY_LENGTH:
            name = f"? {name}\n{indent}"  # an explicit key, whose colon is on the next line

        _write_value(f"{prefix}{name}:", value[key], indent, out)
        prefix = indent


def _write_value(start: str, item: Any, indent: str, out: list[str]) -> None:
    """Append one entry of a mapping. ``start`` is its text up to the colon."""
    if item.__class__ is dict and item:
        out.append(start + "\n")
        deeper = indent + "  "
        _write_mapping(item, deeper, out, prefix=deeper)
    elif item.__class__ is list and item:
        out.append(start + "\n")
        _write_sequence(item, indent, out, prefix=indent)
    elif item.__class__ is str and "\n" in item:
        out.append(f"{start} {_format_multiline(item, indent + '  ')}")
    else:
        out.append(f"{start} {_format_scalar(item)}\n")


def _write_sequence(value: Sequence[Any], indent: str, out: list[str], prefix: str) -> None:
    """Append a list. Its first line starts with ``prefix``, and the others with ``indent``."""
    deeper = indent + "  "

    for item in value:
        if item.__class__ is dict and item:
            _write_mapping(item, deeper, out, prefix + "- ")
        elif item.__class__ is list and item:
            _write_sequence(item, deeper, out, prefix + "- ")
        elif item.__class__ is str and "\n" in item:
            out.append(f"{prefix}- {_format_multiline(item, deeper)}")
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
    mantissa, _, exponent = text.partition("e")
    if exponent and "." not in mantissa:
        return f"{mantissa}.0e{exponent}"
    return text


def _format_string(value: str) -> str:
    """Return a string on one line: bare if that is unambiguous, and otherwise in double quotes."""
    is_keyword = len(value) <= _MAX_KEYWORD_LENGTH and value.lower() in _KEYWORDS
    if not is_keyword and _BARE.match(value):
        return value

    quoted = json.dumps(value, ensure_ascii=False)
    if quoted.isascii() and "\x7f" not in quoted:  # a fast way to see that nothing else needs an escape
        return quoted
    return _UNPRINTABLE.sub(_escape, quoted)


_format_key = lru_cache(maxsize=1024)(_format_string)


def _escape(match: re.Match[str]) -> str:
    return f"\\u{ord(match.group()):04x}"


def _format_multiline(value: str, indent: str) -> str:
    """Return a string with line breaks as a literal block, or in quotes if it would not round-trip as a block.

    The result ends with a newline.
    """
    body = value.rstrip("\n")
    has_outer_space = value.startswith((" ", "\t", "\n")) or body.endswith((" ", "\t"))
    if has_outer_space or _NOT_LITERAL.search(value):
        return f"{_format_string(value)}\n"

    lines = "\n".join([indent + line if line else "" for line in body.split("\n")])

    # The block's header says how many of the final newlines belong to the value: none, one or all.
    final_newlines = len(value) - len(body)
    if final_newlines == 0:
        return f"|-\n{lines}\n"
    if final_newlines == 1:
        return f"|\n{lines}\n"
    return f"|+\n{lines}" + "\n" * final_newlines

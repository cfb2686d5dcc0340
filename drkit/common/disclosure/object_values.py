"""The values of Kubernetes objects that may be shown, in a comparison or in a refusal of the API server.

An object can hold a password in almost any field. So a value is *public* only if its field is on an allow list, as
``image`` and ``replicas`` are. Every other value is shown as ``<hidden>``.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from drkit.common.disclosure.hidden_values import HIDDEN, show_on_request

_PUBLIC_FIELD = re.compile(
    r"apiVersion|apiGroups?|group|kind|name|namespace|uid|resourceVersion|image|type|protocol|schedule|version|chart"
    r"|hosts?|clusterIPs?|mountPath|accessModes|verbs|resources|finalizers|storage|size|provisioner|drop|add"
    r"|replicas|instances|port|weight|priority|topologyKey|whenUnsatisfiable|maxSkew|maxSurge|maxUnavailable"
    r"|minAvailable|runAs(User|Group)|fsGroup|\w+(Name|Policy|Mode|Port|Seconds|Threshold|Replicas|Limit|Count|Delay)"
)
"""The names of the fields whose own value may be shown."""
_PUBLIC_SECTION = re.compile(
    r"labels|selector|\w+Selector|affinity|tolerations|topologySpreadConstraints|requests|limits|hard|\w+KeyRef"
)
"""The names of the fields below which values may be shown, at any depth."""
_FREE_FORM_SECTIONS = frozenset({"data", "stringData", "binaryData", "annotations"})
"""These override both lists. The user chooses their keys, so a key says nothing about its value."""

_QUOTED_VALUE = re.compile(
    r"""
      (?P<label> \b(?:Invalid|Duplicate|Unsupported)[ ]value:[ ] )
      (?: "(?:[^"\\]|\\.)*" | [-\w.]+(?=[:,]|$) )   # a string in quotes, or a bare word or number
    |
      (?: [^\s{]*+\{ | \[" | \bmap\[ )              # the start of a dump of a structure, list or map,
      (?: .*[]}](?=:[ ][^"]*$) | .* )               # up to a final reason without quotes, or else to the end
    """,
    re.VERBOSE,
)
_TOKEN = re.compile(r"[\w+-]{6,}")
"""A part of a value that a message may quote alone, such as the password in a URL."""
_MIN_HIDDEN_LENGTH = 4
_MAX_MESSAGE_LENGTH = 4000


def is_public_value(keys: Sequence[str], value: Any) -> bool:
    """Return whether a value may be shown. Null, booleans and empty collections always may.

    Args:
        keys: the field names on the value's path, without positions in lists: ``("spec", "containers", "image")``.
    """
    if value is None or isinstance(value, bool) or value in ({}, []):
        return True
    if not keys or isinstance(value, dict | list):
        return False

    is_free_form = not _FREE_FORM_SECTIONS.isdisjoint(keys)
    if is_free_form:
        return False

    *sections, field = keys
    if _PUBLIC_FIELD.fullmatch(field):
        return True
    return any(map(_PUBLIC_SECTION.fullmatch, sections))


def public_object(value: Any, keys: tuple[str, ...] = ()) -> Any:
    """Return an object in which each value that is not public is hidden. The names of its fields remain."""
    if isinstance(value, dict):
        return {key: public_object(item, (*keys, str(key))) for key, item in value.items()}
    if isinstance(value, list):
        return [public_object(item, keys) for item in value]
    return value if is_public_value(keys, value) else HIDDEN


def public_refusal(message: str, sent: Any) -> str:
    """Return a message of the API server without the values that it quotes.

    For example, ``Invalid value: "s3cret": too short`` becomes ``Invalid value: <hidden>: too short``.
    With ``DRKIT_SHOW_VALUES=1``, the original is also printed to stderr.

    Webhooks and policies write free text, so each value of the ``sent`` object that is not public is also searched for.
    """
    one_line = " ".join(message.split())[:_MAX_MESSAGE_LENGTH]
    public = _QUOTED_VALUE.sub(rf"\g<label>{HIDDEN}", one_line)

    # The longest comes first, because it may contain a shorter one.
    for part in sorted(_private_parts(sent), key=len, reverse=True):
        if len(part) >= _MIN_HIDDEN_LENGTH and part in public:
            not_within_a_word = rf"(?<![A-Za-z]){re.escape(part)}(?![A-Za-z])"
            public = re.sub(not_within_a_word, HIDDEN, public)

    return show_on_request(message, public)


def _private_parts(sent: Any) -> set[str]:
    """Return the texts that a message could quote from an object, except those that a public field also has."""
    quotable: set[str] = set()
    public: set[str] = set()

    for keys, text in _strings(sent, ()):
        quotable.update(_quotable_parts(text))
        if is_public_value(keys, text):
            public.add(text)
            public.update(_TOKEN.findall(text))

    return quotable - public


def _strings(value: Any, keys: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the path and the text of each string in an object."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _strings(item, (*keys, str(key)))
    elif isinstance(value, list):
        for item in value:
            yield from _strings(item, keys)
    elif isinstance(value, str):
        yield keys, value


def _quotable_parts(value: str) -> Iterator[str]:
    """Yield a value's lines, also escaped and decoded, and those parts of them that are not ordinary words."""
    escaped = json.dumps(value, ensure_ascii=False)[1:-1]
    lines = [*value.splitlines(), escaped]
    with suppress(ValueError):  # the value is not text in base64
        decoded = base64.b64decode(value, validate=True).decode()
        lines += decoded.splitlines()

    for line in lines:
        yield " ".join(line.split())
        yield from (token for token in _TOKEN.findall(line) if not token.isalpha())

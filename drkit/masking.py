"""Keeps secrets out of everything that is printed, logged or reported.

The register is one for the process on purpose: a secret must be masked wherever it surfaces, in another program's
last words or in a traceback too, and no caller may be able to forget to pass it along.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final
from urllib.parse import quote, quote_plus

_MASK: Final = "***"
_SHORTEST: Final = 4
"""Shorter values would blank out ordinary words; a passphrase of under four characters is no secret."""

_FIELD_NAME: Final = re.compile(r"[a-z_]+")

_secrets: set[str] = set()


def register(secret: str) -> str:
    """Remember ``secret`` as something to mask, and return it unchanged."""
    if len(secret) >= _SHORTEST:
        # As it is, as a JSON document shows it, and as it stands in an address.
        _secrets.update((secret, json.dumps(secret)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1]))
        # "replace": a variable may hold bytes that are no UTF-8.
        _secrets.update(quote(secret, safe, errors="replace") for safe in ("/", ""))
        _secrets.add(quote_plus(secret, errors="replace"))
    return secret


def mask(text: str) -> str:
    """``text`` with every registered secret replaced, longest first so that none shows through another."""
    for secret in sorted(_secrets, key=len, reverse=True):
        text = text.replace(secret, _MASK)
    return text


def mask_document(document: Any) -> Any:
    """Return a JSON document with secrets masked in its strings.

    Field names, numbers and literals are kept: masking the serialized text would corrupt the document whenever a
    secret is a word such as ``null`` or a number.
    """
    if isinstance(document, str):
        return mask(document)
    if isinstance(document, dict):
        return {
            key if _FIELD_NAME.fullmatch(str(key)) else mask_document(key): mask_document(value)
            for key, value in document.items()
        }
    if isinstance(document, list | tuple):
        return [mask_document(item) for item in document]
    return document

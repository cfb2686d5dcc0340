"""Mask secrets in everything that is printed, logged or reported.

The registry is deliberately global. A secret can surface anywhere, including a child's stderr or a traceback, and
masking must not depend on callers passing the registry along.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final
from urllib.parse import quote, quote_plus

_MASK: Final = "***"
_MIN_LENGTH: Final = 4
"""Masking shorter values would blank out ordinary words."""

_FIELD_NAME: Final = re.compile(r"[a-z_]+")
_CREDENTIAL: Final = re.compile(
    r"""
      (?P<url_user> ://[^\s/:@"]*: ) [^\s/"]+ (?=@)   # the password in a URL
    | (?P<label> (?:password|passphrase|token|secret|api_?key)= | bearer[ ] ) [^\s&"']+
    """,
    re.IGNORECASE | re.VERBOSE,
)

_secrets: set[str] = set()


def register_secret(secret: str) -> str:
    """Register ``secret`` for masking, also as it appears in JSON and URLs, and return it unchanged.

    A secret of fewer than four characters is not masked.
    """
    if len(secret) < _MIN_LENGTH:
        return secret

    in_json = (json.dumps(secret)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1])
    # Errors are replaced, because an environment variable may contain invalid UTF-8.
    in_urls = (
        quote(secret, safe="/", errors="replace"),
        quote(secret, safe="", errors="replace"),
        quote_plus(secret, errors="replace"),
    )

    _secrets.update((secret, *in_json, *in_urls))
    return secret


def mask(text: str) -> str:
    """Replace every registered secret in ``text``, longest first in case one contains another."""
    for secret in sorted(_secrets, key=len, reverse=True):
        text = text.replace(secret, _MASK)
    return text


def mask_credentials(text: str) -> str:
    """Mask the registered secrets, and any other text that has the form of a password or token."""
    return _CREDENTIAL.sub(rf"\g<url_user>\g<label>{_MASK}", mask(text))


def mask_document(document: Any) -> Any:
    """Return a JSON document with secrets masked in its strings.

    Field names, numbers and literals are kept: masking the serialized text would corrupt the document whenever a
    secret is a word such as ``null`` or a number.
    """
    if isinstance(document, str):
        return mask(document)
    if isinstance(document, list | tuple):
        return [mask_document(item) for item in document]
    if not isinstance(document, dict):
        return document

    masked = {}
    for key, value in document.items():
        # A key such as "exit_code" is taken for a field name. Any other key is data, and may contain a secret.
        masked_key = key if _FIELD_NAME.fullmatch(str(key)) else mask_document(key)
        masked[masked_key] = mask_document(value)
    return masked

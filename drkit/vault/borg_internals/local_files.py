"""Files as Borg sees them: which ones it leaves out, and which of their attributes it stores."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from borg.archive import MetadataCollector
from borg.patterns import parse_pattern

from drkit.vault.borg_internals.items import Item

Attributes = dict[bytes | str, bytes]
"""Extended attributes by their names, such as ``b"user.note"``, and ACLs as ``acl_access`` and ``acl_default``."""

_COLLECTOR = MetadataCollector(
    noatime=True, noctime=True, nobirthtime=True, numeric_ids=True, noflags=True, noacls=False, noxattrs=False
)


def compile_pattern(pattern: str) -> Callable[[str], bool]:
    """Return a test for the paths that a shell-style pattern matches (``borg help patterns``)."""
    matches: Callable[[str], bool] = parse_pattern(f"sh:{pattern}").match
    return matches


def current_attributes(path: str, status: os.stat_result) -> Attributes:
    """Return the attributes that Borg would store for a file now."""
    return _collect(_COLLECTOR.stat_ext_attrs(status, path))


def stored_attributes(item: Item) -> Attributes:
    """Return the attributes that Borg has stored, in a form that can be compared with ``current_attributes``."""
    return _collect(item)


def _collect(fields: Any) -> Attributes:
    attributes: Attributes = {name: fields.get(name) for name in ("acl_access", "acl_default") if name in fields}

    if "xattrs" in fields:
        xattrs: dict[bytes, bytes | None] = fields.get("xattrs")
        for name, value in xattrs.items():
            attributes[name] = value or b""  # an empty value may be stored as None

    return attributes

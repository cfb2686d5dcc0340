"""Names and labels of the resources that a restore creates or changes."""

from __future__ import annotations

import base64
import hashlib
import json
import math
import re
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime
from typing import Any

from drkit.common.clock import parse_timestamp

CREATED_BY = "drkit-restore"
"""The id of the restore that created a resource. Only resources with this label are ever deleted."""
CHANGED_BY = "drkit-changed"
"""The id of the restore that changed an existing resource. ``ORIGINAL_STATE`` labels hold the previous state."""
ORIGINAL_STATE = "drkit-before"
EXPIRES = "drkit-expires"
"""When a rehearsal's resource expires, in Unix time, because label values cannot contain colons."""
NODE_NAME = "drkit-node"
"""The name of the node that a server replaces."""

_LABEL_PREFIX = "drkit-"

MAX_NAME_LENGTH = 63
"""The limit for host names (RFC 1123) and label values."""
_DIGITS = 6
_SUFFIX = re.compile(rf"(.+)-r[0-9a-f]{{{_DIGITS}}}")
_CHUNK_LENGTH = MAX_NAME_LENGTH - 2
_PADDING = "v"
"""Wraps each base64 chunk, because a label value must start and end with a letter or digit."""


def short_id(restore_id: str) -> str:
    """Return a short hash of a restore's id for use in names."""
    return hashlib.sha256(restore_id.encode()).hexdigest()[:_DIGITS]


def new_names(old: Collection[str], restore_id: str, *, replace: bool) -> dict[str, str]:
    """Map node names to unique names for the new servers. With ``replace``, the names stay the same.

    Names are unique within a project and the old servers may still exist, so ``k3s-w1`` becomes ``k3s-w1-r<six
    digits>``. A second restore replaces the suffix.
    """
    if replace:
        return {name: name for name in old}
    stems = {name: original_name(name) for name in old}
    all_stems = list(stems.values())
    return {
        # Use the stem only if it collides with no other name or stem.
        name: _append_within_limit(
            stem if stem not in old and all_stems.count(stem) == 1 else name, f"-r{short_id(restore_id)}"
        )
        for name, stem in stems.items()
    }


def original_name(name: str) -> str:
    """Strip the suffix added by an earlier restore."""
    match = _SUFFIX.fullmatch(name)
    return match[1] if match else name


def _append_within_limit(base: str, suffix: str) -> str:
    room = MAX_NAME_LENGTH - len(suffix)
    if len(base) <= room:
        return base + suffix
    # A digest keeps truncated names unique.
    digest = hashlib.sha256(base.encode()).hexdigest()[:_DIGITS]
    return f"{base[: room - _DIGITS - 1].rstrip('-.')}-{digest}{suffix}"


def retired_name(name: str, restore_id: str) -> str:
    """Return the name for an old server whose name is taken over by a new one."""
    suffix = f"-old-{short_id(restore_id)}"
    return name[: MAX_NAME_LENGTH - len(suffix)].rstrip("-.") + suffix


def mark_created(restore_id: str, labels: Mapping[str, str] | None = None, expires: str = "") -> dict[str, str]:
    """Return ``labels`` marked as created by a restore. A rehearsal also gives ``expires`` (RFC 3339, UTC)."""
    expiry = {EXPIRES: f"{parse_timestamp(expires).timestamp():.0f}"} if expires else {}
    return {**without_drkit_labels(labels or {}), CREATED_BY: restore_id, **expiry}


def unmark_created(labels: Mapping[str, str]) -> dict[str, str]:
    """Return ``labels`` without the marks that would let drkit delete the resource."""
    return {key: value for key, value in labels.items() if key not in {CREATED_BY, EXPIRES}}


def expired_restore_ids(label_sets: Iterable[Mapping[str, str]], now: datetime) -> tuple[str, ...]:
    """Return the ids of the rehearsals whose resources have all expired, given each resource's labels."""
    ends: dict[str, float] = {}
    for labels in label_sets:
        restore = labels.get(CREATED_BY)
        expiry = labels.get(EXPIRES, "")
        if restore:
            end = int(expiry) if expiry.isascii() and expiry.isdigit() else math.inf
            ends[restore] = max(end, ends.get(restore, 0.0))
    return tuple(sorted(restore for restore, end in ends.items() if end <= now.timestamp()))


def mark_changed(restore_id: str, labels: Mapping[str, str], before: Any) -> dict[str, str]:
    """Return ``labels`` marked as changed by a restore, with the JSON value ``before`` encoded in them."""
    text = base64.urlsafe_b64encode(json.dumps(before, separators=(",", ":")).encode()).decode().rstrip("=")
    chunks = [text[start : start + _CHUNK_LENGTH] for start in range(0, len(text), _CHUNK_LENGTH)]
    numbered = {f"{ORIGINAL_STATE}-{number:02}": f"{_PADDING}{chunk}{_PADDING}" for number, chunk in enumerate(chunks)}
    return {**unmark_changed(labels), CHANGED_BY: restore_id, **numbered}


def unmark_changed(labels: Mapping[str, str]) -> dict[str, str]:
    """Return ``labels`` without the marks added by ``mark_changed``."""
    return {
        key: value for key, value in labels.items() if key != CHANGED_BY and not key.startswith(f"{ORIGINAL_STATE}-")
    }


def original_state(labels: Mapping[str, str]) -> Any:
    """Decode the state that ``mark_changed`` stored in the labels."""
    chunks = [labels[key][1:-1] for key in sorted(labels) if key.startswith(f"{ORIGINAL_STATE}-")]
    text = "".join(chunks)
    return json.loads(base64.urlsafe_b64decode(text + "=" * (-len(text) % 4)))


def without_drkit_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that a new resource inherits from an old one: all but drkit's own."""
    return {key: value for key, value in labels.items() if not key.startswith(_LABEL_PREFIX)}

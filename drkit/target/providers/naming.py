"""Names and labels of the resources that a restore creates or changes.

The labels are the record of what a restore has done. They are stored at the provider, so that an interrupted restore
can be continued or removed even without this machine's state:

- A created resource has the label ``CREATED_BY``. A teardown deletes it.
- An existing resource gets ``CHANGED_BY`` and its original state before it is changed. A teardown reverts it.
"""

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
"""The name of the node that a machine replaces."""

MAX_NAME_LENGTH = 63
"""The limit for host names (RFC 1123) and label values."""

_LABEL_PREFIX = "drkit-"
_HASH_DIGITS = 6
_RESTORED_NAME = re.compile(rf"(?P<original>.+)-r[0-9a-f]{{{_HASH_DIGITS}}}")
"""A name that a restore has given, such as ``web-r3fa9c2``."""

_WRAPPER = "v"
"""Stands before and after each base64 chunk, because a label value must start and end with a letter or digit."""
_CHUNK_LENGTH = MAX_NAME_LENGTH - 2 * len(_WRAPPER)


def short_id(restore_id: str) -> str:
    """Return a hash of a restore's id for use in names: six hexadecimal digits."""
    return hashlib.sha256(restore_id.encode()).hexdigest()[:_HASH_DIGITS]


def machine_name(node: str, rehearsal_id: str) -> str:
    """Return the provider's name for a node's machine. ``rehearsal_id`` is empty for the live cluster.

    Names are unique within a project, so a rehearsal's ``k3s-w1`` runs on the machine ``k3s-w1-r3fa9c2``.
    """
    if not rehearsal_id:
        return node

    return _append_within_limit(node, f"-r{short_id(rehearsal_id)}")


def new_names(old: Collection[str], restore_id: str) -> dict[str, str]:
    """Map the names of old resources, such as firewalls, to unique names for new ones beside them.

    ``web`` becomes ``web-r3fa9c2``. A second restore replaces the suffix. It appends another one only if two resources
    would otherwise get one name.
    """
    suffix = f"-r{short_id(restore_id)}"
    stems = {name: original_name(name) for name in old}
    all_stems = list(stems.values())

    names: dict[str, str] = {}
    for name, stem in stems.items():
        # If the old names are web and web-r3fa9c2, both have the stem web, so the second keeps its suffix.
        stem_is_free = stem not in old and all_stems.count(stem) == 1
        base = stem if stem_is_free else name
        names[name] = _append_within_limit(base, suffix)

    return names


def _append_within_limit(base: str, suffix: str) -> str:
    room = MAX_NAME_LENGTH - len(suffix)
    if len(base) <= room:
        return base + suffix

    # A digest keeps truncated names unique.
    digest = f"-{short_id(base)}"
    truncated = base[: room - len(digest)].rstrip("-.")
    return truncated + digest + suffix


def original_name(name: str) -> str:
    """Strip the suffix of an earlier restore, if there is one: ``web-r3fa9c2`` becomes ``web``."""
    match = _RESTORED_NAME.fullmatch(name)
    return match["original"] if match else name


def retired_name(name: str, restore_id: str) -> str:
    """Return the name for an old machine whose name is taken over by a new one, such as ``k3s-w1-old-3fa9c2``."""
    suffix = f"-old-{short_id(restore_id)}"
    room = MAX_NAME_LENGTH - len(suffix)
    return name[:room].rstrip("-.") + suffix


def substitute_name(name: str, restore_id: str) -> str:
    """Return the name for a new machine whose own name an old one cannot give up, such as ``k3s-w1-new-3fa9c2``."""
    return _append_within_limit(name, f"-new-{short_id(restore_id)}")


def planned_name(name: str, labels: Mapping[str, str]) -> str:
    """Return the name that a machine should have had, if it has a ``substitute_name``. Otherwise return ``name``."""
    node = labels.get(NODE_NAME, "")
    is_substitute = name == substitute_name(node, labels.get(CREATED_BY, ""))
    return node if is_substitute else name


def mark_created(restore_id: str, labels: Mapping[str, str] | None = None, expires: str = "") -> dict[str, str]:
    """Return ``labels`` marked as created by a restore, without any other label of drkit's.

    Args:
        expires: when a rehearsal's resource expires (RFC 3339, UTC). Empty for a real restore.
    """
    marked = without_drkit_labels(labels or {})
    marked[CREATED_BY] = restore_id
    if expires:
        marked[EXPIRES] = f"{parse_timestamp(expires).timestamp():.0f}"

    return marked


def unmark_created(labels: Mapping[str, str]) -> dict[str, str]:
    """Return ``labels`` without the marks that would let drkit delete the resource."""
    return {key: value for key, value in labels.items() if key not in {CREATED_BY, EXPIRES}}


def expired_restore_ids(label_sets: Iterable[Mapping[str, str]], now: datetime) -> tuple[str, ...]:
    """Return the sorted ids of the rehearsals whose resources have all expired, given each resource's labels.

    A resource without a valid ``EXPIRES`` label never expires, so a real restore is never among them.
    """
    latest_expiry: dict[str, float] = {}
    for labels in label_sets:
        if restore_id := labels.get(CREATED_BY):
            latest_expiry[restore_id] = max(_expiry_of(labels), latest_expiry.get(restore_id, 0.0))

    expired = [restore_id for restore_id, expiry in latest_expiry.items() if expiry <= now.timestamp()]
    return tuple(sorted(expired))


def _expiry_of(labels: Mapping[str, str]) -> float:
    text = labels.get(EXPIRES, "")
    is_unix_time = text.isascii() and text.isdigit()
    return int(text) if is_unix_time else math.inf


def mark_changed(restore_id: str, labels: Mapping[str, str], before: Any) -> dict[str, str]:
    """Return ``labels`` marked as changed by a restore, with the JSON value ``before`` encoded in them.

    A label value is short and allows few characters. The JSON is therefore encoded as base64, and split over the labels
    ``drkit-before-00``, ``drkit-before-01`` and so on. They replace any state that was recorded earlier.
    """
    document = json.dumps(before, separators=(",", ":"))
    encoded = base64.urlsafe_b64encode(document.encode()).decode().rstrip("=")
    chunks = [encoded[start : start + _CHUNK_LENGTH] for start in range(0, len(encoded), _CHUNK_LENGTH)]

    marked = unmark_changed(labels)
    marked[CHANGED_BY] = restore_id
    for number, chunk in enumerate(chunks):
        marked[f"{ORIGINAL_STATE}-{number:02}"] = f"{_WRAPPER}{chunk}{_WRAPPER}"

    return marked


def unmark_changed(labels: Mapping[str, str]) -> dict[str, str]:
    """Return ``labels`` without the marks added by ``mark_changed``."""
    return {key: value for key, value in labels.items() if key != CHANGED_BY and not _is_state_label(key)}


def is_changed_by_another(labels: Mapping[str, str], restore_id: str) -> bool:
    """Return whether a restore other than this one has marked the resource as changed."""
    return CHANGED_BY in labels and labels[CHANGED_BY] != restore_id


def original_state(labels: Mapping[str, str]) -> Any:
    """Decode the state that ``mark_changed`` stored in the labels.

    Raises:
        ValueError: the labels hold no state, or a damaged one.
    """
    wrapped_chunks = [labels[key] for key in sorted(labels) if _is_state_label(key)]
    encoded = "".join(chunk[1:-1] for chunk in wrapped_chunks)

    padding = "=" * (-len(encoded) % 4)
    return json.loads(base64.urlsafe_b64decode(encoded + padding))


def _is_state_label(key: str) -> bool:
    return key.startswith(f"{ORIGINAL_STATE}-")


def without_drkit_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that a new resource inherits from an old one: all but drkit's own."""
    return {key: value for key, value in labels.items() if not key.startswith(_LABEL_PREFIX)}

"""What the API server does with a merge patch."""

from __future__ import annotations

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object


def apply_merge_patch(into: Object, patch: Object) -> Object:
    """Apply a JSON merge patch (RFC 7386) to ``into`` in place, and return ``into``."""
    for name, value in patch.items():
        if value is None:
            into.pop(name, None)
        elif isinstance(value, dict):
            into[name] = apply_merge_patch(fields.mapping(into, name), value)
        else:
            into[name] = value

    return into

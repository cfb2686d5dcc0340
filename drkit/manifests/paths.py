"""File paths in a manifest export."""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from drkit.cluster.kube import Resource

OBJECTS: Final = "objects"
RAW: Final = "raw"
INDEX: Final = "index.json"
_CORE: Final = "core"
_LONGEST: Final = 200
_KEPT: Final = 120
_UNSAFE: Final = re.compile(rb"[^a-z0-9._-]|\A\.")


def part(name: str) -> str:
    """Encode a name as a path component that is unique even on a case-insensitive file system.

    Every byte except ``a-z 0-9 . - _`` is percent-encoded. Long names are truncated and end with their SHA-256. The
    result is never empty, ``.`` or ``..``.
    """
    safe = _UNSAFE.sub(lambda match: b"%%%02x" % match[0][0], name.encode("utf-8", "surrogatepass")).decode()
    if len(safe) > _LONGEST:
        # Only truncated names contain a tilde.
        return f"{safe[:_KEPT]}~{hashlib.sha256(name.encode('utf-8', 'surrogatepass')).hexdigest()}"
    return safe or "%"


def of_kind(kind: Resource) -> str:
    """Return a directory such as ``apps/deployments``. Scope and version are omitted, since they may change."""
    # An aggregated API may have a group named "core".
    group = "%63ore" if kind.group == _CORE else part(kind.group or _CORE)
    return f"{group}/{part(kind.plural)}"


def of_object(kind: Resource, namespace: str, name: str) -> str:
    """Return ``objects/namespaces/NAMESPACE/GROUP/KIND/NAME.yaml`` or ``objects/cluster/…``."""
    scope = f"namespaces/{part(namespace)}" if namespace else "cluster"
    return f"{OBJECTS}/{scope}/{of_kind(kind)}/{part(name)}.yaml"


def of_raw(kind: Resource) -> str:
    """Return the path of the JSON Lines file with a kind's unmodified objects."""
    return f"{RAW}/{of_kind(kind)}.jsonl"

"""Topologies that have only the keys that a test is about."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from drkit.cluster.topology import ClusterTopology


def as_topology(document: Mapping[str, Any]) -> ClusterTopology:
    """Return the same document, typed as a complete topology."""
    return cast("ClusterTopology", document)

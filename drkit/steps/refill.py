"""What a *refill* knows about its cluster. It restores into a new cluster that the user's own tools have built.

Its decisions depend on what that cluster has before the first step. So they are made once, in a *survey*, and the
plan carries them to the journal. ``--resume`` then cannot take the restored data for the cluster's own.
"""

from __future__ import annotations

from pathlib import Path

from drkit.common.values import Timestamp, Value

REFILL_TARGET = "rebuilt-cluster"
"""The name under which the journals and reports of refills are filed."""
UNFINISHED_KEY = "unfinished"
"""The key that the cluster's restore record has until the refill ends."""


class RebuiltNode(Value):
    """A node of the new cluster, and how drkit logs in to it."""

    name: str
    is_server: bool
    address: str
    ips: tuple[str, ...] = ()
    """The addresses that its Node object reports."""
    host_keys: tuple[str, ...] = ()
    """Such as ``ssh-ed25519 AAAA…``. Empty if the node is this machine."""


class Refill(Value):
    """The new cluster, and the result of its survey. It contains no secret."""

    kubeconfig: Path
    cluster_uid: str
    """The UID of the namespace kube-system, which is how Kubernetes tools tell clusters apart."""
    created: Timestamp
    new_since: Timestamp
    """Data that was written before this time is more than an application's first start has left."""
    is_begun: bool = False
    """An earlier refill has accepted the cluster, and has not finished."""
    nodes: tuple[RebuiltNode, ...] = ()
    successors: dict[str, str] = {}
    """The new node that takes the place of each old one, by name."""

    objects: tuple[str, ...] | None = None
    """The selectors of the objects that come from the backup. None until the survey, which sees all objects."""
    secret_keys: dict[str, tuple[str, ...]] = {}
    """For each of them that is an existing Secret, the keys that get the backup's values. The rest of it stays."""
    host_path_nodes: dict[str, str] = {}
    """The node that gets each ``hostPath``, by source."""
    used_data: dict[str, str] = {}
    """The sources whose place in the cluster has data that is not new, each with the evidence."""
    warnings: tuple[str, ...] = ()

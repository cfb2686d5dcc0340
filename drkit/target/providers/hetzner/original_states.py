"""What a restore records about a resource before it changes it, so that a teardown can revert the change.

``naming.mark_changed`` stores these documents as JSON in the resource's labels, and ``naming.original_state`` reads
them. Their keys are therefore a stored format. Other resources are named by their ids.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict


class OriginalServer(TypedDict):
    """The name that an old Hetzner server had before its replacement took it over, and the private addresses too."""

    name: str
    networks: NotRequired[Sequence[NetworkAttachment]]


class OriginalVolume(TypedDict):
    """The Hetzner server that a volume was attached to."""

    server: int


class OriginalPrimaryIp(TypedDict):
    """The Hetzner server that a Primary IP was assigned to."""

    assignee_id: int


class OriginalFloatingIp(TypedDict):
    """The Hetzner server that a Floating IP was assigned to, or None if it was unassigned."""

    server: int | None


class NetworkAttachment(TypedDict):
    """A private network, and the address of a load balancer or a Hetzner server in it."""

    network: int
    ip: str


class OriginalBalancer(TypedDict):
    """A load balancer's targets, each as the fields of a ``HetznerTarget``, and its private network if it had one."""

    targets: Sequence[Sequence[Any]]
    networks: list[NetworkAttachment]
    service_uid: NotRequired[str]
    """The Service for which the cloud controller managed it."""


class OriginalRecordSet(TypedDict):
    """DNS records as the API takes them, and their TTL in seconds, or None for the zone's default."""

    records: list[dict[str, Any]]
    ttl: int | None

"""The files through which drkit and the sentry communicate."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

SETTINGS_FILE = "settings.json"
RULES_FILE = "rules.nft"
RECORD_FILE = "blocked.jsonl"

TABLE = "drkit_isolation"
LOG_GROUP = 6153
"""The netlink group to which the rules send blocked packets."""
DNS_PORT = 53
RESOLVER_PORT = 6153
"""The rules redirect lookups here, so that port 53 stays free for a pod."""
LOOKUP = "dns"
"""Takes the place of the protocol in the record of a lookup."""


@dataclass(frozen=True, kw_only=True)
class SentrySettings:
    """The content of ``SETTINGS_FILE``, which only root may read."""

    address: str
    """The node's internal address, at which the sentry answers lookups."""
    pass_number: int
    """The rules let a packet out if it has this priority (``SO_PRIORITY``)."""
    nameservers: list[str]
    """The machine's own name servers."""
    allowed_names: dict[str, list[str]]
    """The addresses of each name that the user has allowed."""
    service_names: list[str]
    """The short names of the cluster's Services, such as ``db.shop``. They never mean anything outside."""
    detoured_uplinks: list[str]
    """The interfaces that get the program of ``detour.py``."""

    def detours(self) -> dict[str, int]:
        """Return for each of those the priority that tells the rules where a packet was going."""
        return {uplink: number for number, uplink in enumerate(self.detoured_uplinks, start=self.pass_number + 1)}


class RecordEntry(NamedTuple):
    """A line of ``RECORD_FILE``: a blocked packet, or a lookup that was not passed on."""

    sender: str
    """The address of a pod; the UID of a pod on the host's network; or empty for anything else on the node."""
    protocol: str
    host: str
    port: int

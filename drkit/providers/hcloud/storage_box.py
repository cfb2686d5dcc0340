"""The Storage Box that holds a vault, through Hetzner's API (https://docs.hetzner.cloud/reference/hetzner).

Every token of a project is valid for its Storage Boxes. A token that may write can lift the delete protection, and
delete snapshots and the Storage Box itself.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.observe.progress import PlainReporter
from drkit.providers.hcloud.api import Api, understood
from drkit.topology import hetzner

if TYPE_CHECKING:
    from drkit.observe.progress import Reporter
    from drkit.providers.hcloud.api import Raw

_ENDPOINT = "https://api.hetzner.com/v1"
_ACCOUNT = re.compile(r"(u\d+)(-sub\d+)?")


@dataclass(frozen=True, kw_only=True)
class StorageBox:
    """A Storage Box. Sizes are in bytes; ``used`` includes ``used_by_snapshots``."""

    id: int
    name: str
    username: str
    status: str
    delete_protection: bool
    has_snapshot_plan: bool
    snapshot_limit: int | None
    """The number of manual snapshots that it can hold."""
    capacity: int
    used: int
    used_by_snapshots: int


def endpoint() -> str:
    """Return the API's address: $HETZNER_ENDPOINT as for the ``hcloud`` command, else $HCLOUD_ENDPOINT, else Hetzner.

    The second rule keeps the token of a stand-in from being sent to Hetzner.
    """
    return os.environ.get("HETZNER_ENDPOINT") or (_ENDPOINT if hetzner.is_hetzners_own() else hetzner.endpoint())


def connect(token: str, reporter: Reporter | None = None, *, patience: float = 0.0) -> Api:
    """Return a client that waits ``patience`` seconds for actions and for transient errors to end."""
    return Api(token, endpoint(), reporter or PlainReporter(), patience=patience, actions="/storage_boxes/actions")


def account_of(url: str) -> str | None:
    """Return the main account (``u123``) that a vault's address names, or None if it names no Storage Box."""
    parts = urlsplit(url)
    label, _, domain = (parts.hostname or "").partition(".")
    # The host may be an alias or an IP address, and the user may be left to the SSH configuration.
    match = _ACCOUNT.fullmatch(label if domain == "your-storagebox.de" else parts.username or "")
    return match[1] if match else None


def find(api: Api, url: str) -> StorageBox | None:
    """Return the Storage Box of the vault at ``url``, or None if the token's project does not contain it.

    Raises:
        ProviderFailed: the API is unreachable or refuses the token.
    """
    account = account_of(url) or urlsplit(url).username
    if account is None:
        return None
    with understood():
        for raw in api.all("/storage_boxes", "storage_boxes"):
            if raw["username"] == account:
                return _parse(raw)
    return None


def _parse(raw: Raw) -> StorageBox:
    return StorageBox(
        id=raw["id"],
        name=raw["name"],
        username=raw["username"],
        status=raw["status"],
        delete_protection=raw["protection"]["delete"],
        has_snapshot_plan=raw["snapshot_plan"] is not None,
        snapshot_limit=raw["storage_box_type"]["snapshot_limit"],
        capacity=raw["storage_box_type"]["size"],
        used=raw["stats"]["size"],
        used_by_snapshots=raw["stats"]["size_snapshots"],
    )

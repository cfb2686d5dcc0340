"""A vault's Storage Box and its snapshots, through Hetzner's API (https://docs.hetzner.cloud/reference/hetzner).

Every token of a project is valid for its Storage Boxes. A token that may write can lift the delete protection, and
delete snapshots and the Storage Box itself.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.config import secrets
from drkit.errors import ConfigurationError
from drkit.observe.progress import PlainReporter, size
from drkit.providers.hcloud.api import Api, understood
from drkit.topology import hetzner

if TYPE_CHECKING:
    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.providers.hcloud.api import Raw

_ENDPOINT = "https://api.hetzner.com/v1"
_NEARLY_FULL = 0.9
FULL_HINT = "run drkit prune, delete old snapshots, or choose a larger Storage Box in the Hetzner Console"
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

    @property
    def nearly_full(self) -> bool:
        """Whether backups may soon fail for lack of space."""
        return self.used >= self.capacity * _NEARLY_FULL

    @property
    def fill_level(self) -> str:
        """The used space, as text."""
        used = f"{size(self.used)} of {size(self.capacity)}, snapshots {size(self.used_by_snapshots)}"
        return f"{self.used / self.capacity:.0%} full ({used})"


def endpoint() -> str:
    """Return the API's address: $HETZNER_ENDPOINT as for the ``hcloud`` command, else $HCLOUD_ENDPOINT, else Hetzner.

    The second rule keeps the token of a stand-in from being sent to Hetzner.
    """
    return os.environ.get("HETZNER_ENDPOINT") or (_ENDPOINT if hetzner.is_hetzners_own() else hetzner.endpoint())


def connect(token: str, reporter: Reporter | None = None, *, patience: float = 0.0) -> Api:
    """Return a client that waits ``timeout`` seconds for actions and for transient errors to end."""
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


def require(api: Api, url: str, setting: str) -> StorageBox:
    """Return a vault's Storage Box, or raise ``ConfigurationError`` for the token at ``setting``."""
    box = find(api, url)
    if box is None:
        raise ConfigurationError(
            f"{setting}: the token's project has no Storage Box for {url}", "use a token of the Storage Box's project"
        )
    return box


def vault_names(config: Config) -> list[str]:
    """Return the names of the vaults that are on Storage Boxes. A lab has none that Hetzner knows."""
    return [
        name
        for name, vault in config.vaults.items()
        if name not in config.shares
        and (vault.storage_box.token or (account_of(vault.url) and not config.drills.in_lab))
    ]


def of_vault(config: Config, name: str) -> tuple[Api, StorageBox] | None:
    """Return a client and a vault's Storage Box, or None if no token for reading it is configured.

    Raises:
        ConfigurationError: the vault's token is missing, or belongs to another project.
        ProviderFailed: as for ``find_storage_box``.
    """
    vault, setting = config.vaults[name], f"vaults.{name}.storage_box.token"
    if vault.storage_box.token is not None:
        api = connect(secrets.fetch(vault.storage_box.token, setting))
        return api, require(api, vault.url, setting)
    if config.cluster.token is None:
        return None
    api = connect(secrets.fetch(config.cluster.token, "cluster.token"))
    box = find(api, vault.url)
    return (api, box) if box else None


def access_settings(api: Api, box: StorageBox, url: str) -> dict[str, bool] | None:
    """Return the access settings of the account or sub-account in ``url``, or None if it does not exist."""
    parts, path = urlsplit(url), f"/storage_boxes/{box.id}"
    user = parts.username or (parts.hostname or "").partition(".")[0]
    with understood():
        accounts = (
            [api.get(path, "storage_box")]
            if user == box.username
            else api.unpaged(f"{path}/subaccounts", "subaccounts")
        )
        return next((raw["access_settings"] for raw in accounts if raw and raw["username"] == user), None)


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

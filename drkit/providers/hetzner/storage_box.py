"""A vault's Storage Box and its snapshots, through Hetzner's API (https://docs.hetzner.cloud/reference/hetzner).

Every token of a project is valid for its Storage Boxes. A token that may write can lift the delete protection, and
delete snapshots and the Storage Box itself.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from drkit.common.errors import ConfigurationError, PreflightFailed, ProviderFailed
from drkit.common.progress import PlainReporter, Reporter
from drkit.common.text_format import format_size
from drkit.config import secrets
from drkit.config.model import Config
from drkit.providers import naming
from drkit.providers.hetzner import project
from drkit.providers.hetzner.cloud_api import NOT_FOUND, HetznerApi, IgnoredErrors, parsing_responses
from drkit.providers.plugins import is_disposable

if TYPE_CHECKING:
    from hcloud.storage_boxes import BoundStorageBoxSnapshot


_ENDPOINT = "https://api.hetzner.com/v1"
_NEARLY_FULL = 0.9
FULL_HINT = "run drkit prune, delete old snapshots, or choose a larger Storage Box in the Hetzner Console"
_ACCOUNT = re.compile(r"(u\d+)(-sub\d+)?")

_SNAPSHOT_LABEL = "drkit-prune"
_SNAPSHOT_RETENTION = timedelta(days=7)
"""Pruned data takes up space for as long as a snapshot contains it."""
_SNAPSHOT_RETENTION_AT_LIMIT = timedelta(days=1)
_SNAPSHOT_TIMEOUT_SECONDS = 300.0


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
        return self.used >= self.capacity * _NEARLY_FULL

    @property
    def fill_level(self) -> str:
        """The used space, as text."""
        used = (
            f"{format_size(self.used)} of {format_size(self.capacity)}, snapshots {format_size(self.used_by_snapshots)}"
        )
        return f"{self.used / self.capacity:.0%} full ({used})"


def endpoint() -> str:
    """Return the API's address: $HETZNER_ENDPOINT as for the ``hcloud`` command, else $HCLOUD_ENDPOINT, else Hetzner.

    The second rule keeps the token of another endpoint from being sent to Hetzner.
    """
    return os.environ.get("HETZNER_ENDPOINT") or (
        _ENDPOINT if project.is_default_endpoint() else project.cloud_endpoint()
    )


def connect(token: str, reporter: Reporter | None = None, *, timeout: float = 0.0) -> HetznerApi:
    """Return a client that waits ``timeout`` seconds for actions and for transient errors to end."""
    return HetznerApi(token, endpoint(), reporter or PlainReporter(), timeout=timeout, storage_boxes=True)


def parse_account(url: str) -> str | None:
    """Return the main account (``u123``) that a vault's address names, or None if it names no Storage Box."""
    parts = urlsplit(url)
    label, _, domain = (parts.hostname or "").partition(".")
    # The host may be an alias or an IP address, and the user may be left to the SSH configuration.
    match = _ACCOUNT.fullmatch(label if domain == "your-storagebox.de" else parts.username or "")
    return match[1] if match else None


def find_storage_box(api: HetznerApi, url: str) -> StorageBox | None:
    """Return the Storage Box of the vault at ``url``, or None if the token's project does not contain it.

    Raises:
        ProviderFailed: the API is unreachable or refuses the token.
    """
    account = parse_account(url) or urlsplit(url).username
    if account is None:
        return None
    with parsing_responses():
        boxes = api.client.storage_boxes.get_all()
        return next((_describe(box) for box in boxes if box.username == account), None)


def require_storage_box(api: HetznerApi, url: str, setting: str) -> StorageBox:
    """Return a vault's Storage Box, or raise ``ConfigurationError`` for the token at ``setting``."""
    box = find_storage_box(api, url)
    if box is None:
        raise ConfigurationError(
            f"{setting}: the token's project has no Storage Box for {url}", "use a token of the Storage Box's project"
        )
    return box


def vault_names(config: Config) -> list[str]:
    """Return the names of the vaults that are on Storage Boxes. A disposable cluster has none that Hetzner knows."""
    return [
        name
        for name, vault in config.vaults.items()
        if name not in config.derived_vaults
        and (vault.storage_box.token or (parse_account(vault.url) and not is_disposable(config.drills.provider)))
    ]


def storage_box_for_vault(config: Config, name: str) -> tuple[HetznerApi, StorageBox] | None:
    """Return a client and a vault's Storage Box, or None if no token for reading it is configured.

    Raises:
        ConfigurationError: the vault's token is missing, or belongs to another project.
        ProviderFailed: as for ``find_storage_box``.
    """
    vault = config.vaults[name]
    setting = f"vaults.{name}.storage_box.token"
    if vault.storage_box.token is not None:
        api = connect(secrets.fetch(vault.storage_box.token, setting))
        return api, require_storage_box(api, vault.url, setting)
    if config.cluster.token is None:
        return None
    api = connect(secrets.fetch(config.cluster.token, "cluster.token"))
    box = find_storage_box(api, vault.url)
    return (api, box) if box else None


def access_settings(api: HetznerApi, box: StorageBox, url: str) -> dict[str, bool] | None:
    """Return the access settings of the account or sub-account in ``url``, or None if it does not exist."""
    parts = urlsplit(url)
    user = parts.username or (parts.hostname or "").partition(".")[0]
    with parsing_responses():
        main = api.client.storage_boxes.get_by_id(box.id)
        accounts = [main] if user == box.username else main.get_subaccount_all()
        settings = next((account.access_settings for account in accounts if account.username == user), None)
    return None if settings is None else settings.to_payload()


def _describe(box: Any) -> StorageBox:
    """Copy the fields of a ``BoundStorageBox``, all of which hcloud declares as optional."""
    return StorageBox(
        id=box.id,
        name=box.name,
        username=box.username,
        status=box.status,
        delete_protection=box.protection["delete"],
        has_snapshot_plan=box.snapshot_plan is not None,
        snapshot_limit=box.storage_box_type.snapshot_limit,
        capacity=box.storage_box_type.size,
        used=box.stats.size,
        used_by_snapshots=box.stats.size_snapshots,
    )


def snapshot_before_pruning(config: Config, vaults: Iterable[str], now: datetime, reporter: Reporter) -> None:
    """Take one snapshot of each Storage Box that holds one of ``vaults`` and has a ``prune_token``.

    drkit deletes only snapshots that carry its label for this cluster. The snapshot plan has a separate limit.

    Raises:
        ConfigurationError: a token is missing, or belongs to another project.
        PreflightFailed: a snapshot could not be taken.
    """
    done = set()
    for name in vaults:
        vault = config.vaults[name]
        section = f"vaults.{config.derived_vaults.get(name, name)}.storage_box.prune_token"
        if vault.storage_box.prune_token is None:
            continue
        token = secrets.fetch(vault.storage_box.prune_token, section)
        api = connect(token, reporter, timeout=_SNAPSHOT_TIMEOUT_SECONDS)
        try:
            box = require_storage_box(api, vault.url, section)
            if box.id not in done:
                with parsing_responses(), reporter.task(f"Storage Box {box.name}: taking a snapshot"):
                    _rotate_snapshots(api, box, naming.short_id(config.cluster.name), now)
                done.add(box.id)
        except ProviderFailed as error:
            raise PreflightFailed(
                f"vault {name}: cannot take a snapshot, so nothing was pruned: {error.message}",
                f"{section} must be a Read & Write token, and the Storage Box needs room for a manual snapshot;"
                " remove the setting to prune without one",
            ) from error


def _rotate_snapshots(api: HetznerApi, box: StorageBox, owner: str, now: datetime) -> None:
    bound = api.client.storage_boxes.get_by_id(box.id)
    manual = [snapshot for snapshot in bound.get_snapshot_all() if not snapshot.is_automatic]
    own = [snapshot for snapshot in manual if (snapshot.labels or {}).get(_SNAPSHOT_LABEL) == owner]

    def age(snapshot: BoundStorageBoxSnapshot) -> timedelta:
        return now - (snapshot.created or now)

    def delete(snapshot: BoundStorageBoxSnapshot) -> None:
        with IgnoredErrors(NOT_FOUND):  # the retry of a request whose response was lost
            api.wait_for_actions([snapshot.delete().action])

    own.sort(key=lambda snapshot: -age(snapshot))
    if own and box.snapshot_limit is not None and len(manual) >= box.snapshot_limit:
        # Many runs in a row must not push out the state from before the first of them.
        recent = sum(age(snapshot) < _SNAPSHOT_RETENTION_AT_LIMIT for snapshot in own)
        delete(own.pop(-1 if recent > 1 else 0))
    created = bound.create_snapshot(description="before drkit prune", labels={_SNAPSHOT_LABEL: owner})
    api.wait_for_actions([created.action])
    for snapshot in own:
        if age(snapshot) > _SNAPSHOT_RETENTION:
            delete(snapshot)

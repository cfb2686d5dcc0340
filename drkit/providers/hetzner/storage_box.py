"""A vault's Storage Box and its snapshots, through Hetzner's API (https://docs.hetzner.cloud/reference/hetzner).

``drkit status`` and ``drkit check`` read its state here. ``drkit prune`` can take a snapshot before it deletes
anything. The backups themselves go over SSH, and need no token.

Every token of a project is valid for its Storage Boxes. A token that may write can lift the delete protection, and
delete snapshots and the Storage Box itself.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple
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


_log = logging.getLogger(__name__)

FULL_HINT = "run drkit prune, delete old snapshots, or choose a larger Storage Box in the Hetzner Console"

_ENDPOINT = "https://api.hetzner.com/v1"
_NEARLY_FULL = 0.9
_ACCOUNT = re.compile(r"(?P<main_account>u\d+)(?:-sub\d+)?")
"""A main account such as ``u123``, or one of its sub-accounts such as ``u123-sub1``."""

_SNAPSHOT_LABEL = "drkit-prune"
"""Marks the snapshots that drkit has taken. The value is a hash of the cluster's name."""
_SNAPSHOT_RETENTION = timedelta(days=7)
"""Pruned data takes up space for as long as a snapshot contains it."""
_RECENT_SNAPSHOT_AGE = timedelta(days=1)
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
    """The number of manual snapshots that it can hold, or None if the API states no limit."""
    capacity: int
    used: int
    used_by_snapshots: int

    @property
    def nearly_full(self) -> bool:
        return self.used >= self.capacity * _NEARLY_FULL

    @property
    def fill_level(self) -> str:
        """The used space for a message: the percentage, followed by the sizes."""
        total = f"{format_size(self.used)} of {format_size(self.capacity)}"
        snapshots = format_size(self.used_by_snapshots)
        return f"{self.used / self.capacity:.0%} full ({total}, snapshots {snapshots})"


class ConnectedStorageBox(NamedTuple):
    """A Storage Box, and a client whose token is valid for it."""

    api: HetznerApi
    box: StorageBox


def endpoint() -> str:
    """Return the API's address: $HETZNER_ENDPOINT as for the ``hcloud`` command, else $HCLOUD_ENDPOINT, else Hetzner.

    The second rule keeps the token of another endpoint from being sent to Hetzner.
    """
    if configured := os.environ.get("HETZNER_ENDPOINT"):
        return configured

    return _ENDPOINT if project.is_default_endpoint() else project.cloud_endpoint()


def connect(token: str, reporter: Reporter | None = None, *, timeout: float = 0.0) -> HetznerApi:
    """Return a client that waits ``timeout`` seconds for actions and for transient errors to end."""
    return HetznerApi(token, endpoint(), reporter or PlainReporter(), timeout=timeout, storage_boxes=True)


def parse_account(url: str) -> str | None:
    """Return the main account (``u123``) that a vault's address names, or None if it names no Storage Box."""
    parts = urlsplit(url)
    subdomain, _, domain = (parts.hostname or "").partition(".")

    # Either part may be the only one with the account: the user may be left to the SSH configuration, and the host may
    # be an alias or an IP address.
    if domain == "your-storagebox.de":
        account = subdomain
    else:
        account = parts.username or ""

    match = _ACCOUNT.fullmatch(account)
    return match["main_account"] if match else None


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
    """Return the Storage Box of the vault at ``url``.

    Raises:
        ConfigurationError: the token's project does not contain it. The message names the token by ``setting``.
        ProviderFailed: as for ``find_storage_box``.
    """
    box = find_storage_box(api, url)
    if box is None:
        raise ConfigurationError(
            f"{setting}: the token's project has no Storage Box for {url}", "use a token of the Storage Box's project"
        )

    return box


def vault_names(config: Config) -> list[str]:
    """Return the names of the vaults that are on Storage Boxes, without the one that drkit adds for the WAL."""
    return [name for name in config.vaults if name not in config.derived_vaults and _is_on_storage_box(config, name)]


def _is_on_storage_box(config: Config, name: str) -> bool:
    vault = config.vaults[name]
    if vault.storage_box.token:
        return True

    # The vault of a cluster for practice may have a Storage Box's kind of address, but Hetzner does not know it.
    return parse_account(vault.url) is not None and not is_disposable(config.drills.provider)


def storage_box_for_vault(config: Config, name: str) -> ConnectedStorageBox | None:
    """Find a vault's Storage Box with the vault's own token, or else with the cluster's.

    Returns:
        None if the vault has no token, and the cluster's token is not configured or belongs to another project.

    Raises:
        ConfigurationError: a configured token cannot be read, or the vault's belongs to another project.
        ProviderFailed: as for ``find_storage_box``.
    """
    vault = config.vaults[name]
    if vault.storage_box.token is not None:
        setting = f"vaults.{name}.storage_box.token"
        api = connect(secrets.fetch(vault.storage_box.token, setting))
        return ConnectedStorageBox(api, require_storage_box(api, vault.url, setting))

    if config.cluster.token is None:
        return None

    api = connect(secrets.fetch(config.cluster.token, "cluster.token"))
    box = find_storage_box(api, vault.url)
    if box is None:
        _log.info("skipping the Storage Box of vault %s: it is not in the cluster's project", name)
        return None

    return ConnectedStorageBox(api, box)


def access_settings(api: HetznerApi, box: StorageBox, url: str) -> dict[str, bool] | None:
    """Return the access settings of the account or sub-account in ``url``, or None if it does not exist.

    The keys are those of the API, such as ``reachable_externally``.

    Raises:
        ProviderFailed: as for ``find_storage_box``.
    """
    parts = urlsplit(url)
    subdomain, _, _ = (parts.hostname or "").partition(".")
    user = parts.username or subdomain

    with parsing_responses():
        main_account = api.client.storage_boxes.get_by_id(box.id)
        accounts = [main_account] if user == box.username else main_account.get_subaccount_all()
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

    This also deletes earlier snapshots, but only those that carry drkit's label for this cluster. The automatic
    snapshots of a snapshot plan have a separate limit, and are left alone.

    Raises:
        ConfigurationError: a token is missing, or belongs to another project.
        PreflightFailed: a snapshot could not be taken.
    """
    boxes_with_snapshot: set[int] = set()

    for name in vaults:
        vault = config.vaults[name]
        if vault.storage_box.prune_token is None:
            _log.info("taking no Storage Box snapshot for vault %s: it has no prune_token", name)
            continue

        configured_name = config.derived_vaults.get(name, name)
        setting = f"vaults.{configured_name}.storage_box.prune_token"
        token = secrets.fetch(vault.storage_box.prune_token, setting)
        api = connect(token, reporter, timeout=_SNAPSHOT_TIMEOUT_SECONDS)

        try:
            box = require_storage_box(api, vault.url, setting)
            if box.id not in boxes_with_snapshot:
                with parsing_responses(), reporter.task(f"Storage Box {box.name}: taking a snapshot"):
                    _rotate_snapshots(api, box, owner=naming.short_id(config.cluster.name), now=now)
                boxes_with_snapshot.add(box.id)
        except ProviderFailed as error:
            raise PreflightFailed(
                f"vault {name}: cannot take a snapshot, so nothing was pruned: {error.message}",
                f"{setting} must be a Read & Write token, and the Storage Box needs room for a manual snapshot;"
                " remove the setting to prune without one",
            ) from error


def _rotate_snapshots(api: HetznerApi, box: StorageBox, owner: str, now: datetime) -> None:
    """Make room for a snapshot if necessary, take it, and then delete the owner's expired snapshots."""
    bound_box = api.client.storage_boxes.get_by_id(box.id)
    manual = [snapshot for snapshot in bound_box.get_snapshot_all() if not snapshot.is_automatic]
    own_snapshots = [snapshot for snapshot in manual if (snapshot.labels or {}).get(_SNAPSHOT_LABEL) == owner]
    oldest_first = sorted(own_snapshots, key=lambda snapshot: _age(snapshot, now), reverse=True)

    is_at_limit = box.snapshot_limit is not None and len(manual) >= box.snapshot_limit
    if is_at_limit and oldest_first:
        recent = [snapshot for snapshot in oldest_first if _age(snapshot, now) < _RECENT_SNAPSHOT_AGE]
        if len(recent) > 1:
            # Prune has run several times within a day. Always deleting the oldest snapshot would soon lose the state
            # from before the first of these runs, so the newest one goes.
            expendable = oldest_first.pop()
        else:
            expendable = oldest_first.pop(0)
        _delete_snapshot(api, expendable, reason="the Storage Box has no room for another one")

    response = bound_box.create_snapshot(description="before drkit prune", labels={_SNAPSHOT_LABEL: owner})
    api.wait_for_actions([response.action])

    for snapshot in oldest_first:
        if _age(snapshot, now) > _SNAPSHOT_RETENTION:
            _delete_snapshot(api, snapshot, reason=f"it is older than {_SNAPSHOT_RETENTION.days} days")


def _age(snapshot: BoundStorageBoxSnapshot, now: datetime) -> timedelta:
    return now - (snapshot.created or now)


def _delete_snapshot(api: HetznerApi, snapshot: BoundStorageBoxSnapshot, reason: str) -> None:
    _log.info("deleting snapshot %s: %s", snapshot.id, reason)

    # If the response is lost, the repeated request finds nothing to delete.
    with IgnoredErrors(NOT_FOUND):
        api.wait_for_actions([snapshot.delete().action])

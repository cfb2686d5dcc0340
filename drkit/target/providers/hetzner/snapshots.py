"""Whether a Storage Box's snapshots would outlast a thief of all of drkit's credentials.

No SSH key can change a snapshot, but every write token of the Storage Box's project can delete it. A sub-account cannot
list the snapshots, so drkit asks the API (https://docs.hetzner.com/storage/storage-box/snapshots).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from drkit.common.errors import ConfigurationError
from drkit.common.values import Timestamp, Value
from drkit.config import secrets
from drkit.config.in_pod import own_component
from drkit.config.model import Config
from drkit.config.sections import Secret
from drkit.target.providers.hetzner import storage_box
from drkit.target.providers.hetzner.cloud_api import HetznerApi, IgnoredErrors, parsing_responses
from drkit.target.providers.hetzner.storage_box import StorageBox, StorageBoxLookup
from drkit.target.providers.hetzner.tokens import probe_token

if TYPE_CHECKING:
    from hcloud.storage_boxes import StorageBoxSnapshotPlan

_DAYS_PER_WEEK = 7
_DAYS_PER_MONTH = 30
_KEPT_SNAPSHOTS = 10
"""The limit of the smallest Storage Box."""
_SNAPSHOT_HOUR = 4
"""In UTC. This is after the default backup of the cluster, and before the default pruning."""

_log = logging.getLogger(__name__)


class Snapshots(Value):
    """The snapshots of one Storage Box."""

    box: str
    kept_days: int
    """How far back the snapshot plan reaches once it is full; 0 without a plan."""
    newest: Timestamp | None
    deletable_with: str = ""
    """The setting of a token that can delete them, such as ``drills.token``."""

    def has_one_since(self, moment: datetime) -> bool:
        return self.newest is not None and self.newest >= moment


def read_snapshots(config: Config, vault: str, lookup: StorageBoxLookup) -> Snapshots | None:
    """Return the snapshots of a vault's Storage Box, or None if no configured token belongs to its project.

    Raises:
        DrkitError: the API is unreachable, or refuses a token.
    """
    connected = storage_box.storage_box_for_vault(config, vault, lookup)
    if connected is None:
        return None

    api, box = connected
    with parsing_responses():
        bound_box = api.client.storage_boxes.get_by_id(box.id)
        kept_days = _kept_days(bound_box.snapshot_plan)
        snapshots = bound_box.get_snapshot_all()
        newest = max((snapshot.created for snapshot in snapshots if snapshot.created), default=None)

    deletable_with = _find_deleting_token(config, config.vaults[vault].url, lookup)
    return Snapshots(box=box.name, kept_days=kept_days, newest=newest, deletable_with=deletable_with)


def _kept_days(plan: StorageBoxSnapshotPlan | None) -> int:
    if plan is None:
        return 0

    if plan.day_of_month:
        return plan.max_snapshots * _DAYS_PER_MONTH
    if plan.day_of_week:
        return plan.max_snapshots * _DAYS_PER_WEEK
    return plan.max_snapshots


def _find_deleting_token(config: Config, url: str, lookup: StorageBoxLookup) -> str:
    """Return the setting of a write token whose project has the Storage Box, or an empty string."""
    settings_by_token: dict[str, str] = {}
    withheld = _withheld_from_pod(config)
    for setting, secret in _configured_tokens(config):
        try:
            settings_by_token.setdefault(secrets.fetch(secret, setting), setting)
        except ConfigurationError as error:
            _log.info("not testing %s: %s", setting, error.message)
            withheld.append(setting)

    for token, setting in settings_by_token.items():
        if not _sees_storage_box(token, url, lookup):
            continue

        if probe_token(token, setting, needs_write=False).may_write:
            return setting

        # A pod gets only the tokens that it needs. The others are write tokens of the cluster's project.
        if setting == "cluster.token" and withheld:
            return withheld[0]

    return ""


def _sees_storage_box(token: str, url: str, lookup: StorageBoxLookup) -> bool:
    with IgnoredErrors("unauthorized"):  # a revoked token can delete nothing
        return lookup.find(token, url) is not None
    return False


def _withheld_from_pod(config: Config) -> list[str]:
    """Return the settings of the targets' tokens that the user's machine has, and this pod has not."""
    if not own_component():
        return []

    at_hetzner = {name: target for name, target in config.targets.items() if target.provider == "hetzner"}
    return [f"targets.{name}.token" for name, target in at_hetzner.items() if target.token is None]


def _configured_tokens(config: Config) -> Iterator[tuple[str, Secret]]:
    tokens = {"cluster.token": config.cluster.token, "drills.token": config.drills.token}
    for name, target in config.targets.items():
        if target.provider == "hetzner":
            tokens[f"targets.{name}.token"] = target.token
    for name, vault in config.vaults.items():
        tokens[f"vaults.{name}.storage_box.token"] = vault.storage_box.token

    return ((setting, secret) for setting, secret in tokens.items() if secret is not None)


def turn_on_snapshots(api: HetznerApi, box: StorageBox) -> None:
    """Protect a Storage Box against deletion, and give it a daily snapshot plan unless it has a plan.

    This takes no manual snapshot, because Hetzner would keep that one, and the space that it holds, forever.

    Raises:
        ProviderFailed: the API is unreachable, or the token may not write.
    """
    from hcloud.storage_boxes import StorageBoxSnapshotPlan  # noqa: PLC0415 - slow to import

    with parsing_responses():
        bound_box = api.client.storage_boxes.get_by_id(box.id)

        if not box.has_snapshot_plan:
            plan = StorageBoxSnapshotPlan(max_snapshots=_KEPT_SNAPSHOTS, hour=_SNAPSHOT_HOUR, minute=0)
            api.wait_for_actions([bound_box.enable_snapshot_plan(plan)])

        if not box.delete_protection:
            api.wait_for_actions([bound_box.change_protection(delete=True)])

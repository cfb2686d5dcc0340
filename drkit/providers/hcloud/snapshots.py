"""Storage Box snapshots before ``drkit prune`` makes deletions final.

drkit deletes only the snapshots that carry its label for this cluster. The snapshot plan has a limit of its own.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from drkit.config import secrets
from drkit.errors import PreflightFailed, ProviderFailed
from drkit.providers import naming
from drkit.providers.hcloud import storage_box
from drkit.providers.hcloud.api import understood

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.providers.hcloud.api import Api, Raw

_LABEL = "drkit-prune"
_KEEP = timedelta(days=7)
"""Pruned data takes up space for as long as a snapshot contains it."""
_KEEP_AT_LIMIT = timedelta(days=1)
_PATIENCE_SECONDS = 300.0


def before_pruning(config: Config, vaults: Iterable[str], now: datetime, reporter: Reporter) -> None:
    """Take one snapshot of each Storage Box that holds one of ``vaults`` and has a ``prune_token``.

    drkit deletes only snapshots that carry its label for this cluster. The snapshot plan has a separate limit.

    Raises:
        ConfigurationError: a token is missing, or belongs to another project.
        PreflightFailed: a snapshot could not be taken.
    """
    done = set()
    for name in vaults:
        vault, section = config.vaults[name], f"vaults.{config.shares.get(name, name)}.storage_box.prune_token"
        if vault.storage_box.prune_token is None:
            continue
        token = secrets.fetch(vault.storage_box.prune_token, section)
        api = storage_box.connect(token, reporter, patience=_PATIENCE_SECONDS)
        try:
            box = storage_box.require(api, vault.url, section)
            if box.id not in done:
                with understood(), reporter.task(f"Storage Box {box.name}: taking a snapshot"):
                    _rotate(api, box, naming.short(config.cluster.name), now)
                done.add(box.id)
        except ProviderFailed as error:
            raise PreflightFailed(
                f"vault {name}: cannot take a snapshot, so nothing was pruned: {error.message}",
                f"{section} must be a Read & Write token, and the Storage Box needs room for a manual snapshot;"
                " remove the setting to prune without one",
            ) from error


def _rotate(api: Api, box: storage_box.StorageBox, owner: str, now: datetime) -> None:
    path = f"/storage_boxes/{box.id}/snapshots"
    manual = [snapshot for snapshot in api.unpaged(path, "snapshots") if not snapshot["is_automatic"]]
    own = sorted((snapshot for snapshot in manual if snapshot["labels"].get(_LABEL) == owner), key=_created)
    if own and box.snapshot_limit is not None and len(manual) >= box.snapshot_limit:
        # Many runs in a row must not push out the state from before the first of them.
        replaced = own.pop(-1 if sum(now - _created(snapshot) < _KEEP_AT_LIMIT for snapshot in own) > 1 else 0)
        api.delete(f"{path}/{replaced['id']}")
    api.act(path, {"description": "before drkit prune", "labels": {_LABEL: owner}})
    for snapshot in own:
        if now - _created(snapshot) > _KEEP:
            api.delete(f"{path}/{snapshot['id']}")


def _created(snapshot: Raw) -> datetime:
    return datetime.fromisoformat(snapshot["created"])

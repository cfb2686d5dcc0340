"""The start of a backup: open or create each vault, and remove the archives of crashed runs.

A run writes a local marker before it stores anything and removes the marker when it is done. A marker that is found
while the vault's lock is held therefore belongs to a crashed run.
"""

from __future__ import annotations

import json
import re
import shutil
from datetime import timedelta
from itertools import pairwise
from typing import TYPE_CHECKING

from drkit import state
from drkit.clock import from_text, to_text
from drkit.points import names

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable
    from datetime import datetime
    from pathlib import Path

    from drkit.vault.port import Archive, Vault

FOREIGN_AGE = timedelta(days=7)
"""The age at which another machine's unsealed archives are removed. A first backup can take days."""
_CONFIRMED_AGE = timedelta(days=3)
"""How much of that time the dates of sealed points must confirm, because this machine's clock may have jumped."""


def _records(vault: Vault) -> Path:
    directory = state.state_dir() / "runs" / vault.identity
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def begin(vault: Vault, point: str) -> None:
    """Record that a run is about to store archives."""
    state.write_durably(_records(vault) / point, "")


def end(vault: Vault, point: str) -> None:
    """Record that a run has sealed its point or removed its archives."""
    (_records(vault) / point).unlink(missing_ok=True)


def record_of(vault: Vault) -> Path:
    """Return the state file with the time of each cluster's last point sealed by this machine."""
    return state.state_dir() / "vaults" / f"{vault.identity}.json"


def remember_sealed(vault: Vault, cluster: str, created: datetime) -> None:
    """Record the time of a point that this machine has sealed."""
    state.write_durably(
        record_of(vault), json.dumps({**state.read_strings(record_of(vault)), cluster: to_text(created)})
    )


def newest_sealed(vault: Vault, cluster: str) -> datetime | None:
    """Return the time of the last point that this machine sealed in the vault, if any."""
    recorded = state.read_strings(record_of(vault)).get(cluster)
    return from_text(recorded) if recorded else None


def remember_names(vault: Vault, cluster: str, sources: Iterable[str]) -> None:
    """Record the source names for comparison with the next backup."""
    by_cluster = {**state.read_strings(_names_of(vault)), cluster: json.dumps(sorted(sources))}
    state.write_durably(_names_of(vault), json.dumps(by_cluster))


def known_names(vault: Vault, cluster: str) -> list[str] | None:
    """Return the recorded source names, or None if this machine never sealed a point in the vault."""
    recorded = state.read_strings(_names_of(vault)).get(cluster)
    return [str(name) for name in json.loads(recorded)] if recorded else None


def _names_of(vault: Vault) -> Path:
    return state.state_dir() / "vaults" / f"{vault.identity}.sources.json"


def forget(identity: str) -> None:
    """Delete the local state of a deliberately removed vault, so that its address can be reused."""
    for path in (state.state_dir() / "vaults").glob(f"{identity}.*"):
        path.unlink(missing_ok=True)
    shutil.rmtree(state.state_dir() / "runs" / identity, ignore_errors=True)


def dead_runs(vault: Vault) -> list[str]:
    """Return the point ids of this machine's crashed runs. The caller must hold the vault's lock."""
    return sorted(marker.name for marker in _records(vault).iterdir() if not marker.name.startswith("."))


def debris(
    cluster: str,
    archives: Iterable[Archive],
    dead: Iterable[str],
    now: datetime,
    elsewhere: Collection[str] = (),
) -> list[str]:
    """Return the archives that belong neither to a sealed point nor to a run that may be active.

    This includes Borg checkpoints of sealed points, which an interrupted source leaves behind.

    Args:
        cluster: the cluster's slug.
        crashed: the point ids of this machine's crashed runs.
        sealed_elsewhere: points whose descriptor in another vault may refer to archives in this one.
    """
    parsed = {archive.name: parts for archive in archives if (parts := _of(cluster, archive.name))}
    sealed = {parts.point for name, parts in parsed.items() if name == str(parts) and parts.part == names.DESCRIPTOR}
    sealed, dead = {*sealed, *elsewhere}, set(dead)
    return sorted(
        name
        for name, parts in parsed.items()
        if (parts.point not in sealed or name != str(parts))
        and (parts.point in dead or _is_abandoned(parts.point, now, sealed))
    )


def _of(cluster: str, name: str) -> names.ArchiveName | None:
    # Borg's own checkpoints of an interrupted create carry a suffix.
    parts = names.parse(re.sub(r"\.checkpoint(\.\d+)?$", "", name))
    return parts if parts and parts.cluster == cluster else None


def _is_abandoned(point: str, now: datetime, sealed: Iterable[str]) -> bool:
    began = names.time_of(point)
    if began is None or now - began <= FOREIGN_AGE:
        return False
    # A jump of the clock shows as one long gap between backups, so the longest gap does not count.
    since = sorted(time for time in map(names.time_of, sealed) if time and began < time < now)
    longest_gap = max(later - earlier for earlier, later in pairwise([began, *since, now]))
    return now - began - longest_gap >= _CONFIRMED_AGE

"""The drill ``database-lost-to-the-minute``: write under load, lose everything but the vaults, account for each write.

It destroys the cluster, which no drill on a live cluster may do, so it is a variant of the lab's rehearsal.
"""

from __future__ import annotations

import secrets
import shutil
import sys
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.backup.continuous.archiver import BATCH_SECONDS
from drkit.common import process, state
from drkit.common.config.loader import edit_config
from drkit.common.errors import DrkitError
from drkit.lab import packages

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from pathlib import Path


RPO_SECONDS = 60.0
_WRITE_SECONDS = 0.2


@dataclass(frozen=True)
class AttemptedWrite:
    """A write, and the monotonic time of its acknowledgment, if there was one."""

    key: str
    acknowledged: float | None


def enable_archiving(config: Path) -> None:
    """Add ``continuous: true`` to a lab's configuration, and install the replication clients on this host."""
    installed = packages.install_postgresql(state.cache_dir() / "packages" / "postgresql-17")
    clients = config.with_name("replication-clients")
    shutil.rmtree(clients, ignore_errors=True)
    clients.mkdir()
    for program in ("pg_receivewal", "pg_basebackup"):
        (clients / program).symlink_to(installed / program)
    databases = [{"cnpg": "postgres/main-db", "continuous": True}]
    text = edit_config(
        config.read_text("utf-8"), {("databases",): databases, ("postgresql", "bin_dirs"): [clients.name]}
    )
    state.write_durably(config, text)


def load_until_disaster(config: Path, write: Callable[[str], bool]) -> list[AttemptedWrite]:
    """Write while the WAL is archived, then kill the archiver at a random moment.

    The archiver has a state directory of its own, which is lost with it: only what reached the vault counts.
    """
    writes: list[AttemptedWrite] = []
    with state.workspace(config.parent) as home:
        env = {**process.clean_environment(), "XDG_STATE_HOME": str(home), "XDG_CACHE_HOME": str(home)}
        argv = [*process.DRKIT_ARGV, "schedule", "archive", "--config", str(config)]
        archiver = process.spawn(argv, env=env, stderr=sys.stderr.fileno())
        try:
            deadline = time.monotonic() + 2 * RPO_SECONDS + secrets.randbelow(int(BATCH_SECONDS))
            while time.monotonic() < deadline:
                key = secrets.token_hex(16)
                writes.append(AttemptedWrite(key, time.monotonic() if write(key) else None))
                process.pause(_WRITE_SECONDS)
        finally:
            archiver.kill()
            process.stop(archiver)
    return writes


def account_for_writes(writes: Sequence[AttemptedWrite], recovered: Collection[str]) -> dict[str, Any]:
    """Count recovered and lost writes. The RPO is met if only writes of the last minute are lost."""
    times = {write.key: write.acknowledged for write in writes if write.acknowledged is not None}
    if not times or max(times.values()) - min(times.values()) <= RPO_SECONDS:
        raise DrkitError("the drill is invalid: writes were acknowledged for less than a minute")
    newest = max((at for key, at in times.items() if key in recovered), default=min(times.values()))
    lost = [at for key, at in times.items() if key not in recovered]
    gaps, seconds = sum(at < newest for at in lost), max(times.values()) - newest
    return {
        "acknowledged": len(times),
        "recovered": len(times) - len(lost),
        "lost_at_the_end": len(lost) - gaps,
        "lost_before_the_end": gaps,
        "unacknowledged": len(writes) - len(times),
        "rpo_seconds": round(seconds, 1),
        "rpo_met": not gaps and seconds <= RPO_SECONDS,
    }

"""Accept a vault that was restored from an older copy, such as a snapshot of the Storage Box.

One write covers all machines: it stores the signed record, moves the repository's nonce past the lost backups, and
makes the repository newer than any state that Borg has recorded.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from drkit.common import state
from drkit.common.clock import Clock, format_timestamp
from drkit.common.config.model import Config
from drkit.common.errors import DrkitError, NoRepository, VaultRolledBack, WrongKey
from drkit.common.progress import Reporter
from drkit.common.state import workspace
from drkit.common.streams import MemoryStream
from drkit.vault import local_state
from drkit.vault.borg import BorgVault
from drkit.vault.local_state import acquire_vault_lock
from drkit.vault.points import accepted_losses, archive_names, catalog, signing
from drkit.vault.points.accepted_losses import Rollback
from drkit.vault.points.missing_archives import read_recorded_archives, record_from_listing, write_recorded_archives


@dataclass(frozen=True, kw_only=True)
class RollbackOutcome:
    """The newest recovery point that is left in a vault, and the lost ones that this machine had recorded."""

    vault: str
    newest: str | None
    lost: list[str]


def is_rolled_back(vault: BorgVault) -> bool:
    """Return whether the repository is older than this machine has seen it."""
    try:
        vault.archives()
    except VaultRolledBack:
        return True
    except NoRepository:
        return False
    return False


def accept_vault_rollback(
    config: Config, vault: BorgVault, clock: Clock, reporter: Reporter, *, plan: bool
) -> RollbackOutcome:
    """Accept the vault as it is now; with ``plan``, only report what was lost. Safe to repeat.

    Raises:
        VerificationFailed: the address holds another repository; nothing was changed.
        DrkitError: the record could not be stored. This machine can read the vault anyway.
    """
    cluster = archive_names.slug(config.cluster.name)
    with (
        acquire_vault_lock(vault, "drkit vault accept-rollback", config.vaults[vault.name].lock_wait, reporter),
        workspace(state.state_dir()) as directory,
    ):
        view = vault.with_state_in(directory)
        repository_id = view.info().repository_id
        remaining = archive_names.sealed_point_ids(cluster, (archive.name for archive in view.archives()))
        recorded = read_recorded_archives(vault, cluster)
        lost = sorted(archive_names.sealed_point_ids(cluster, recorded.archives) - remaining)
        if not plan:
            now = clock.now()
            record = accepted_losses.Rollback(
                cluster=cluster, vault=vault.name, at=_cutoff(now, lost), remaining=sorted(remaining)
            )
            local_state.skip_used_nonces(vault.paths, view.paths, repository_id, now)
            try:
                signed = _store_record(config, view, record)
            except DrkitError as error:
                local_state.adopt_state(vault.paths, view.paths, repository_id)
                error.hint += (
                    "\nthis machine can restore from the vault now; before any backup, fix the error and run:"
                    f" drkit vault accept-rollback {vault.name}"
                )
                raise
            local_state.adopt_state(vault.paths, view.paths, repository_id)
            _update_recorded_archives(vault, record, signed)
    return RollbackOutcome(vault=vault.name, newest=max(remaining, default=None), lost=lost)


def _cutoff(now: datetime, lost: Collection[str]) -> str:
    """Return a time after all lost points: the clock that dated them may have been ahead."""
    times = (time + timedelta(seconds=1) for point in lost if (time := archive_names.point_time(point)))
    return format_timestamp(min(max([now, *times]), now + timedelta(minutes=5)))


def _store_record(config: Config, vault: BorgVault, record: Rollback) -> str:
    signer = signing.existing_signer(config)
    if signer is None or signer.public != signer.issuer:  # a delegated key's record would be ignored
        raise WrongKey(
            "cannot sign the acceptance: main signing key not found", "get it from the escrow: drkit keys open"
        )
    comment = accepted_losses.encode_rollback(record, signer)
    with MemoryStream(comment.encode()) as stream:
        vault.store(record.archive, stream, file_name="rollback", comment=comment)
    return comment


def _update_recorded_archives(vault: BorgVault, record: Rollback, signed: str) -> None:
    """Record the points that reappeared and forget the lost ones. Other damage stays on record."""
    before = read_recorded_archives(vault, record.cluster)
    present = record_from_listing(record.cluster, catalog.list_vault(record.cluster, vault))
    archives = {name: archive_id for name, archive_id in before.archives.items() if not record.explains(name)}
    comments = {name: comment for name, comment in before.comments.items() if name in archives}
    after = replace(
        before,
        archives={**present.archives, **archives},
        comments={**present.comments, **comments},
        removed=[point for point in before.removed if point not in record.remaining],
        rollbacks=[*before.rollbacks, signed],
    )
    write_recorded_archives(vault, record.cluster, after)

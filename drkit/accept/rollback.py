"""Accept a vault that was restored from an older copy, such as a snapshot of the Storage Box.

One write covers all machines: it stores the signed record, moves the repository's nonce past the lost backups, and
makes the repository newer than any state that Borg has recorded.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime, timedelta

from drkit.common import state
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, NoRepository, VaultRolledBack, VerificationFailed, WrongKey
from drkit.common.progress import Reporter
from drkit.common.state import workspace
from drkit.common.streams import MemoryStream
from drkit.config.model import Config
from drkit.vault import local_state
from drkit.vault.borg import BorgVault
from drkit.vault.points import accepted_losses, archive_names, catalog, signing
from drkit.vault.points.accepted_losses import Rollback
from drkit.vault.points.missing_archives import record_from_listing, recorded_archives
from drkit.vault.site import Site


def is_rolled_back(vault: BorgVault) -> bool:
    """Return whether the repository is older than this machine has seen it."""
    try:
        vault.archives()
    except VaultRolledBack:
        return True
    except NoRepository:
        return False
    return False


def list_sealed_points(site: Site, vault: BorgVault) -> tuple[list[str], list[str]]:
    """Return the ids of the points that remain in a vault, and of the lost ones that this machine had recorded.

    Raises:
        VerificationFailed: the address holds another repository.
    """
    with workspace(state.state_dir()) as directory:
        return _remaining_and_lost(site, vault.with_state_in(directory))


def _remaining_and_lost(site: Site, vault: BorgVault) -> tuple[list[str], list[str]]:
    remaining = archive_names.sealed_point_ids(site.slug, (archive.name for archive in vault.archives()))
    recorded = archive_names.sealed_point_ids(site.slug, recorded_archives(vault, site.slug).read().archives)
    return sorted(remaining), sorted(recorded - remaining)


def accept_rollback(site: Site, vault: BorgVault, shown: Collection[str], reporter: Reporter) -> None:
    """Accept the vault as it is now. ``shown`` are the lost points that the user has seen. Safe to repeat.

    Raises:
        VerificationFailed: the address holds another repository, or more is lost by now; nothing was changed.
        DrkitError: the record could not be stored. This machine can read the vault anyway.
    """
    with site.lock_vaults([vault.name], "drkit accept", reporter), workspace(state.state_dir()) as directory:
        view = vault.with_state_in(directory)
        repository_id = view.info().repository_id
        remaining, lost = _remaining_and_lost(site, view)
        if set(lost).difference(shown):
            raise VerificationFailed(f"vault {vault.name} has changed meanwhile", "run the command again")
        now = SystemClock().now()
        record = Rollback(cluster=site.slug, vault=vault.name, at=_cutoff(now, lost), remaining=remaining)
        local_state.skip_used_nonces(vault.paths, view.paths, repository_id, now)
        try:
            signed = _store_record(site.config, view, record)
        except DrkitError as error:
            local_state.adopt_state(vault.paths, view.paths, repository_id)
            error.hint += (
                "\nthis machine can restore from the vault now; before any backup, fix the error and run:"
                f" drkit accept rollback/{vault.name}"
            )
            raise
        local_state.adopt_state(vault.paths, view.paths, repository_id)
        _update_recorded_archives(vault, record, signed)


def _cutoff(now: datetime, lost: Collection[str]) -> datetime:
    """Return a time after all lost points: the clock that dated them may have been ahead."""
    times = (time + timedelta(seconds=1) for point in lost if (time := archive_names.point_time(point)))
    return min(max([now, *times]), now + timedelta(minutes=5)).replace(microsecond=0)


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
    before = recorded_archives(vault, record.cluster).read()
    present = record_from_listing(record.cluster, catalog.list_vault(record.cluster, vault))
    archives = {name: archive_id for name, archive_id in before.archives.items() if not record.explains(name)}
    comments = {name: comment for name, comment in before.comments.items() if name in archives}
    after = before.replace(
        archives={**present.archives, **archives},
        comments={**present.comments, **comments},
        removed=[point for point in before.removed if point not in record.remaining],
        rollbacks=[*before.rollbacks, signed],
    )
    recorded_archives(vault, record.cluster).write(after)

"""The linked repositories beside a vault: finding lost archives, pruning, and reading a share of each.

A linked repository is a Borg repository for a single source that another machine writes, as a node does with a volume.
A recovery point only names an archive in it, and several points may name the same one.

The storage cannot list these repositories, so they are known from the recovery points and from this machine's record.

Reading all volumes takes long, so each ``drkit verify`` reads only a *share*: a fraction of each repository's chunks.
Locks are taken here with a wait of 0 seconds, so a repository that is in use raises ``VaultLocked`` at once.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from typing import NamedTuple

from drkit.backup.prepare_vaults import ABANDONED_AFTER
from drkit.common import state
from drkit.common.errors import DrkitError, NoRepository, VaultLocked, VerificationFailed
from drkit.common.phases import Phase
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.text_format import first_lines
from drkit.common.values import Timestamp
from drkit.sources.interfaces.linked_source import RepositoryShare
from drkit.vault.base import Vault
from drkit.vault.local_state import acquire_vault_lock, forget_linked, record_path, written_repositories
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry
from drkit.vault.points.missing_archives import MISSING, MissingArchive, recorded_archives
from drkit.vault.points.model import Point
from drkit.vault.site import Site

_DAY = 86400.0
_MIN_SHARE_BYTES = 64 * 1024**2
"""The smallest share. Reading a smaller one would save no time."""
_MAX_SHOWN = 20

_log = logging.getLogger(__name__)


def entries_by_repository(points: Iterable[Point], vault: str) -> dict[str, list[SourceEntry]]:
    """Return the backups in each linked repository of a vault, in the order of the points."""
    entries: dict[str, list[SourceEntry]] = {}
    for point in points:
        for entry in point.entries_in(vault):
            if entry.linked:
                entries.setdefault(entry.linked.repository, []).append(entry)

    return entries


def _archives(entries: Iterable[SourceEntry]) -> set[LinkedArchive]:
    return {entry.linked for entry in entries if entry.linked}


def _full_name(archive: LinkedArchive) -> str:
    return f"{archive.repository}::{archive.archive}"


def _list_archive_ids(repository: Vault) -> dict[str, str]:
    return {archive.name: archive.archive_id for archive in repository.archives()}


# Lost archives


class LostBackup(NamedTuple):
    """A linked archive that is missing or was replaced, and the name of its source."""

    source: str
    archive: MissingArchive


def is_accepted_loss(archive: LinkedArchive | None, accepted: Mapping[str, str]) -> bool:
    """Return whether the user has given up an archive. ``accepted`` has archive ids by ``REPOSITORY::ARCHIVE``."""
    return archive is not None and accepted.get(_full_name(archive)) == archive.archive_id


def ensure_linked_repository(site: Site, vault_name: str, name: str, points: Iterable[Point]) -> None:
    """Create a linked repository, unless one of the vault's points needs an archive in it.

    Raises:
        NoRepository: a point needs it, and it is missing. It may be on a disk that the user is about to wipe.
    """
    vault = site.vaults[vault_name]
    repository = vault.linked(name)

    accepted = recorded_archives(vault, site.slug).read().accepted
    entries = entries_by_repository(points, vault_name).get(name, ())
    needed = [entry for entry in entries if not is_accepted_loss(entry.linked, accepted)]
    if not needed:
        repository.create()
        return

    try:
        repository.archives()
    except NoRepository as error:
        raise NoRepository(
            f"its earlier backups are missing: there is no repository at {repository.repository.url}",
            "if you have moved the vault, copy that directory too; to start again without these backups:"
            f" drkit status accept missing/{needed[0].name}",
        ) from error


def find_missing_linked(site: Site, name: str, points: Iterable[Point], reporter: Reporter) -> Iterator[LostBackup]:
    """Yield each backup of these points that the linked repositories of the vault ``name`` have lost.

    Accepted losses are left out. A repository that is in use or cannot be read is skipped.
    """
    vault = site.vaults[name]
    accepted = recorded_archives(vault, site.slug).read().accepted

    for repository_name, entries in entries_by_repository(points, name).items():
        source = entries[0].name
        repository = vault.linked(repository_name)
        try:
            with acquire_vault_lock(repository, "a search for missing archives", 0, reporter):
                present = _list_archive_ids(repository)
        except NoRepository:
            present = {}
        except DrkitError:
            _log.info("not checking the archives of %s: its repository is in use or cannot be read", source)
            continue

        for linked in sorted(_archives(entries), key=_full_name):
            is_present = present.get(linked.archive) == linked.archive_id
            if is_present or is_accepted_loss(linked, accepted):
                continue

            # The point stays empty, because several points may name this archive.
            missing = MissingArchive(
                vault=name, point="", archive=_full_name(linked), problem=MISSING, archive_id=linked.archive_id
            )
            yield LostBackup(source, missing)


def require_linked_archives(site: Site, vault: str, points: Iterable[Point], reporter: Reporter) -> None:
    """Raise ``VerificationFailed`` if ``find_missing_linked`` finds anything."""
    lost = list(find_missing_linked(site, vault, points, reporter))
    if lost:
        raise _missing_error([(source, missing.archive) for source, missing in lost])


def _missing_error(missing: Sequence[tuple[str, str]]) -> VerificationFailed:
    lines = first_lines([f"{source}: {archive}" for source, archive in missing], _MAX_SHOWN)
    names = " ".join(dict.fromkeys(f"missing/{source}" for source, _ in missing))

    return VerificationFailed(
        "\n  ".join(["archives of volumes are missing or changed; no space was freed there", *lines]),
        "to recover them: drkit restore runbook archives-missing; if you know why they are missing:"
        f" drkit status accept {names}",
    )


# Pruning


def unsealed_transfers(site: Site) -> AbstractContextManager[None]:
    """Keep this machine from pruning linked repositories: a point that is not sealed yet may need any archive."""
    return state.shared_lock(f"transfers-{site.slug}")


def _require_no_transfers(site: Site) -> None:
    """Raise ``VaultLocked`` at once if a backup on this machine is inside ``unsealed_transfers``."""
    with state.exclusive_lock(f"transfers-{site.slug}", "drkit backups prune", wait=0, make_error=VaultLocked):
        pass


def _released_archives(vault: Vault, cluster: str) -> StateFile[dict[str, set[str]]]:
    return StateFile(record_path(vault, cluster, "released"), dict[str, set[str]], default={}, disposable=True)


def release_linked(site: Site, points: Sequence[Point], removed: Mapping[str, Collection[str]]) -> None:
    """Record the linked archives of the points that are about to be removed. The arguments are as for ``prune_linked``.

    If the prune is killed or skips a repository, the next one finds no point that names these archives.
    """
    for name, point_ids in removed.items():
        vault = site.vaults[name]

        written = written_repositories(vault, site.slug)
        named = {repository: entries[0].name for repository, entries in entries_by_repository(points, name).items()}
        written.write(written.read() | named)

        record = _released_archives(vault, site.slug)
        released = record.read()
        entries = (entry for point in points if point.id in point_ids for entry in point.entries_in(name))
        for linked in _archives(entries):
            released.setdefault(linked.repository, set()).add(linked.archive)
        record.write(released)


def prune_linked(
    site: Site, points: Sequence[Point], removed: dict[str, list[str]], now: datetime, reporter: Reporter
) -> dict[str, list[int | None]]:
    """Delete the linked archives that none of the remaining points needs, and compact their repositories.

    The repository of a volume that no point has any more is deleted once it is empty. Call ``release_linked`` first.

    Args:
        points: all points, including the removed ones.
        removed: the ids of the removed points, by vault.

    Returns:
        By vault, the result of each ``Vault.compact``.

    Raises:
        DrkitError: the first error of a repository. The others are pruned nevertheless.
    """
    failures: list[DrkitError] = []
    freed = {}
    for vault, point_ids in removed.items():
        pruned = _prune_beside_vault(site, vault, points, point_ids, now, reporter)
        freed[vault] = pruned.freed
        failures += pruned.failures

    if failures:
        first, *others = failures
        for failure in others:
            reporter.warn(failure.message)
        raise first

    return freed


class _PrunedRepositories(NamedTuple):
    freed: list[int | None]
    failures: list[DrkitError]


def _prune_beside_vault(
    site: Site, name: str, points: Sequence[Point], removed: Collection[str], now: datetime, reporter: Reporter
) -> _PrunedRepositories:
    vault = site.vaults[name]
    after = entries_by_repository((point for point in points if point.id not in removed), name)

    sources = written_repositories(vault, site.slug).read()
    record = _released_archives(vault, site.slug)
    unfinished = record.read()

    accepted = recorded_archives(vault, site.slug).read().accepted
    failures: list[DrkitError] = []
    freed = []
    with Phase(reporter, f"vault {name}: pruning the volumes", len(sources)) as phase:
        for repository, source in sources.items():
            kept = _archives(after.get(repository, ()))
            released = unfinished.get(repository, set()) - {linked.archive for linked in kept}
            needed = {archive for archive in kept if not is_accepted_loss(archive, accepted)}

            try:
                _require_no_transfers(site)
                freed_bytes = _prune_repository(
                    vault.linked(repository), source, needed, released, now, reporter, phase
                )
                freed.append(freed_bytes)
                unfinished.pop(repository, None)

                may_delete = freed_bytes is not None
                if may_delete and not kept:
                    _remove_if_empty(site, vault, repository, reporter)
            except VaultLocked:
                reporter.note(f"{source}: its repository is in use, and is pruned the next time")
            except NoRepository as error:
                if needed:
                    failures.append(error)
                elif not kept:
                    _forget_repository(site, vault, repository)
            except DrkitError as error:
                failures.append(error)

    record.write({repository: names for repository, names in unfinished.items() if repository in sources})
    return _PrunedRepositories(freed, failures)


def _remove_if_empty(site: Site, vault: Vault, name: str, reporter: Reporter) -> None:
    repository = vault.linked(name)

    with acquire_vault_lock(repository, "drkit backups prune", 0, reporter):
        _require_no_transfers(site)
        if not repository.archives():
            _log.info("deleting the repository %s: it is empty, and no point names it", name)
            repository.destroy()
            _forget_repository(site, vault, name)


def _forget_repository(site: Site, vault: Vault, name: str) -> None:
    forget_linked(vault.linked(name))

    shares = last_shares(site.config.cluster.name)
    shares.write({other: at for other, at in shares.read().items() if other != name})

    record = written_repositories(vault, site.slug)
    record.write({other: source for other, source in record.read().items() if other != name})


def _prune_repository(
    repository: Vault,
    source: str,
    needed: Collection[LinkedArchive],
    released: Collection[str],
    now: datetime,
    reporter: Reporter,
    phase: Phase,
) -> int | None:
    with acquire_vault_lock(repository, "drkit backups prune", 0, reporter):
        present = _list_archive_ids(repository)
        _require_present(source, needed, present)

        expired = expired_archives(
            present,
            needed=[linked.archive for linked in needed],
            released=list(released),
            now=now,
        )
        if expired:
            with phase.extra_step(f"{source}: removing {len(expired)} archives", f"the pruning of {source}"):
                repository.delete(expired)

            # Another machine may have deleted archives in the meantime, and compaction would make that final.
            _require_present(source, needed, _list_archive_ids(repository))

        # An earlier prune may have deleted archives without freeing their space: it was interrupted, or append-only.
        with phase.step(f"{source}: compacting", f"free the space of {source}"):
            return repository.compact()


def _require_present(source: str, needed: Iterable[LinkedArchive], present: Mapping[str, str]) -> None:
    missing = sorted(_full_name(linked) for linked in needed if present.get(linked.archive) != linked.archive_id)
    if missing:
        raise _missing_error([(source, archive) for archive in missing])


def expired_archives(
    present: Iterable[str], needed: Sequence[str], released: Sequence[str], now: datetime
) -> list[str]:
    """Return the names of the archives to delete from a linked repository.

    An archive that is in no point may belong to another machine's running backup. It expires only when it is older than
    both ``ABANDONED_AFTER`` and the newest needed archive. An archive without a time in its name never expires.

    Args:
        needed: the archives of the points that stay.
        released: those of the removed points.
    """
    abandoned_before = now - ABANDONED_AFTER
    needed_times = [time for time in map(archive_names.point_time, needed) if time]
    if needed_times:
        abandoned_before = min(abandoned_before, max(needed_times))

    expired = []
    for name in dict.fromkeys(present):
        created = archive_names.point_time(name)
        if created is None or name in needed:
            continue
        if name in released or created < abandoned_before:
            expired.append(name)

    return expired


# Reading a share


def last_shares(cluster: str) -> StateFile[dict[str, datetime]]:
    """Return the record of when this machine last read its share of each linked repository."""
    path = state.state_dir() / "verify" / f"{archive_names.slug(cluster)}.shares.json"
    return StateFile(path, dict[str, Timestamp], default={})


def suspect_repository(cluster: str, repository: str) -> None:
    """Make the next verification read all of a repository, so that its damage is found again until it is repaired."""
    long_ago = datetime.fromtimestamp(0, UTC)
    record = last_shares(cluster)
    record.write({**record.read(), repository: long_ago})


def due_share(last: datetime | None, now: datetime, cycle: float, size: int) -> RepositoryShare:
    """Return the share of a repository that a verification should read now.

    Picture the repository as the face of a clock, whose hand goes round once in each cycle. The share is what the hand
    has passed since the last read. Its position depends only on the time, so all machines together read everything.

    Args:
        last: the time of the previous read. Without one, the share is that of a day.
        cycle: in seconds. It is raised to at least a day.
        size: the approximate bytes in the repository.
    """
    cycle = max(cycle, _DAY)
    if last is not None and last <= now:
        elapsed = (now - last).total_seconds()
    else:
        elapsed = _DAY

    smallest_share = _MIN_SHARE_BYTES / max(size, 1)
    share = min(1.0, max(elapsed / cycle, smallest_share))

    hand = now.timestamp() / cycle
    return RepositoryShare(start=(hand - share) % 1, share=share)

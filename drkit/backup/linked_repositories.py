"""The linked repositories beside a vault: finding lost archives, pruning, and reading a share of each.

Their host cannot list them, so they are known from the recovery points and from this machine's record.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime

from drkit.backup.prepare_vaults import ABANDONED_AFTER
from drkit.common import state
from drkit.common.errors import DrkitError, NoRepository, VaultLocked, VerificationFailed
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.text_format import first_lines
from drkit.common.values import Timestamp
from drkit.interfaces.linked_source import RepositoryShare
from drkit.vault.base import Vault
from drkit.vault.local_state import acquire_vault_lock, record_path
from drkit.vault.points import archive_names
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry
from drkit.vault.points.missing_archives import MISSING, MissingArchive, recorded_archives
from drkit.vault.points.model import Point
from drkit.vault.site import Site

_DAY = 86400.0
_MIN_SHARE_BYTES = 64 * 1024**2
"""Reading less would take no less time."""
_MAX_SHOWN = 20


def written_repositories(vault: Vault, cluster: str) -> StateFile[dict[str, str]]:
    """Return the source of each repository that this machine has written to. An interrupted one is in no point."""
    return StateFile(record_path(vault, cluster, "linked"), dict[str, str], default={})


def entries_by_repository(points: Iterable[Point], vault: str) -> dict[str, list[SourceEntry]]:
    """Return the backups in each linked repository of a vault, in the order of the points."""
    entries: dict[str, list[SourceEntry]] = {}
    for entry in (entry for point in points for entry in point.entries_in(vault)):
        if entry.linked:
            entries.setdefault(entry.linked.repository, []).append(entry)
    return entries


def is_accepted_loss(archive: LinkedArchive | None, accepted: Mapping[str, str]) -> bool:
    """Return whether the user has given up an archive. ``accepted`` is that of ``RecordedArchives``."""
    return archive is not None and accepted.get(_full_name(archive)) == archive.archive_id


def _full_name(archive: LinkedArchive) -> str:
    return f"{archive.repository}::{archive.archive}"


def find_missing_linked(
    site: Site, name: str, points: Iterable[Point], reporter: Reporter
) -> Iterator[tuple[str, MissingArchive]]:
    """Yield the source and the archive of each backup of these points that a vault's linked repositories have lost.

    A repository that is in use or cannot be read is passed over.
    """
    vault = site.vaults[name]
    accepted = recorded_archives(vault, site.slug).read().accepted
    for repository, entries in entries_by_repository(points, name).items():
        linked = vault.linked(repository)
        try:
            with acquire_vault_lock(linked, "a search for missing archives", 0, reporter):
                present = {archive.name: archive.archive_id for archive in linked.archives()}
        except NoRepository:
            present = {}
        except DrkitError:
            continue
        for item in sorted(_archives(entries), key=_full_name):
            if present.get(item.archive) != item.archive_id and not is_accepted_loss(item, accepted):
                yield entries[0].name, MissingArchive(name, "", _full_name(item), MISSING, item.archive_id)


def require_linked_archives(site: Site, vault: str, points: Iterable[Point], reporter: Reporter) -> None:
    """Raise ``VerificationFailed`` if ``find_missing_linked`` finds anything."""
    if missing := [(source, item.archive) for source, item in find_missing_linked(site, vault, points, reporter)]:
        raise _missing_error(missing)


def _missing_error(missing: Sequence[tuple[str, str]]) -> VerificationFailed:
    lines = first_lines([f"{source}: {archive}" for source, archive in missing], _MAX_SHOWN)
    names = " ".join(dict.fromkeys(f"missing/{source}" for source, _ in missing))
    return VerificationFailed(
        "\n  ".join(["archives of volumes are missing or changed; no space was freed there", *lines]),
        f"to recover them: drkit runbook archives-missing; if you know why they are missing: drkit accept {names}",
    )


def unsealed_transfers(site: Site) -> AbstractContextManager[None]:
    """Keep this machine from pruning linked repositories: a point that is not sealed yet may need any archive."""
    return state.shared_lock(f"transfers-{site.slug}")


def _require_no_transfers(site: Site) -> None:
    with state.exclusive_lock(f"transfers-{site.slug}", "drkit prune", 0, VaultLocked, lambda _: None):
        pass


def prune_linked(
    site: Site, points: Sequence[Point], removed: dict[str, list[str]], now: datetime, reporter: Reporter
) -> None:
    """Delete the linked archives that no point needs after the ``removed`` ones, by vault, are gone.

    Raises:
        DrkitError: the first error of a repository. The others are pruned nevertheless.
    """
    failures = []
    for name, point_ids in removed.items():
        vault = site.vaults[name]
        before = entries_by_repository(points, name)
        after = entries_by_repository((point for point in points if point.id not in point_ids), name)
        record = written_repositories(vault, site.slug)
        sources = record.read() | {repository: entries[0].name for repository, entries in before.items()}
        record.write(sources)  # a repository that is skipped now may be in no point the next time
        accepted = recorded_archives(vault, site.slug).read().accepted
        for repository, source in sources.items():
            kept, known = (_archives(entries.get(repository, ())) for entries in (after, before))
            needed = {item for item in kept if not is_accepted_loss(item, accepted)}
            try:
                _require_no_transfers(site)
                _prune_repository(vault.linked(repository), source, needed, known - kept, now, reporter)
            except VaultLocked:
                reporter.note(f"{source}: its repository is in use, and is pruned the next time")
            except DrkitError as error:
                if needed or not isinstance(error, NoRepository):
                    failures.append(error)
    for failure in failures[1:]:
        reporter.warn(failure.message)
    if failures:
        raise failures[0]


def _archives(entries: Iterable[SourceEntry]) -> set[LinkedArchive]:
    return {entry.linked for entry in entries if entry.linked}


def _prune_repository(
    repository: Vault,
    source: str,
    needed: Collection[LinkedArchive],
    released: Collection[LinkedArchive],
    now: datetime,
    reporter: Reporter,
) -> None:
    def list_names() -> list[str]:
        present = {archive.name: archive.archive_id for archive in repository.archives()}
        if missing := sorted(_full_name(item) for item in needed if present.get(item.archive) != item.archive_id):
            raise _missing_error([(source, archive) for archive in missing])
        return list(present)

    with acquire_vault_lock(repository, "drkit prune", 0, reporter):
        names = [item.archive for item in needed], [item.archive for item in released]
        if expired := expired_archives(list_names(), *names, now):
            with reporter.task(f"{source}: removing {len(expired)} archives"):
                repository.delete(expired)
                list_names()  # compaction makes a concurrent deletion final
                repository.compact()


def expired_archives(
    present: Iterable[str], needed: Sequence[str], released: Sequence[str], now: datetime
) -> list[str]:
    """Return the archives to delete. One that is in no point may belong to another machine's running backup.

    Args:
        needed: the archives of the points that stay.
        released: those of the removed points.
    """
    times = {name: time for name in present if (time := archive_names.point_time(name))}
    abandoned = now - ABANDONED_AFTER
    limit = min(abandoned, max(filter(None, map(archive_names.point_time, needed)), default=abandoned))
    return [name for name, time in times.items() if name not in needed and (name in released or time < limit)]


def last_shares(cluster: str) -> StateFile[dict[str, datetime]]:
    """Return when this machine last read its share of each linked repository."""
    path = state.state_dir() / "verify" / f"{archive_names.slug(cluster)}.shares.json"
    return StateFile(path, dict[str, Timestamp], default={})


def suspect_repository(cluster: str, repository: str) -> None:
    """Make all of a repository due, so that its damage is found again until it is repaired."""
    log = last_shares(cluster)
    log.write({**log.read(), repository: datetime.fromtimestamp(0, UTC)})


def due_share(last: datetime | None, now: datetime, cycle: float, size: int) -> RepositoryShare:
    """Return the share that is due. It follows the clock, so that all machines together read everything in each cycle.

    Args:
        last: the time of the previous read. Without one, the share is that of a day.
        cycle: in seconds.
        size: the approximate bytes in the repository.
    """
    cycle = max(cycle, _DAY)
    elapsed = (now - last).total_seconds() if last and last <= now else _DAY
    share = min(1.0, max(elapsed / cycle, _MIN_SHARE_BYTES / max(size, 1)))
    return RepositoryShare(start=(now.timestamp() / cycle - share) % 1, share=share)

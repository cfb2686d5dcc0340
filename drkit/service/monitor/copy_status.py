"""The locked copies in the status: their age, and whether any backup is outside the servers' account."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta

from drkit.common.errors import DrkitError, NoSuchPoint
from drkit.common.findings import Finding, Severity
from drkit.common.text_format import format_age, join_truncated
from drkit.config.copy_section import is_at_hetzner
from drkit.config.model import Config
from drkit.copy.run import sources_to_copy
from drkit.service.monitor.cluster_status import OVERDUE
from drkit.service.monitor.status_facts import CopyFacts
from drkit.vault.base import VaultListing
from drkit.vault.copies.index import CopyIndex
from drkit.vault.copies.stored import StoredCopy
from drkit.vault.points.catalog import Catalog, build_catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.site import Site
from drkit.verify.recoverability import longest_interval, max_age

_UNSCHEDULED_SECONDS = 8 * 86400.0


def read_copy_facts(site: Site, listings: Sequence[VaultListing] = ()) -> tuple[CopyFacts, ...]:
    """Compare each copy with the vaults' listings. One that cannot be read is recorded as a fact instead of raising."""
    job = site.config.schedule.copies
    limit = max_age(longest_interval(job.cron) if job else None, _UNSCHEDULED_SECONDS)
    catalog = build_catalog(site.slug, listings if site.copies else (), site.verifier)
    return tuple(_read_facts(site, copy, catalog, limit) for copy in site.copies.values())


def _read_facts(site: Site, copy: StoredCopy, catalog: Catalog, limit: float) -> CopyFacts:
    try:
        listing = copy.read_indexes(site.verifier)
    except DrkitError as error:
        return CopyFacts(name=copy.name, error=error.message)
    points = [index for index in listing.indexes if index.point]
    if not points:
        return CopyFacts(name=copy.name, error=listing.untrusted[0].message if listing.untrusted else "")
    newest = max(points, key=lambda index: (index.point, index.created))
    return CopyFacts(
        name=copy.name,
        points=len({index.point for index in points}),
        newest=newest.point,
        copied=newest.created,
        locked_until=newest.locked_until,
        age_limit=limit,
        overdue_sources=_overdue_sources(site, copy, catalog, points, datetime.now(UTC) - timedelta(seconds=limit)),
    )


def _overdue_sources(
    site: Site, copy: StoredCopy, catalog: Catalog, indexes: Iterable[CopyIndex], since: datetime
) -> tuple[str, ...]:
    """Return the sources that had a backup before a time, and were not copied since."""
    try:
        due = {source.name for sources in sources_to_copy(site, catalog, copy.settings).values() for source in sources}
    except NoSuchPoint:
        return ()
    old = {source.name for point in catalog.points if point.created < since for source in point.restorable_sources}
    copied = {name for index in indexes if index.created >= since for name in index.sources}
    return tuple(sorted((due & old) - copied))


def check_copies(copies: Iterable[CopyFacts], now: datetime) -> Iterator[Finding]:
    """Yield a risk for each copy that is unreadable, empty, overdue or no longer locked."""
    for copy in copies:
        subject = f"copy/{copy.name}"
        if copy.error:
            yield Finding(
                subject=subject, message=f"the copy {copy.name} cannot be read: {copy.error}", hint="drkit check"
            )
        elif copy.copied is None or copy.locked_until is None:
            yield Finding(subject=subject, message=f"the copy {copy.name} has no backups", hint="drkit copy")
        elif (age := (now - copy.copied).total_seconds()) > copy.age_limit:
            text = f"the copy {copy.name} was last made {format_age(age)} ago (limit {format_age(copy.age_limit)})"
            yield Finding(subject=subject, message=text, hint="drkit copy", code=OVERDUE)
        elif copy.locked_until <= now:
            yield Finding(subject=subject, message=f"the lock of the copy {copy.name} has ended", hint="drkit copy")
        elif copy.overdue_sources:
            text = f"the copy {copy.name} has no recent backup of {join_truncated(copy.overdue_sources, 3)}"
            yield Finding(subject=subject, message=text, hint="drkit copy", code=OVERDUE)


def check_one_account(config: Config, backups: Iterable[SourceEntry]) -> Iterator[Finding]:
    """Yield a risk if the servers, and all backups of some sources, would be lost with one Hetzner account.

    Args:
        backups: the newest backup of each source, once for each of its vaults.
    """
    if not (config.cluster.token or any(target.provider == "hetzner" for target in config.targets.values())):
        return
    inside = {name for name, vault in config.vaults.items() if is_at_hetzner(vault.url) and not vault.other_account}
    outside = [copy for copy in config.copies.values() if copy.other_account or not is_at_hetzner(copy.url)]
    vaults = defaultdict(set)
    for entry in backups:
        if not any(copy.volumes or not entry.linked for copy in outside):
            vaults[entry.name].add(entry.vault)
    if exposed := sorted(name for name in vaults if vaults[name] <= inside):
        # Volumes are copied only on request, because of their cost.
        yield Finding(
            severity=Severity.NOTE if outside else Severity.ERROR,
            subject="one-account",
            message=f"the servers and every copy of {join_truncated(exposed, 3)} are in one Hetzner account",
            hint="drkit runbook account-lost",
        )

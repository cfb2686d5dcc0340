"""Checks of the locked copies: the lock, and how much the bucket will store."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from drkit.common.check_runner import CheckSpec, passed, skipped, warning
from drkit.common.errors import NoRepository, NoSuchPoint, VaultUnreachable, WrongKey
from drkit.common.findings import Finding
from drkit.common.progress import make_reporter
from drkit.common.text_format import format_age, format_size
from drkit.config.model import Config
from drkit.copy.run import archived_parts, prove_lock, sources_to_copy
from drkit.service.schedule.jobs import CronSchedule, next_due_time
from drkit.vault.copies.stored import StoredCopy, open_copies
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.site import open_site
from drkit.verify.recoverability import longest_interval

_DAY = timedelta(days=1)
_MONTH = 30 * _DAY


def copy_checks(config: Config, file: Path) -> list[CheckSpec]:
    """Return the checks of each copy."""
    checks = []
    for name, copy in open_copies(config).items():
        checks += [
            CheckSpec(f"copy {name}", partial(_check_lock, config, copy), timeout_exit_code=VaultUnreachable.exit_code),
            CheckSpec(f"size of copy {name}", partial(_estimate_size, file, name), warn_only=True),
            CheckSpec(f"lifecycle of copy {name}", partial(_check_lifecycle, name, config), warn_only=True),
        ]
    return checks


def _check_lock(config: Config, copy: StoredCopy) -> Finding:
    prove_lock(copy, datetime.now(UTC))
    job = config.schedule.copies
    keep = copy.settings.keep
    if job and (longest_interval(job.cron) or 0) >= keep:
        message = f"each lock ends after {format_age(keep)}, before the next copy is made"
        return warning(message, f"raise copies.{copy.name}.keep, or copy more often with schedule.copies")
    return passed(f"the bucket refused to delete a locked version; each copy is locked for {format_age(keep)}")


def _check_lifecycle(name: str, config: Config) -> Finding:
    copy = StoredCopy(name, config)
    try:
        days = copy.bucket.expiration_days(copy.root)
    except WrongKey:
        return skipped("the access key may not read the lifecycle rules")
    if days is None:
        keep = timedelta(seconds=copy.settings.keep).days
        hint = f"add a rule with Expiration after {keep} days and NoncurrentVersionExpiration after 1 day"
        return warning("no lifecycle rule removes old copies, so the bucket grows forever", hint)
    return passed(f"copies are removed after {days} days, or when their lock ends if that is later")


def _estimate_size(file: Path, name: str) -> Finding:
    site = open_site(file, lock_wait=1)
    now = datetime.now(UTC)
    settings = site.config.copies[name]
    try:
        points = sources_to_copy(site, site.read_catalog(), settings)
    except (NoRepository, NoSuchPoint):
        return skipped("there is no backup yet")
    each = sum(source.size for sources in points.values() for source in sources)
    archived = [part.entry for part in archived_parts(site, make_reporter())] if settings.wal else []
    runs = _runs_in_a_month(site.config, now)
    wal = wal_of_a_month(archived, timedelta(seconds=settings.keep), now)
    month = runs * each + wal
    parts = f"{runs} × {format_size(each)}" + (f", and {format_size(wal)} of WAL" if wal else "")
    locked = month * settings.keep / _MONTH.total_seconds()
    return passed(
        f"a month stores about {format_size(month)} before compression ({parts});"
        f" {format_size(locked)} is locked at a time",
        f"to store less, lower copies.{name}.keep, or copy less often with schedule.copies",
    )


def _runs_in_a_month(config: Config, now: datetime) -> int:
    """Assume daily copies if the user starts them."""
    times = CronSchedule(config.schedule.copies.cron if config.schedule.copies else "0 0 * * *")
    runs = 0
    due = next_due_time(times, now)
    while due <= now + _MONTH:
        runs = runs + 1
        due = next_due_time(times, due)
    return runs


def wal_of_a_month(entries: Sequence[SourceEntry], keep: timedelta, now: datetime) -> float:
    """Return the bytes that a month uploads. What stays in the vault is copied again after half of each lock."""
    oldest = min((entry.started for entry in entries if entry.started), default=now)
    period = min(max(now - oldest, _DAY), keep / 2)
    return sum(entry.size for entry in entries) * (_MONTH / period)

"""Bring a ``drkit.yaml`` of format 1 to the present format. Such a file has no key ``format``.

A setting without an exact successor becomes one that backs up at least as much and as often, and keeps it as long.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import takewhile
from typing import Any, NamedTuple

from cronsim import CronSim

from drkit.common import formats
from drkit.config.job_sections import ScheduleConfig
from drkit.config.references import KeyPath
from drkit.config.sections import CLUSTER, DATABASES, RetentionPolicy
from drkit.config.time_formats import parse_duration, validate_cron

EARLIER_FILE_SUFFIX = ".format-1"
"""Added to the name of the file that keeps the earlier text."""

_REMOVED = (
    "databases.*.read_from",
    "drills.backup_limit",
    "drills.cooldown",
    "drills.windows",
    "kubernetes.database_namespaces",
    "kubernetes.ports",
    "kubernetes.secret_prefix",
    "kubernetes.volume_namespaces",
    "max_source_gb",
    "metrics",
    "notify.events",
    "notify.remind",
    "schedule.check",
    "schedule.copy_wal",
    "schedule.harden",
    "schedule.notify",
    "targets.*.allow_no_firewall",
    "targets.*.alternatives",
    "targets.*.tailscale.api_token",
    "vaults.*.compression",
    "vaults.*.lock_wait",
    "vaults.*.read_every",
    "verify.bin_dirs",
    "volume_image",
    "web",
)
_JOBS = ("copies", "prune", "verify", "verify_deep", "reap", "drills", "rehearsal")

_HOUR = 3600
_DAY = 24 * _HOUR
_YEAR = timedelta(days=365)
_MANUAL_SECONDS = 14 * _DAY
"""How long a backup that the user has made by hand is kept now."""

Document = Mapping[str, Any]


class Change(NamedTuple):
    """A new value for a key. None removes the key."""

    key: KeyPath
    value: Any = None

    def __str__(self) -> str:
        name = ".".join(map(str, self.key))
        return f"removed {name}" if self.value is None else f"set {name}"


def find_changes(document: Any) -> list[Change]:
    """Return what brings a parsed file to the present format. An invalid file may get no changes."""
    if not isinstance(document, Mapping) or "format" in document:
        return []

    try:
        changes = [
            *_backup_schedule(document),
            *_job_schedules(document),
            *_retention(document),
            *_vaults_of_dumps(document),
            *_volumes_with_labels(document),
            *_dns_commands(document),
            *(Change(key) for pattern in _REMOVED for key, _ in _find(document, pattern)),
        ]
    except (AttributeError, KeyError, TypeError, ValueError):  # no version has accepted such a value
        return []

    if changes:
        changes.append(Change(("format",), formats.SETTINGS.version))
    return changes


def _find(value: Any, pattern: str, key: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield each key and value that a pattern such as ``vaults.*.keep`` leads to."""
    if not pattern:
        yield key, value
        return

    wanted, _, rest = pattern.partition(".")
    children = dict(enumerate(value)) if isinstance(value, list) else value or {}

    for name, child in children.items():
        if wanted in ("*", name):
            yield from _find(child, rest, (*key, name))


def _backup_schedule(document: Document) -> Iterator[Change]:
    """Let one job do the work of those for each vault, as often as the most frequent one, and with its ping."""
    for key, _ in _find(document, "vaults.*.schedule"):
        yield Change(key)

    if cron := _most_frequent_backup(document):
        yield Change(("schedule", "backup"), cron)

    pings = []
    for vault in (DATABASES, CLUSTER):
        for key, url in _find(document, f"notify.ping.backup/{vault}"):
            pings.append(url)
            yield Change(key)

    if pings and "backup" not in document["notify"]["ping"]:
        yield Change(("notify", "ping", "backup"), pings[0])


def _most_frequent_backup(document: Document) -> str:
    schedules = [validate_cron(cron) for _, cron in _find(document, "vaults.*.schedule") if cron]
    return min(schedules, key=_mean_interval, default="")


@cache
def _mean_interval(cron: str) -> float:
    """Return the seconds from one run to the next."""
    start = datetime(2027, 1, 1, tzinfo=UTC) - timedelta(minutes=1)
    runs = takewhile(lambda time: time < start + _YEAR, CronSim(cron, start))

    return _YEAR.total_seconds() / max(1, len(list(runs)))


def _job_schedules(document: Document) -> Iterator[Change]:
    """Replace ``{cron: …, limit: …}`` with the cron expression. All jobs share the longest limit."""
    schedule = document.get("schedule") or {}
    limits = []

    for job in _JOBS:
        settings = schedule.get(job)
        if isinstance(settings, Mapping):
            limits.append(settings.get("limit") or 0)
            yield Change(("schedule", job), settings["cron"])

    longest = max(limits, key=parse_duration, default=0)
    if parse_duration(longest) > parse_duration(schedule.get("limit", ScheduleConfig().limit)):
        yield Change(("schedule", "limit"), longest)


def _retention(document: Document) -> Iterator[Change]:
    """Replace ``hourly``, ``yearly`` and ``manual`` with the remaining rules."""
    defaults = RetentionPolicy()
    hours_apart = max(1.0, _mean_interval(_most_frequent_backup(document) or "0 0 * * *") / _HOUR)

    for key, keep in _find(document, "vaults.*.keep"):
        for rule in keep.keys() & {"hourly", "yearly", "manual"}:
            yield Change((*key, rule))

        # Borg's rules count only the periods that have a backup.
        seconds = keep.get("hourly", 0) * hours_apart * _HOUR
        manual_seconds = parse_duration(keep.get("manual", 0))
        if manual_seconds > _MANUAL_SECONDS:
            seconds = max(seconds, manual_seconds)

        if seconds > parse_duration(keep.get("within", defaults.within)):
            days = min(math.ceil(seconds / _DAY), _YEAR.days + 1)
            yield Change((*key, "within"), f"{days}d")

        months = keep.get("yearly", 0) * 12
        if months > keep.get("monthly", defaults.monthly):
            yield Change((*key, "monthly"), months)

        has_period = months or any(keep.get(rule, getattr(defaults, rule)) for rule in ("daily", "weekly", "monthly"))
        if keep.get("hourly") and not has_period:
            yield Change((*key, "daily"), 1)


def _vaults_of_dumps(document: Document) -> Iterator[Change]:
    """Send everything of the cluster to the vaults that only such a dump has named."""
    present = (document.get("cluster") or {}).get("vaults", [CLUSTER])
    wanted = list(present)

    for key, vaults in _find(document, "command_sources.*.vaults"):
        wanted += [vault for vault in vaults if vault not in wanted]
        yield Change(key)

    if wanted != present:
        yield Change(("cluster", "vaults"), wanted)


def _volumes_with_labels(document: Document) -> Iterator[Change]:
    """Widen an entry to its whole namespace, without the options that could harm the other volumes there."""
    for key, entry in _find(document, "volumes.*"):
        if "labels" in entry:
            yield Change((*key, "labels"))

        if entry.get("labels"):
            for option in entry.keys() & {"exclude", "hooks", "stop"}:
                yield Change((*key, option))


def _dns_commands(document: Document) -> Iterator[Change]:
    """Replace a program and its arguments with a script that runs them."""
    for key, words in _find(document, "targets.*.dns_command"):
        if words == []:
            yield Change(key)
        elif isinstance(words, list):
            lines = ["#!/bin/sh", f'exec {shlex.join(words)} "$@"']
            yield Change(key, {"command": ["printf", r"%s\n", *lines]})

"""One dead man's switch for all backup jobs, which is what ``drkit init`` sets up.

The switch is an outside service that raises an alarm when a job pings a failure, or when the pings stop. If
``backup/cluster`` fails every night, the hourly success of ``backup/databases`` would clear that alarm. So the notifier
looks for such *hidden problems* before it pings a success, and pings a failure instead if there are any.

The scheduler also pings a *heartbeat* every few minutes, so that the switch soon notices the loss of its machine. To
the switch that is a success like any other, so ``find_heartbeat_obstacle`` must allow it.
"""

from __future__ import annotations

from datetime import datetime

from drkit.backup.verify.recoverability import longest_interval, max_age
from drkit.common.progress import make_log
from drkit.config.model import Config
from drkit.config.sections import SOURCE_GROUPS
from drkit.service.monitor.job_events import BACKUP, JobHealth
from drkit.service.schedule.job_records import JobRecord, JobStore, adoption_time


def find_hidden_problems(config: Config, succeeded: str, now: datetime) -> list[str]:
    """Return a line for each other job of ``notify.ping.backup`` that fails or is overdue.

    Args:
        succeeded: the job that is about to report its success, such as ``backup/databases``.
    """
    records = JobStore(config.cluster.name, make_log())
    adopted = adoption_time(config.cluster.name).read()

    problems = []
    for group in SOURCE_GROUPS:
        job = f"{BACKUP}/{group}"
        is_used = group in config.vaults and group not in config.unused_vaults
        shares_switch = job != succeeded and job not in config.notify.ping
        record = records.get(job)
        if not (is_used and shares_switch and record):
            continue

        if _is_failing(record, adopted):
            problems.append(f"{job} is failing")
        elif _is_overdue(record, config.vaults[group].schedule, now):
            problems.append(f"{job} is overdue")
    return problems


def find_heartbeat_obstacle(config: Config, switch: str, records: JobStore, now: datetime) -> str:
    """Return why a heartbeat could hide a problem from one of the ``backup_switches``, or an empty string."""
    adopted = adoption_time(config.cluster.name).read()

    for group in SOURCE_GROUPS:
        job = f"{BACKUP}/{group}"
        is_used = group in config.vaults and group not in config.unused_vaults
        own_switch = job if job in config.notify.ping else BACKUP
        if not is_used or own_switch != switch:
            continue

        record = records.get(job)
        schedule = config.vaults[group].schedule
        if record is None or not schedule:
            return f"{job} has no schedule or no record"
        if record.health is JobHealth.UNKNOWN and records.has_lost(job):
            return f"the last result of {job} is lost"
        if _is_failing(record, adopted) or (switch == BACKUP and _full_backup_failed_since(record, records)):
            return f"{job} is failing"
        if _is_overdue(record, schedule, now):
            return f"{job} is overdue"

    return ""


def _full_backup_failed_since(record: JobRecord, records: JobStore) -> bool:
    """Return whether ``drkit schedule once backup`` has failed after the last success in the record."""
    full = records.get(BACKUP)
    if full is None or full.last is None or full.health is not JobHealth.FAILING:
        return False

    return record.last_success is None or record.last_success <= full.last.ended


def _is_failing(record: JobRecord, adopted: datetime | None) -> bool:
    """Ignore a failure from before ``adopted``, when a restored cluster replaced the lost one; None if none has."""
    ran_on_lost_cluster = adopted is not None and record.last is not None and record.last.started <= adopted
    return record.health is JobHealth.FAILING and not ran_on_lost_cluster


def _is_overdue(record: JobRecord, schedule: str | None, now: datetime) -> bool:
    if not schedule:
        return False

    # The last due time for which the job has run may be one interval old, plus the slack that max_age adds.
    seconds_since_due = (now - record.handled_until).total_seconds()
    last_duration = record.last.seconds if record.last else 0
    return seconds_since_due > max_age(longest_interval(schedule), 0, last_duration)

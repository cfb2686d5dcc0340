"""The order in which jobs get the vaults and the cluster, among all processes and pods that share a state directory.

A job holds a numbered *ticket* while it waits or runs. The ticket names the job's *resources*: the vaults, and possibly
the cluster, that it needs for itself. The job starts when no running job and no earlier ticket names one of these. It
gets all its resources at once, so jobs cannot deadlock.

A job that transfers volumes can run for a day, so there are two exceptions:

- A ticket that waits for such a transfer delays no other job.
- An urgent job, such as the backup, waits only during the transfer's first ``EXCLUSIVE_PERIOD``.
  After that, both run, and the vaults' own locks keep them apart.

A ticket is the file ``NUMBER.json``. It is valid while its process locks it, so it ends with that process. Ticket 0 is
the *reservation*, for a job that continues on another node. It has no process, and is valid until a fixed time.
A lock on the directory lets only one process at a time take a ticket or decide to start.
"""

from __future__ import annotations

import fcntl
import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import BinaryIO

from drkit.common import state
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.service.schedule.jobs import ScheduledJob
from drkit.vault.points.archive_names import slug

_log = logging.getLogger(__name__)

EXCLUSIVE_PERIOD = timedelta(minutes=30)
_POLL_SECONDS = 0.2


def schedule_dir(cluster: str) -> Path:
    """Return the directory with the records, the queue and the events of a cluster's jobs."""
    return state.state_dir() / "schedule" / slug(cluster)


class JobTicket(Value):
    """A job's place in the queue."""

    job: str
    uses: frozenset[str]
    """The job's resources."""
    since: Timestamp | None = None
    """When the job started to run; None while it waits."""
    until: Timestamp | None = None
    """When the reservation expires; None for all other tickets."""
    transfers_volumes: bool = False

    def conflicts_with(self, other: JobTicket) -> bool:
        """Return whether both tickets are for the same job, or share a resource."""
        return self.job == other.job or bool(self.uses & other.uses)


def find_blocker(job: ScheduledJob, own_number: int, tickets: Mapping[int, JobTicket], now: datetime) -> str:
    """Return the name of a job that ``job`` must wait for, or an empty string if it may start.

    Args:
        own_number: the number of the ticket that ``job`` holds.
        tickets: all valid tickets by their numbers.
    """
    own_ticket = _ticket_of(job)
    running_transfers = [ticket for ticket in tickets.values() if ticket.since and ticket.transfers_volumes]

    for number, ticket in sorted(tickets.items()):
        if number == own_number or not ticket.conflicts_with(own_ticket):
            continue

        if ticket.since is None:
            waits_for_transfer = any(ticket.conflicts_with(transfer) for transfer in running_transfers)
            may_pass = own_number < number or waits_for_transfer
        else:
            is_long_transfer = ticket.transfers_volumes and now - ticket.since > EXCLUSIVE_PERIOD
            may_pass = job.is_urgent and is_long_transfer

        if not may_pass:
            return ticket.job

    return ""


class JobQueue:
    """The queue of one cluster's jobs."""

    def __init__(self, cluster: str) -> None:
        self._directory = schedule_dir(cluster) / "queue"
        self._reservation = _ticket_file(self._directory / "0.json")

    @contextmanager
    def acquire(self, job: ScheduledJob, stopping: threading.Event, on_wait: Callable[[str], None]) -> Iterator[bool]:
        """Wait for the job's resources, and hold them during the block. Other runs of the same job wait too.

        Args:
            on_wait: called once with the name of the blocking job, if there is one.

        Yields:
            Whether the job may run. It may not once ``stopping`` is set.
        """
        with ExitStack() as stack:
            try:
                number, file = self._take_ticket(job, stack)

                blocker = self._try_start(job, number, file)
                if blocker:
                    on_wait(blocker)

                while blocker and not stopping.wait(_POLL_SECONDS):
                    blocker = self._try_start(job, number, file)
            except OSError:
                # A full disk must not stop the jobs. Each vault still has its own lock.
                _log.info("not queueing job %s: the queue's files cannot be read or written", job.name)

            yield not stopping.is_set()

    def has(self, job: str) -> bool:
        """Return whether a job is waiting or running in any process; False if the queue cannot be read."""
        with suppress(OSError), self._locked():
            return any(ticket.job == job for ticket in self._read_tickets().values())
        return False

    def reserve(self, job: ScheduledJob, now: datetime) -> None:
        """Keep the resources of a running job after its process has ended, at most for the job's time limit.

        In the Helm chart, drills that may power off drkit's own node continue in a pod on another node. That pod cannot
        lock a file in this directory.
        """
        until = now + timedelta(seconds=job.limit)
        self._reservation.write(JobTicket(job=job.name, uses=job.uses, since=now, until=until))

    def read_reservation(self) -> JobTicket | None:
        """Return the reservation, which may have expired, or None if there is none."""
        return self._reservation.read()

    def release(self) -> None:
        """End the reservation."""
        self._reservation.remove()

    def _take_ticket(self, job: ScheduledJob, stack: ExitStack) -> tuple[int, BinaryIO]:
        """Return the number and the locked file of a new ticket. The ticket is removed when ``stack`` is closed."""
        with self._locked():
            used_numbers = [int(path.stem) for path in self._directory.glob("*.json")]
            number = max(used_numbers, default=0) + 1

            path = self._directory / f"{number}.json"
            file = stack.enter_context(path.open("xb", buffering=0))
            stack.callback(path.unlink, missing_ok=True)

            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(_ticket_of(job).model_dump_json().encode())

        return number, file

    def _try_start(self, job: ScheduledJob, number: int, file: BinaryIO) -> str:
        """Return the job to wait for. If there is none, mark the ticket as running, and return an empty string."""
        with self._locked():
            now = datetime.now(UTC)
            blocker = find_blocker(job, number, self._read_tickets(), now)

            if not blocker:
                # Write in place, because the lock belongs to this file. The new text is longer, and covers the old.
                running_ticket = _ticket_of(job).replace(since=now)
                file.seek(0)
                file.write(running_ticket.model_dump_json().encode())

        return blocker

    def _read_tickets(self) -> dict[int, JobTicket]:
        """Return the valid tickets by number, and remove abandoned ones. The caller must hold the directory's lock."""
        tickets = {}
        for path in self._directory.glob("*.json"):
            with suppress(FileNotFoundError), path.open("rb") as file:
                ticket = _ticket_file(path).read()
                has_process = not state.try_lock(file.fileno())

                if ticket and (has_process or _is_valid_reservation(ticket)):
                    tickets[int(path.stem)] = ticket
                elif not has_process:
                    path.unlink()

        return tickets

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with state.open_directory(self._directory) as handle:
            fcntl.flock(handle, fcntl.LOCK_EX)
            yield


def _is_valid_reservation(ticket: JobTicket) -> bool:
    return ticket.until is not None and ticket.until > datetime.now(UTC)


def _ticket_of(job: ScheduledJob) -> JobTicket:
    return JobTicket(job=job.name, uses=job.uses, transfers_volumes=job.transfers_volumes)


def _ticket_file(path: Path) -> StateFile[JobTicket | None]:
    return StateFile(path, JobTicket, default=None, disposable=True)

"""The order in which jobs get the vaults and the cluster, among all processes and pods that share a state directory.

A job holds a numbered ticket while it waits or runs. It starts when no running job and no earlier ticket names one of
its resources, so it gets all at once, and cannot deadlock. A ticket is a locked file, which ends with its process.

A job that transfers volumes can run for a day, so there are two exceptions. Tickets that wait for it delay no other
job. Urgent jobs wait for it only during ``EXCLUSIVE_PERIOD``; after that, the vaults' own locks keep them apart.
"""

from __future__ import annotations

import fcntl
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

EXCLUSIVE_PERIOD = timedelta(minutes=30)
_POLL_SECONDS = 0.2


def schedule_dir(cluster: str) -> Path:
    """Return the directory with the records, the queue and the events of a cluster's jobs."""
    return state.state_dir() / "schedule" / slug(cluster)


class JobTicket(Value):
    """A job's place in the queue. The job runs from ``since``. A reservation has ``until``, and no process."""

    job: str
    uses: frozenset[str]
    since: Timestamp | None = None
    until: Timestamp | None = None
    transfers_volumes: bool = False

    def conflicts_with(self, other: JobTicket) -> bool:
        return self.job == other.job or bool(self.uses & other.uses)


def find_blocker(job: ScheduledJob, own: int, tickets: Mapping[int, JobTicket], now: datetime) -> str:
    """Return the name of a job that the holder of ticket number ``own`` must wait for, or an empty string."""
    transfers = [ticket for ticket in tickets.values() if ticket.since and ticket.transfers_volumes]
    for number, ticket in sorted(tickets.items()):
        if number == own or not ticket.conflicts_with(_ticket_of(job)):
            continue
        if ticket.since is None:
            blocks = number < own and not any(map(ticket.conflicts_with, transfers))
        else:
            blocks = not (job.is_urgent and ticket.transfers_volumes and now - ticket.since > EXCLUSIVE_PERIOD)
        if blocks:
            return ticket.job
    return ""


class JobQueue:
    """The queue of one cluster's jobs."""

    def __init__(self, cluster: str) -> None:
        self._directory = schedule_dir(cluster) / "queue"
        self._reservation = _ticket_file(self._directory / "0.json")

    @contextmanager
    def acquire(self, job: ScheduledJob, stopping: threading.Event, on_wait: Callable[[str], None]) -> Iterator[bool]:
        """Hold the job's resources during the block, and exclude its other runs. Yield False after ``stopping``.

        Args:
            on_wait: called once with the name of the blocking job, if there is one.
        """
        with ExitStack() as stack:
            with suppress(OSError):  # a full disk must not stop the jobs; each vault still has its lock
                own, file = self._enter(job, stack)
                if blocker := self._try_start(job, own, file):
                    on_wait(blocker)
                while blocker and not stopping.wait(_POLL_SECONDS):
                    blocker = self._try_start(job, own, file)
            yield not stopping.is_set()

    def has(self, job: str) -> bool:
        """Return whether a job is waiting or running."""
        with suppress(OSError), self._locked():
            return any(ticket.job == job for ticket in self._read_tickets().values())
        return False

    def reserve(self, job: ScheduledJob, now: datetime) -> None:
        """Keep the resources of a running job after its process has ended, because it continues on another node."""
        until = now + timedelta(seconds=job.limit)
        self._reservation.write(JobTicket(job=job.name, uses=job.uses, since=now, until=until))

    def read_reservation(self) -> JobTicket | None:
        return self._reservation.read()

    def release(self) -> None:
        """End the reservation."""
        self._reservation.remove()

    def _enter(self, job: ScheduledJob, stack: ExitStack) -> tuple[int, BinaryIO]:
        with self._locked():
            number = max((int(path.stem) for path in self._directory.glob("*.json")), default=0) + 1
            path = self._directory / f"{number}.json"
            file = stack.enter_context(path.open("xb", buffering=0))
            stack.callback(path.unlink, missing_ok=True)
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(_ticket_of(job).model_dump_json().encode())
        return number, file

    def _try_start(self, job: ScheduledJob, own: int, file: BinaryIO) -> str:
        """Return the job to wait for, or mark the ticket as running before another process can decide."""
        with self._locked():
            now = datetime.now(UTC)
            blocker = find_blocker(job, own, self._read_tickets(), now)
            if not blocker:
                file.seek(0)  # in place, because the lock belongs to this file; the new text is longer
                file.write(_ticket_of(job).replace(since=now).model_dump_json().encode())
        return blocker

    def _read_tickets(self) -> dict[int, JobTicket]:
        """Return the valid tickets by number, and remove the others. The caller must hold the directory's lock."""
        tickets = {}
        for path in self._directory.glob("*.json"):
            with suppress(FileNotFoundError), path.open("rb") as file:
                ticket = _ticket_file(path).read()
                is_held = not state.try_lock(file.fileno())
                if ticket and (is_held or (ticket.until and ticket.until > datetime.now(UTC))):
                    tickets[int(path.stem)] = ticket
                elif not is_held:
                    path.unlink()
        return tickets

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with state.open_directory(self._directory) as handle:
            fcntl.flock(handle, fcntl.LOCK_EX)
            yield


def _ticket_of(job: ScheduledJob) -> JobTicket:
    return JobTicket(job=job.name, uses=job.uses, transfers_volumes=job.transfers_volumes)


def _ticket_file(path: Path) -> StateFile[JobTicket | None]:
    return StateFile(path, JobTicket, default=None)

"""The order in which jobs get the vaults and the cluster, among all processes and pods that share a state directory.

A job holds a numbered ticket while it waits or runs. It starts when no earlier ticket names one of its resources, so it
gets all of them at once, and cannot deadlock. A ticket is a locked file, which ends with its process.
"""

from __future__ import annotations

import fcntl
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from drkit.common import state
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp, Value
from drkit.service.schedule.jobs import ScheduledJob
from drkit.vault.points.archive_names import slug

_POLL_SECONDS = 0.2


def schedule_dir(cluster: str) -> Path:
    """Return the directory with the records, the queue and the events of a cluster's jobs."""
    return state.state_dir() / "schedule" / slug(cluster)


class JobTicket(Value):
    """A job's place in the queue. One with times is a reservation, which needs no process."""

    job: str
    uses: frozenset[str]
    since: Timestamp | None = None
    until: Timestamp | None = None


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
                own = self._enter(job, stack)
                if blocker := self._find_blocker(job, own):
                    on_wait(blocker)
                while blocker and not stopping.wait(_POLL_SECONDS):
                    blocker = self._find_blocker(job, own)
            yield not stopping.is_set()

    def has(self, job: str) -> bool:
        """Return whether a job is waiting or running."""
        with suppress(OSError):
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

    def _enter(self, job: ScheduledJob, stack: ExitStack) -> int:
        with self._locked():
            number = max((int(path.stem) for path in self._directory.glob("*.json")), default=0) + 1
            path = self._directory / f"{number}.json"
            file = stack.enter_context(path.open("xb", buffering=0))
            stack.callback(path.unlink, missing_ok=True)
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(JobTicket(job=job.name, uses=job.uses).model_dump_json().encode())
        return number

    def _find_blocker(self, job: ScheduledJob, own: int) -> str:
        earlier = (ticket for number, ticket in sorted(self._read_tickets().items()) if number < own)
        return next((ticket.job for ticket in earlier if ticket.job == job.name or ticket.uses & job.uses), "")

    def _read_tickets(self) -> dict[int, JobTicket]:
        """Return the valid tickets by number, and remove the others."""
        tickets = {}
        with self._locked():
            for path in self._directory.glob("*.json"):
                with suppress(FileNotFoundError), path.open("rb") as file:
                    ticket, is_held = _ticket_file(path).read(), not state.try_lock(file.fileno())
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


def _ticket_file(path: Path) -> StateFile[JobTicket | None]:
    return StateFile(path, JobTicket, default=None)

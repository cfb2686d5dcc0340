"""Kill a job in the middle of its work. The moment is counted in Borg's operations, so it is the same at any speed."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

COMPACTION = "delete_segment"

_ORDER = Path("/run/kill-order")
_VICTIM = Path("/run/kill-victim")
_TALLY = Path("/run/kill-tally")


class Kill(NamedTuple):
    """The job dies when the Storage Box has finished an operation for it so many times.

    The operation is a method of Borg's ``Repository``, or ``COMPACTION``. Then ``borg serve`` dies too.
    """

    job: str
    operation: str
    times: int


def order_kill(kill: Kill) -> None:
    """Have the next run of the job killed."""
    _TALLY.write_bytes(b"")
    _ORDER.write_text(json.dumps(kill))


def register_job(arguments: list[str]) -> None:
    """Make this process of drkit the victim, if it runs the job that is to be killed."""
    with suppress(FileNotFoundError):
        kill = Kill(*json.loads(_ORDER.read_text()))
        job = "/".join(arguments).removeprefix("backups/").replace("/--deep", "-deep")

        if job.startswith(f"{kill.job}/"):
            _VICTIM.write_text(json.dumps([os.getpid(), kill]))
            _ORDER.unlink()


def count_operations() -> None:
    """Let this ``borg serve`` count its operations, and kill the victim."""
    try:
        victim, fields = json.loads(_VICTIM.read_text())
    except FileNotFoundError:
        return

    kill = Kill(*fields)
    module = import_module("borg.repository")
    owner = module.LoggedIO if kill.operation == COMPACTION else module.Repository
    original = getattr(owner, kill.operation)

    def counted(*arguments: Any, **options: Any) -> Any:
        result = original(*arguments, **options)

        with _TALLY.open("ab", buffering=0) as tally:
            tally.write(b".")
            if tally.tell() == kill.times:
                _strike(victim, kill)

        return result

    counted.__wrapped__ = original  # type: ignore[attr-defined]  # Borg reads the signature
    setattr(owner, kill.operation, counted)


def _strike(victim: int, kill: Kill) -> None:
    _VICTIM.unlink()

    with suppress(ProcessLookupError):  # the story then misses the job's failure
        os.kill(victim, signal.SIGKILL)
        if kill.operation == COMPACTION:
            os.kill(os.getpid(), signal.SIGKILL)

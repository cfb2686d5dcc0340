"""What runs while faults are there: a backup, whose own end is an event of the drill."""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit import process
from drkit.drill.record import BACKUP_ENDED, Event

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.drill.record import Recorder

_SECONDS = 900.0


@contextmanager
def beside(what: str, config_file: Path, recorder: Recorder) -> Iterator[None]:
    """Run a drkit command during the context, then wait for it and record its result.

    Args:
        command: ``backup``, or empty to run nothing.
    """
    if not what:
        yield
        return
    child = process.spawn(
        [*process.DRKIT, what, "--json", "--config", str(config_file.absolute())],
        env=os.environ,  # the child is drkit, which may read secrets from the environment
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield
        try:
            output, _ = child.communicate(timeout=_SECONDS)
        except subprocess.TimeoutExpired:
            output = b""
    finally:
        process.stop(child)
    recorder.write(Event(recorder.at(), BACKUP_ENDED, what, _about(output, child.returncode)), durably=True)


def _about(said: bytes, status: int) -> dict[str, str]:
    """Return the exit status with the recovery point's id or the error message."""
    try:
        document = json.loads(said)
        point = str(document.get("point", {}).get("id", "")) or str(document.get("error", {}).get("message", ""))
    except (ValueError, AttributeError):
        point = ""
    return {"status": str(status), "said": point}

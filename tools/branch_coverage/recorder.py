"""Start coverage.py in each Python process that descends from a measured test.

coverage.py finds subprocesses through an environment variable, but the tests and drkit both give their children a
clean environment. So each pytest process writes the name of its current test to a file that is named after its process
id, and a new process looks for the file of its nearest ancestor.
"""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coverage import Coverage

ROOT = Path(__file__).parents[2]
OUTPUT = ROOT / "build/coverage"
RECORDS = OUTPUT / "records"
CURRENT_TESTS = OUTPUT / "current-tests"

QUICK_STAGE = "make test"
"""The one context of all quick tests. Each other test function is a context of its own."""

_TESTS_OF_THE_GUARD = ("tests/security/", "tests/contract/vault/", "tests/e2e/back_up/test_vault_failures.py")
"""The tests whose calls of Borg are measured, to cover the code that drkit runs inside Borg."""

_measurements: list[Coverage] = []
"""The running measurement of this process, if any. The list never has more than one."""


def start(context: str) -> None:
    """Record this process under ``context`` until it ends, or until the next call."""
    if not _measurements:
        _measurements.append(_begin_measurement())

    _measurements[-1].switch_context(context)


def start_in_subprocess() -> None:
    """Record this process if a measured test has started it."""
    context = _context_of_ancestor()

    if context is not None and _is_worth_measuring(context):
        start(context)


def _begin_measurement() -> Coverage:
    from coverage import Coverage  # noqa: PLC0415 - a process that is not measured must not pay for the import

    measurement = Coverage(
        data_file=RECORDS / "process", config_file=ROOT / "pyproject.toml", include=str(ROOT / "drkit/*")
    )
    measurement.start()

    return measurement


def _context_of_ancestor() -> str | None:
    pid = os.getppid()

    with suppress(OSError):  # the ancestor has ended, or a sandbox hides it
        while pid > 1:
            current_test = CURRENT_TESTS / str(pid)
            if current_test.exists():
                return current_test.read_text(encoding="utf-8")

            # proc(5): "pid (name) state ppid …", where the name can contain any character.
            status = Path(f"/proc/{pid}/stat").read_bytes()
            _, _, after_name = status.rpartition(b")")
            _state, parent, *_other_fields = after_name.split()
            pid = int(parent)

    return None


def _is_worth_measuring(context: str) -> bool:
    """Leave out most calls of Borg: there are thousands, and measuring doubles the time of each."""
    is_borg = any(Path(argument).name == "borg" for argument in sys.orig_argv)

    return not is_borg or context.startswith(_TESTS_OF_THE_GUARD)


def _restart_after_fork() -> None:
    """Give the child a record of its own. A fork server outlives the test that started it."""
    if _measurements:
        _measurements.pop().stop()
        start_in_subprocess()


def stop() -> None:
    """Stop recording, and write the record."""
    if not _measurements:
        return

    from coverage import CoverageException  # noqa: PLC0415 - as above

    measurement = _measurements.pop()
    measurement.stop()

    with suppress(OSError, CoverageException):  # a confined process cannot write here
        measurement.save()


os.register_at_fork(after_in_child=_restart_after_fork)
atexit.register(stop)

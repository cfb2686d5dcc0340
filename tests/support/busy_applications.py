"""Programs that keep writing to a volume, each in a process of its own."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

# Arguments: a statement that runs once, one that is repeated, and how often in a second. It ends with its input.
_LOOP = """
import json, os, select, sqlite3, sys, time
exec(sys.argv[1])
print(flush=True)
rounds, failures, longest = 0, 0, 0.0
due = time.monotonic()
while not select.select([0], [], [], max(0, due - time.monotonic()))[0]:
    started = time.monotonic()
    due = max(due + 1 / float(sys.argv[3]), started)
    try:
        exec(sys.argv[2])
    except sqlite3.Error:
        failures += 1
    rounds += 1
    longest = max(longest, time.monotonic() - started)
json.dump({"rounds": rounds, "failures": failures, "longest": longest}, sys.stdout)
"""


@contextmanager
def writing(directory: Path, setup: str, repeated: str, *, rate: float = 200) -> Iterator[dict[str, Any]]:
    """Repeat a Python statement during the block. The result has the ``pid``, and afterwards the program's counts."""
    argv = [sys.executable, "-Sc", _LOOP, setup, repeated, str(rate)]
    with subprocess.Popen(argv, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout
        assert program.stdout.readline()

        result: dict[str, Any] = {"pid": program.pid}
        yield result
        output, _ = program.communicate()

    result |= json.loads(output)

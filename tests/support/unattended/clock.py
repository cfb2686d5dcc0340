"""One wall clock for drkit, Borg, sshd and PostgreSQL. It runs at its normal speed between the jumps."""

from __future__ import annotations

import math
import mmap
import os
import subprocess
import sys
import threading
import time
from datetime import datetime
from pathlib import Path

from drkit.common.process import setpriv_prefix
from tests.support import ROOT

_OFFSET_FILE = Path("/etc/clock-offset")
_POLL_SECONDS = 0.05

# Arguments: DIRECTORY C-FILE COMMAND…. The shell stays, because the first process has to reap the orphans.
_ENTER = f"""
set -e
ip link set lo up
cp -a /etc "$1/etc"
mount --bind "$1/etc" /etc
for directory in /run /var/lib; do mount -t tmpfs -o mode=755 none "$directory"; done

umask 022
head -c 8 /dev/zero >{_OFFSET_FILE}
cc -shared -fPIC -O2 -DOFFSET_FILE='"{_OFFSET_FILE}"' -o /etc/clock.so "$2"
echo /etc/clock.so >/etc/ld.so.preload

shift 2
"$@"
exit
"""


def run_with_own_clock(directory: Path, module: str, *arguments: str) -> int:
    """Run a module with a clock, a network, ``/etc`` and ``/var/lib`` of its own. All its processes end with it."""
    unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    enter = ["sh", "-c", _ENTER, "sh", str(directory), str(Path(__file__).with_suffix(".c"))]
    command = [*setpriv_prefix(None), *unshare, *enter, sys.executable, "-u", "-m", module, *arguments]

    environment = {"PATH": os.environ["PATH"], "TMPDIR": str(directory), "LANG": "C.UTF-8"}
    return subprocess.run(command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, check=False).returncode


def advance_to(moment: datetime) -> None:
    """Let the clock jump to a time, unless that has passed."""
    seconds = math.ceil(moment.timestamp() - time.time())
    move_clock(max(seconds, 0))


def move_clock(seconds: int) -> None:
    with (
        _OFFSET_FILE.open("r+b") as file,
        mmap.mmap(file.fileno(), 0) as mapped,
        memoryview(mapped).cast("q") as offset,
    ):
        offset[0] += seconds


def count_jumps_as_waiting() -> None:
    """Let this process's waits for an event end when the clock has jumped past their timeout."""
    real_wait = threading.Event.wait

    def wait(self: threading.Event, timeout: float | None = None) -> bool:
        if timeout is None:
            return real_wait(self)

        deadline = time.time() + timeout
        while time.time() < deadline and not self.is_set():
            real_wait(self, _POLL_SECONDS)

        return self.is_set()

    threading.Event.wait = wait  # type: ignore[method-assign]

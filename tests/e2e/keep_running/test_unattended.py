"""A user runs ``drkit init``, accepts the missing rehearsal, and types no maintenance command for five eventful days.

The real scheduler runs the real jobs, on a clock that jumps to the next due time. Borg stores a PostgreSQL database,
volumes and a node's files over SSH, with a quota and ten connections. All data changes daily. An application comes and
goes, ``drkit.yaml`` is edited, keys are rotated, jobs are killed inside Borg's operations, and the vault is away for a
day. ``tests/support/unattended/plan.py`` has the calendar. Run pytest with ``-s`` to follow the days.

- Every day that has a vault has a backup, and only the killed jobs fail.
- Each problem gives one message and one all-clear, also at the dead man's switch, which otherwise gets heartbeats.
  The only other messages are one for each new or deleted application.
- On the last day, pruning frees space, the status is SAFE, and a blank machine gets back all data with the first key.

This is left out:

- Only the first day has four backups, and ``reap`` is off.
- There is no WAL archiving and no locked copy. Snapshots exist only in the API's stand-in, and take no space.
- drkit runs on the only node, and Kubernetes' API is in memory. So the blank machine rebuilds no cluster: it restores
  the database into a server, and extracts all other sources.
- During the outage, a retry waits for the next due time of any job. Commands do not retry within a run.
- Each jump of the clock gives one heartbeat. Programs are forked after their imports, and key stretching is cheap.
"""

import os
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.unattended.clock import run_with_own_clock

pytestmark = [pytest.mark.release, pytest.mark.own_borg, pytest.mark.timeout(1800)]


def test_eventful_days_need_no_attention() -> None:
    if os.geteuid() != 0:
        pytest.skip("the namespaces and the quota need root")

    with TemporaryDirectory() as name:
        Path(name).chmod(0o1777)  # PostgreSQL runs as another user
        status = run_with_own_clock(Path(name), "tests.support.unattended.story", name)

    assert status == 0, "see the lines with VIOLATION in the output"

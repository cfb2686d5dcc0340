"""A user runs ``drkit init``, accepts the missing rehearsal, and types no maintenance command for 365 days.

The real scheduler runs the real jobs, on a clock that jumps to the next due time. Borg stores a PostgreSQL database,
volumes and a node's files over SSH, with a quota and ten connections. All data changes daily. Applications come and go,
``drkit.yaml`` is edited, keys are rotated, jobs are killed inside Borg's operations, and the vault is away for three
days. ``tests/support/year/plans.py`` has the calendar. Run pytest with ``-s`` to follow the days.

- Every day that has a vault has a backup, and only the killed jobs fail.
- Each problem gives one message and one all-clear, also at the dead man's switch, which otherwise gets heartbeats.
  The only other messages are one for each new or deleted application, and the test message after a quiet week.
- The bytes and files in the vaults and on drkit's machine level off.
- On twenty random days the status must be SAFE, and a blank machine must get back all data with the key of day 1.

This is left out, to keep the year below an hour:

- Only days 1 to 10, and the week of the outage, have the default schedule. On the others there is one backup
  instead of four times, ``prune`` runs twice a week, the only verification is the weekly deep one, and ``reap`` is off.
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

from tests.support.year.clock import run_with_own_clock

pytestmark = pytest.mark.own_borg


def live_through(plan: str) -> None:
    if os.geteuid() != 0:
        pytest.skip("the namespaces and the quota need root")

    with TemporaryDirectory() as name:
        Path(name).chmod(0o1777)  # PostgreSQL runs as another user
        status = run_with_own_clock(Path(name), "tests.support.year.story", plan, name)

    assert status == 0, "see the lines with VIOLATION in the output"


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_eventful_days_need_no_attention() -> None:
    live_through("few-days")


@pytest.mark.release
@pytest.mark.timeout(5 * 3600)
def test_year_needs_no_attention() -> None:
    live_through("year")

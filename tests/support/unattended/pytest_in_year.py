"""Run pytest in another year, under ``run_with_own_clock``. Arguments: YEAR, and then those of pytest."""

from __future__ import annotations

import sys
import time
from datetime import UTC, datetime

import pytest

from tests.support.unattended.clock import move_clock

if __name__ == "__main__":
    _, year, *arguments = sys.argv

    move_clock(round(datetime(int(year), 6, 1, tzinfo=UTC).timestamp() - time.time()))
    sys.exit(pytest.main(["--tb=short", *arguments]))

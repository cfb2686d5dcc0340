"""Benchmark of the web console: the time in which it renders each page, with 200 sources and a year of history.

The backups are real. The older history is generated: the outcomes of each day, and ten drills for each night.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import urllib3

from bench.backup_tools import Drkit, run
from bench.figures import SECONDS, Figure, Results
from bench.testbed import TINY, Testbed
from drkit.availability.drill.history import drills_dir
from drkit.backup.source_history import SourceEvent, record_event
from drkit.common.errors import DrkitError
from drkit.common.waiting import poll
from tests.support.console import read_link, write_drills

CASE = "console"
_TARGET_SECONDS = 0.2
_REQUESTS = 20
_HOURS_BETWEEN_BACKUPS = 6
_HOURS_BETWEEN_VERIFICATIONS = 7 * 24
_SCENARIOS = [f"scenario-{number}" for number in range(10)]
_PAGES = {
    "overview": "/",
    "time line of a year": "/time-line?days=365",
    "sources of a point": "/browse",
    "search": "/browse/search?pattern=db",
    "restore": "/restore",
    "all drills": "/drills",
    "one scenario": f"/drills?scenario={_SCENARIOS[0]}",
    "one drill": "/drills/run?run={run}",
    "jobs": "/jobs",
}


@dataclass
class _ManySources(Drkit):
    """drkit with a local vault, and one tiny database under many names."""

    names: Sequence[str] = ()

    def _configuration(self) -> dict[str, Any]:
        vault = {"url": str(self.testbed.directory / CASE), "passphrase": {"env": "BENCH_PASSPHRASE"}}
        databases = [{"name": name, "dsn": {"env": f"BENCH_{TINY.upper()}"}} for name in self.names]
        return {"cluster": {"name": "bench"}, "vaults": {"databases": vault}, "databases": databases}


def measure(testbed: Testbed, results: Results, *, quick: bool) -> None:
    """Request each page repeatedly, once the worker has answered for it."""
    databases = 2 if quick else 100  # each has its roles as a second source
    drkit = _ManySources(testbed, CASE, names=[f"db-{number:03}" for number in range(databases)])
    backup = drkit.program("backup", "--json")
    print(f"backing up {2 * databases} sources", flush=True)
    for _ in range(2):
        run(list(backup.argv), dict(backup.env))

    with patch.dict(os.environ, backup.env, clear=True):
        sources = [f"{kind}/{name}" for name in drkit.names for kind in ("database", "globals")]
        last_run = write_history(sources, days=3 if quick else 365)

    requests = 1 if quick else _REQUESTS
    with _logged_in(drkit) as (origin, cookie):
        for title, path in _PAGES.items():
            url = origin + path.format(run=last_run)
            if not _wait_for_answer(url, cookie):
                raise DrkitError(f"the console has no answer for {path}")

            for _ in range(requests):
                started = time.monotonic()
                _notices(url, cookie)
                seconds = time.monotonic() - started
                results.raw.append({"case": CASE, "tool": title, "seconds": round(seconds, 4)})


def _wait_for_answer(url: str, cookie: str) -> bool:
    """Return whether the page stopped waiting for the console's worker in time."""

    def is_answered(notices: str) -> bool:
        return "working" not in notices

    last_notices = poll(lambda: _notices(url, cookie), until=is_answered, seconds=600)
    return is_answered(last_notices)


def write_history(names: Sequence[str], *, days: int) -> str:
    """Record the backups, verifications and drills of the past days. Return the id of the last drill."""
    sources = tuple(names)
    for hours_ago in reversed(range(_HOURS_BETWEEN_BACKUPS, days * 24, _HOURS_BETWEEN_BACKUPS)):
        at = datetime.now(UTC) - timedelta(hours=hours_ago)
        is_verified = hours_ago % _HOURS_BETWEEN_VERIFICATIONS == 0
        record_event("bench", SourceEvent(at=at, backed_up=sources, verified=sources if is_verified else ()))

    return write_drills(drills_dir(), "bench", _SCENARIOS, days)


@contextmanager
def _logged_in(drkit: Drkit) -> Iterator[tuple[str, str]]:
    """Run the console, and yield its origin and the cookie of a session."""
    web = drkit.program("web", "--port", "0", "--json")
    with subprocess.Popen(web.argv, env=web.env, stdout=subprocess.PIPE, text=True) as child:
        try:
            link = read_link(child)
            login = urllib3.request("GET", link, redirect=False)
            cookie, _, _attributes = login.headers["Set-Cookie"].partition(";")
            origin, _, _ = link.partition("/login")
            yield origin, f"{cookie}; drkit-zone=Europe/Berlin"
        finally:
            child.terminate()


def _notices(url: str, cookie: str) -> str:
    """Request a page, and return the part of it that says whether it is waiting."""
    response = urllib3.request("GET", url, headers={"Cookie": cookie})
    _, _, from_notices = response.data.decode().partition("<aside")
    notices, _, _ = from_notices.partition("</aside>")

    if not notices or notices.count('role="alert"') > 1:
        raise DrkitError(f"the console has failed on {url}: {notices or response.status}")
    return notices


def figures(results: Results) -> Sequence[Figure]:
    """Return the duration of each page."""
    summary = []
    for title in _PAGES:
        seconds = [record["seconds"] for record in results.records(CASE, title)]
        if seconds:
            summary.append(Figure(f"console: {title}", SECONDS, seconds, _TARGET_SECONDS))
    return summary

"""A running web console, a browser for it, and a history of drills."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.availability.drill import history
from drkit.availability.drill.record import record_journal
from tests.support.drill import example
from tests.support.site import Site, finish

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

HOSTILE = "<img src=x onerror=alert(1)>\"'><script>alert(2)</script>{{7*7}}"


@dataclass(frozen=True)
class Console:
    """``drkit web``, and the process that it has started to serve."""

    link: str
    server_pid: int

    @property
    def origin(self) -> str:
        return self.link.partition("/login")[0]


@contextmanager
def running_console(site: Site) -> Iterator[Console]:
    """Run ``drkit web`` on a free port. It must end cleanly, and its server must not have failed on any request."""
    child = site.start("web", "--port", "0", "--json")
    try:
        link = read_link(child)
        tasks = Path(f"/proc/{child.pid}/task").glob("*/children")
        (server,) = (int(pid) for task in tasks for pid in task.read_text().split())
        yield Console(link, server)
    finally:
        child.terminate()
        result = finish(child)

    assert (result.status, "Traceback" in result.err) == (0, False), result.err


def read_link(child: subprocess.Popen[str]) -> str:
    """Return the link that ``drkit web --json`` prints before it goes on running."""
    assert child.stdout is not None
    text = ""
    while not text.endswith("\n}\n") and (line := child.stdout.readline()):
        text += line
    return str(json.loads(text)["url"])


@contextmanager
def chromium() -> Iterator[Browser]:
    """Run the installed Chromium, which can resolve no name."""
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - slow to import

    with sync_playwright() as playwright:
        program = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
        arguments = ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        browser = playwright.chromium.launch(executable_path=program, args=arguments)
        yield browser
        browser.close()


def settle(page: Page) -> None:
    """Wait until a page has all its answers."""
    page.wait_for_load_state()
    page.locator("#notices:not([data-zone='']):not(:has(.working))").wait_for(state="attached")


def write_drills(directory: Path, cluster: str, scenarios: list[str], nights: int, *, title: str = "") -> str:
    """Store the example's verdicts for each night until now. Return the last run, which also has a record."""
    directory.mkdir(parents=True, exist_ok=True)
    verdicts = cycle(example.nightly_verdicts())

    run = ""
    for night in reversed(range(nights)):
        started = datetime.now(UTC) - timedelta(days=night, minutes=1)
        for scenario, verdict in zip(scenarios, verdicts, strict=False):
            run = history.run_name(scenario, started)
            stored = verdict.replace(
                run=run, scenario=scenario, cluster=cluster, started=started, title=title or verdict.title
            )
            (directory / f"{run}{history.VERDICT_SUFFIX}").write_text(stored.model_dump_json())

    record_journal(directory / f"{run}{history.RECORD_SUFFIX}").extend(example.entries())
    return run

"""``drkit setup schedule once`` records, notifies and pings like drkit's own scheduler."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.support.http_sink import Sink, sink
from tests.support.site import PASSPHRASE, Site

pytestmark = pytest.mark.slow


BACKUP = "backup"
NOTIFY_CONFIG = (
    "notify: {urls: [{env: NOTIFY_URL}], ping: {backup: {env: PING_URL}}}\n"
    "schedule: {backup: 0 3 * * *, time_zone: Europe/Berlin}"
)


@pytest.fixture
def receiver() -> Iterator[Sink]:
    """Run a receiver for notifications and pings."""
    with sink() as server:
        yield server


def _drain(receiver: Sink) -> list[str]:
    """Return and clear the ping paths and notification types received so far."""
    received = [json.loads(request.body)["type"] if request.path == "/" else request.path for request in receiver.sent]
    receiver.sent.clear()
    return received


@pytest.mark.hours
def test_job_pings_every_run_and_notifies_once_of_failure_and_recovery(
    site: Site, small_database: str, receiver: Sink
) -> None:
    site.environment |= {"NOTIFY_URL": f"json://{receiver.address}/", "PING_URL": f"http://{receiver.address}/switch"}
    site.write({"a": small_database}, extra_yaml=NOTIFY_CONFIG)
    result = site.run("setup", "schedule", "once", BACKUP)
    (point,) = site.points()
    logs = [json.loads(line) for line in result.err.splitlines()]
    assert [line["event"]["change"] for line in logs if "event" in line] == ["success"]
    assert point["id"] in logs[-1]["message"]
    assert point["id"] in receiver.sent[-1].body
    assert _drain(receiver) == ["/switch/start", "/switch"]

    site.vault.rename(site.path / "elsewhere")
    site.run("setup", "schedule", "once", BACKUP, expect=10)
    assert _drain(receiver) == ["/switch/start", "/switch/fail", "failure"]
    site.run("setup", "schedule", "once", BACKUP, expect=10)
    assert _drain(receiver) == ["/switch/start", "/switch/fail"]
    (site.path / "elsewhere").rename(site.vault)
    result = site.run("setup", "schedule", "once", BACKUP)
    assert _drain(receiver) == ["/switch/start", "/switch", "success"]
    assert PASSPHRASE not in result.out + result.err
    assert "no job drills is scheduled" in site.run("setup", "schedule", "once", "drills", expect=2).err

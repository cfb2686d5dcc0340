"""Rehearsals in the Hetzner project of a live cluster, and their removal after expiry."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.clock import to_text
from drkit.config.model import Config
from drkit.providers import naming
from drkit.providers.port import LEFT, REMOVED
from drkit.providers.wanted import rehearsed
from drkit.restore.engine import journal
from drkit.restore.engine.plan import Plan, Step
from drkit.restore.reap import reap, reap_restores
from tests.http_sink import Sink, sink
from tests.old_cluster import Heard, asked, build, state

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.lab.hcloud.serve import StandIn
    from drkit.providers.hetzner import HetznerProvider
    from drkit.providers.values import Wanted
    from drkit.restore.engine.journal import Journal

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
CONFIG = Config.model_validate({"vaults": {"cluster": {"url": "vault", "passphrase": {"env": "UNUSED"}}}})


def rehearsal(document: dict[str, Any], name: str, expires: datetime) -> Wanted:
    """Return the desired resources of a rehearsal with its own network."""
    desired = rehearsed(asked(document, restore_id=name), to_text(expires))
    assert desired.network is not None
    return replace(desired, network=replace(desired.network, name=f"net-{name}"))


def make(provider: HetznerProvider, wanted: Wanted) -> None:
    """Make all provider calls of a rehearsal."""
    provider.check(wanted)
    provider.foundation(wanted)
    for server in wanted.servers:
        provider.server(wanted, server.name)
    assert provider.balancer(wanted) is None


def test_a_rehearsal_changes_nothing_of_the_living_cluster(api: StandIn, provider: HetznerProvider) -> None:
    document = build(api)
    before = state(api)
    make(provider, rehearsal(document, "first", NOW))
    after = state(api)
    assert {key: after[key] for key in ("balancers", "records")} == {
        key: before[key] for key in ("balancers", "records")
    }
    assert {name: after["servers"][name] for name in before["servers"]} == before["servers"]
    new = [server for name, server in after["servers"].items() if name not in before["servers"]]
    assert len(new) == 3
    assert all(key.startswith("drkit-") for server in new for key in server["labels"])


def test_the_reaper_removes_exactly_what_has_outlived_its_time(
    api: StandIn, provider: HetznerProvider, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
    document = build(api)
    permanent = asked(document, restore_id="lives")
    provider.foundation(permanent)
    provider.server(permanent, permanent.servers[0].name)
    before = state(api)
    make(provider, rehearsal(document, "second", NOW + timedelta(hours=1)))
    with_second = state(api)
    make(provider, rehearsal(document, "first", NOW))
    assert provider.outlived(NOW - timedelta(seconds=1)) == ()
    assert provider.outlived(NOW) == ("first",)
    removed = {(resource.kind, resource.name) for resource in reap_restores(CONFIG, provider, NOW)}
    assert ("network", "net-first") in removed
    assert sum(kind == "server" for kind, _ in removed) == 3
    assert state(api) == with_second
    assert list(reap_restores(CONFIG, provider, NOW)) == []
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("PROJECT", api.token)
    vault = {"url": "vault", "passphrase": {"env": "NOT_ASKED_FOR"}}
    clusters = {"new": {"provider": "hetzner", "token": {"env": "PROJECT"}}}
    config = Config.model_validate({"vaults": {"cluster": vault}, "clusters": clusters})
    assert reap(config, "new", NOW + timedelta(hours=1), Heard())
    assert state(api) == before


def test_the_volumes_of_a_rehearsal_go_with_it(api: StandIn, provider: HetznerProvider) -> None:
    """Volumes labeled by its CSI driver are removed. Other attached volumes are kept and reported."""
    document = build(api)
    desired = rehearsal(document, "first", NOW)
    make(provider, desired)
    marks, project = naming.made("first", {"managed-by": "csi-driver"}, desired.expires), api.project
    with project.lock:
        servers = {server["name"]: server["id"] for server in project.things["servers"].values()}
        new = servers[desired.servers[0].name]
        project.add("volumes", {"name": "used", "labels": marks}, server=new)
        project.add("volumes", {"name": "free", "labels": marks}, server=None)
        project.add("volumes", {"name": "by-hand"}, server=new)
        project.add("volumes", {"name": "living"}, server=servers["k3s-w1"])
        project.add("volumes", {"name": "salvaged", "labels": marks}, server=servers["k3s-w1"])
    became = {resource.name: resource.became for resource in reap_restores(CONFIG, provider, NOW) if resource.kind == "volume"}
    assert became == {"used": REMOVED, "free": REMOVED, "by-hand": LEFT, "salvaged": LEFT}
    with project.lock:
        assert {volume["name"]: volume["server"] for volume in project.things["volumes"].values()} == {
            "by-hand": None,
            "living": servers["k3s-w1"],
            "salvaged": servers["k3s-w1"],
        }


class Machine:
    """A drkit host with two targets: the test project and a project that rejects its token."""

    def __init__(self, directory: Path, people: Sink) -> None:
        self.config = directory / "drkit.yaml"
        vault = {"url": "vault", "passphrase": {"env": "NOT_ASKED_FOR"}, "schedule": "0 3 * * *"}
        clusters = {
            name: {"provider": "hetzner", "token": {"env": variable}}
            for name, variable in (("other", "OTHER_PROJECT"), ("new", "PROJECT"))
        }
        notify = {"urls": [{"env": "NOTIFY_URL"}]}
        document = {"vaults": {"cluster": vault}, "clusters": clusters, "notify": notify}
        self.config.write_text(json.dumps(document))
        self.people = people

    def scheduled(self) -> int:
        """Run the scheduler's hourly ``reap`` job and return its exit code."""
        return CliRunner().invoke(app, ["schedule", "once", "reap", "--config", str(self.config)]).exit_code

    def began(self, target: str, expires: datetime) -> Journal:
        """Create the journal of a rehearsal."""
        step = Step("machine", "machine make", "make it", (), {"expires": to_text(expires)})
        return journal.begin(target, f"{expires:%Y%m%dt%H%M%Sz}-abc123", Plan(target, (step,), (), ()).as_json())

    def told(self) -> list[tuple[str, str]]:
        """Return the notifications received since the last call."""
        messages = [json.loads(request.body) for request in self.people.sent]
        self.people.sent.clear()
        return [(message["type"], message["message"]) for message in messages]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, api: StandIn) -> Iterator[Machine]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("PROJECT", api.token)
    monkeypatch.setenv("OTHER_PROJECT", "a token that is none any more")
    with sink() as notifications:
        monkeypatch.setenv("NOTIFY_URL", f"json://{notifications.place}/")
        yield Machine(tmp_path, notifications)


def test_the_scheduler_reaps_by_itself_and_tells_where_it_cannot(
    api: StandIn, provider: HetznerProvider, machine: Machine
) -> None:
    """An inaccessible project is reported only if this host has an expired rehearsal there."""
    document = build(api)
    before = state(api)
    make(provider, rehearsal(document, "over", datetime.now(UTC) - timedelta(minutes=1)))
    assert machine.scheduled() == 0
    assert state(api) == before
    assert machine.told() == []

    active = rehearsal(document, "lives", datetime.now(UTC) + timedelta(hours=1))
    make(provider, active)
    with_active = state(api)
    machine.began("other", datetime.now(UTC) + timedelta(hours=1))
    assert machine.scheduled() == 0
    expired = machine.began("other", datetime.now(UTC) - timedelta(minutes=1))
    assert machine.scheduled() == 1
    [(kind, message)] = machine.told()
    assert kind == "failure"
    assert "the job reap failed" in message
    assert "expired rehearsal may remain on other" in message
    assert state(api) == with_active
    expired.write(status=journal.DESTROYED)
    assert machine.scheduled() == 0
    assert [kind for kind, _ in machine.told()] == ["success"]


def test_what_was_reaped_is_missed_no_more(api: StandIn, machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    restore_journal = machine.began("new", datetime.now(UTC) - timedelta(minutes=1))
    assert machine.scheduled() == 0
    known = journal.read(restore_journal)
    assert known is not None
    assert known.destroyed
    monkeypatch.setenv("PROJECT", "revoked")
    assert machine.scheduled() == 0

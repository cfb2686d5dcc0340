"""Rehearsals in the Hetzner project of a live cluster, and their removal after expiry."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.common.clock import format_timestamp
from drkit.common.errors import ConfigurationError
from drkit.common.state_files import Journal
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.restore.rehearsal.removal import reap_restores, reap_target, rehearsing
from drkit.steps.restore_journal import RestoreEntry
from drkit.target.providers import naming
from drkit.target.providers.base import REMOVED, RETAINED, DesiredResources
from drkit.target.providers.factory import create_power_control
from drkit.target.providers.hetzner.power import HetznerPower
from drkit.target.providers.hetzner.project import read_project
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit.target.providers.resource_planner import for_rehearsal
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.old_cluster import RecordingReporter, create_old_cluster, project_state, requested_resources
from tests.support.hetzner.resources import CONFIG
from tests.support.http_sink import Sink, sink
from tests.support.restore.step_runner import make_plan, summary_of, write_journal

pytestmark = pytest.mark.hours

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


def rehearsal(document: dict[str, Any], name: str, expires: datetime) -> DesiredResources:
    return for_rehearsal(requested_resources(document, restore_id=name), format_timestamp(expires))


def provision(provider: HetznerProvider, desired: DesiredResources) -> None:
    """Make all provider calls of a rehearsal."""
    provider.check(desired)
    provider.ensure_shared_resources(desired)
    for server in desired.servers:
        provider.ensure_machine(desired, server.name)
    assert provider.ensure_load_balancers(desired) == ()


def test_rehearsal_does_not_change_the_live_cluster(api: HetznerStandIn, provider: HetznerProvider) -> None:
    document = create_old_cluster(api)
    before = project_state(api)
    provision(provider, rehearsal(document, "first", NOW))
    after = project_state(api)
    assert {key: after[key] for key in ("balancers", "records")} == {
        key: before[key] for key in ("balancers", "records")
    }
    assert {name: after["servers"][name] for name in before["servers"]} == before["servers"]
    new = [server for name, server in after["servers"].items() if name not in before["servers"]]
    assert len(new) == 3
    assert all(key.startswith("drkit-") for server in new for key in server["labels"])


def test_drill_on_a_rehearsal_cannot_power_off_the_live_node_of_the_same_name(
    api: HetznerStandIn, provider: HetznerProvider
) -> None:
    provision(provider, rehearsal(create_old_cluster(api), "first", NOW))
    power = HetznerPower(api.token, api.endpoint, RecordingReporter(), rehearsal_id="first", pause=0.005)

    # The watchdog of a drill creates its own control.
    create_power_control(power.spec(), RecordingReporter()).power_off("k3s-w1")

    off = [name for name, server in project_state(api)["servers"].items() if server["status"] == "off"]
    assert off == [naming.machine_name("k3s-w1", "first")]
    assert not power.attachments("k3s-w1")
    assert not power.health_checks(["k3s-w1"])


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded", [True, False])
def test_rehearsal_joins_no_resource_of_the_live_cluster(
    api: HetznerStandIn, provider: HetznerProvider, is_recorded: bool
) -> None:
    document = create_old_cluster(api)
    (live,) = document["hetzner"]["networks"]
    if not is_recorded:
        document["hetzner"]["networks"] = []
    before = read_project(api.token, api.endpoint)

    desired = for_rehearsal(requested_resources(document, network=live["name"]), format_timestamp(NOW))
    provision(provider, desired)
    for _ in range(2):
        provider.add_routes(desired, {"10.42.1.0/24": "10.0.0.2"})

    after = read_project(api.token, api.endpoint)
    for collection in ("networks", "firewalls", "placement_groups"):
        assert all(resource in after[collection] for resource in before[collection])

    (own,) = (network for network in after["networks"] if network not in before["networks"])
    assert (own["ip_range"], len(own["servers"])) == (live["ip_range"], 3)
    assert own["routes"] == [{"destination": "10.42.1.0/24", "gateway": "10.0.0.2"}]


def test_only_expired_rehearsals_are_removed(
    api: HetznerStandIn,
    provider: HetznerProvider,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
    document = create_old_cluster(api)
    permanent = requested_resources(document, restore_id="lives")
    provider.ensure_shared_resources(permanent)
    provider.ensure_machine(permanent, permanent.servers[0].name)
    before = project_state(api)

    provision(provider, rehearsal(document, "second", NOW + timedelta(hours=1)))
    with_second = project_state(api)
    provision(provider, rehearsal(document, "first", NOW))
    assert provider.expired_rehearsals(NOW - timedelta(seconds=1)) == ()
    assert provider.expired_rehearsals(NOW) == ("first",)

    removed = {(resource.kind, resource.name) for resource in reap_restores(CONFIG, provider, NOW)}
    assert ("network", f"drkit-{naming.short_id('first')}") in removed
    assert sum(kind == "server" for kind, _ in removed) == 3
    assert project_state(api) == with_second
    assert list(reap_restores(CONFIG, provider, NOW)) == []

    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("PROJECT", api.token)
    vault = {"url": "vault", "passphrase": {"env": "UNSET_VARIABLE"}}
    clusters = {"new": {"provider": "hetzner", "token": {"env": "PROJECT"}}}
    config = Config.model_validate({"vaults": {"cluster": vault}, "targets": clusters})
    assert reap_target(config, "new", NOW + timedelta(hours=1), RecordingReporter())
    assert project_state(api) == before


def test_only_volumes_of_the_rehearsal_are_removed(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """Volumes with its labels are removed. Other attached volumes are kept and reported."""
    document = create_old_cluster(api)
    desired = rehearsal(document, "first", NOW)
    provision(provider, desired)

    marks = naming.mark_created("first", {"managed-by": "csi-driver"}, desired.expires)
    project = api.project
    with project.lock:
        servers = {server["name"]: server["id"] for server in project.resources["servers"].values()}
        new = servers[desired.servers[0].name]
        project.add("volumes", {"name": "used", "labels": marks}, server=new)
        project.add("volumes", {"name": "free", "labels": marks}, server=None)
        project.add("volumes", {"name": "by-hand"}, server=new)
        project.add("volumes", {"name": "living"}, server=servers["k3s-w1"])
        project.add("volumes", {"name": "salvaged", "labels": marks}, server=servers["k3s-w1"])

    outcomes = {
        resource.name: resource.outcome
        for resource in reap_restores(CONFIG, provider, NOW)
        if resource.kind == "volume"
    }

    assert outcomes == {"used": REMOVED, "free": REMOVED, "by-hand": RETAINED, "salvaged": RETAINED}
    with project.lock:
        assert {volume["name"]: volume["server"] for volume in project.resources["volumes"].values()} == {
            "by-hand": None,
            "living": servers["k3s-w1"],
            "salvaged": servers["k3s-w1"],
        }


class SchedulerHost:
    """A drkit host with two targets: the test project and a project that rejects its token."""

    def __init__(self, directory: Path, notifications: Sink) -> None:
        self.config = directory / "drkit.yaml"
        vault = {"url": "vault", "passphrase": {"env": "UNSET_VARIABLE"}}
        clusters = {
            name: {"provider": "hetzner", "token": {"env": variable}}
            for name, variable in (("other", "OTHER_PROJECT"), ("new", "PROJECT"))
        }
        notify = {"urls": [{"env": "NOTIFY_URL"}]}
        document = {"vaults": {"cluster": vault}, "targets": clusters, "notify": notify}
        self.config.write_text(json.dumps(document))
        self.notifications = notifications

    def run_reap_job(self) -> int:
        """Run the scheduler's hourly ``reap`` job and return its exit code."""
        return CliRunner().invoke(app, ["setup", "schedule", "once", "reap", "--config", str(self.config)]).exit_code

    def begin_rehearsal(self, target: str, expires: datetime, *, temporary: bool = False) -> Journal[RestoreEntry]:
        """Create the journal of a rehearsal."""
        plan = make_plan(target=target, expires=expires, temporary=temporary)
        return write_journal(plan, restore_id=f"{expires:%Y%m%dt%H%M%Sz}-abc123")


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, api: HetznerStandIn) -> Iterator[SchedulerHost]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("PROJECT", api.token)
    monkeypatch.setenv("OTHER_PROJECT", "a token that is none any more")
    with sink() as notifications:
        monkeypatch.setenv("NOTIFY_URL", f"json://{notifications.address}/")
        yield SchedulerHost(tmp_path, notifications)


def test_removed_rehearsal_causes_no_later_alert(
    api: HetznerStandIn, machine: SchedulerHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    restore_journal = machine.begin_rehearsal("new", datetime.now(UTC) - timedelta(minutes=1))
    assert machine.run_reap_job() == 0
    assert summary_of(restore_journal.path).destroyed
    monkeypatch.setenv("PROJECT", "revoked")
    assert machine.run_reap_job() == 0


@pytest.mark.parametrize("by_job", [True, False], ids=["next job", "next rehearsal"])
def test_only_an_abandoned_rehearsal_is_removed_before_it_expires(
    api: HetznerStandIn, provider: HetznerProvider, machine: SchedulerHost, *, by_job: bool
) -> None:
    config = load_config(machine.config)
    document = create_old_cluster(api)
    later = datetime.now(UTC) + timedelta(hours=1)

    kept = machine.begin_rehearsal("new", later).path.stem
    for name in (kept, "of-another-machine"):
        provision(provider, rehearsal(document, name, later))
    before = project_state(api)

    with rehearsing(config, RecordingReporter()):
        own = machine.begin_rehearsal("new", later + timedelta(hours=1), temporary=True).path.stem
        provision(provider, rehearsal(document, own, later))
        assert machine.run_reap_job() == 0
        assert provider.running_machines(own)

    if by_job:
        message = CliRunner().invoke(app, ["setup", "schedule", "once", "reap", "--config", str(machine.config)]).output
    else:
        with rehearsing(config, RecordingReporter()) as left:
            message = left.summary

    assert f"removed what the interrupted rehearsal {own} had left" in " ".join(message.split())
    assert project_state(api) == before


def test_price_covers_addresses_volumes_and_the_substitute_that_is_in_stock(
    api: HetznerStandIn, provider: HetznerProvider
) -> None:
    desired = rehearsal(create_old_cluster(api), "first", NOW)

    price = provider.hourly_price(desired, volume_gb=0)
    assert price.amount == pytest.approx(3 * (0.01 + 0.001))
    assert price.format(price.amount) == "0.04 EUR"

    api.project.injected.sold_out = {("cax11", location) for location in ("nbg1", "fsn1", "hel1")}
    assert provider.hourly_price(desired, volume_gb=672).amount == pytest.approx(3 * (0.02 + 0.001) + 0.05)

    unknown = replace(desired, servers=(replace(desired.servers[0], server_type="cx1", recorded_size=None),))
    with pytest.raises(ConfigurationError, match="unknown server type cx1"):
        provider.hourly_price(unknown, volume_gb=0)

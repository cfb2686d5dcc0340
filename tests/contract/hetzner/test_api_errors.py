"""Hetzner API errors: transient ones are retried, permanent ones are reported."""

from __future__ import annotations

import pytest

from drkit.common.errors import ConfigurationError, PreflightFailed, ProviderFailed
from drkit.target.providers.hetzner.cloud_api import HetznerApi
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit_lab.hetzner_api import product_catalog
from drkit_lab.hetzner_api.error_responses import FailedAction, RequestFault
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.old_cluster import (
    RESTORE,
    RecordingReporter,
    create_old_cluster,
    delete_resources,
    project_state,
    requested_resources,
)
from tests.support.hetzner.restore_steps import APEX, hetzner, run_restore_steps

pytestmark = pytest.mark.slow


def test_lost_response_creates_no_duplicates(api: HetznerStandIn, provider: HetznerProvider) -> None:
    document = create_old_cluster(api)
    delete_resources(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")
    desired = requested_resources(document)
    paths = ("/networks", "/servers", "/load_balancers", "/zones/[0-9]+/rrsets")
    api.project.injected.faults = [RequestFault(path, "POST", disconnect=True, after=True) for path in paths]
    run_restore_steps(provider, desired)
    assert not [fault for fault in api.project.injected.faults if fault.times]
    assert len(project_state(api)["servers"]) == 4


def test_transient_errors_are_retried(
    api: HetznerStandIn, provider: HetznerProvider, reporter: RecordingReporter
) -> None:
    desired = requested_resources(create_old_cluster(api))
    api.project.injected.faults = [
        RequestFault("/servers", "POST", status=423, code="locked"),
        RequestFault("/ssh_keys", "POST", status=503, code="unavailable"),
        RequestFault("/ssh_keys", "POST", status=500, code=""),
        RequestFault("/server_types", "GET", disconnect=True),
        RequestFault("/servers", "POST", status=429, code="rate_limit_exceeded"),
        RequestFault("/locations", "GET", status=429, code=""),
        RequestFault("/load_balancers/.*/add_target", "POST", status=503, code="robot_unavailable"),
    ]
    run_restore_steps(provider, desired)
    assert not [fault for fault in api.project.injected.faults if fault.times]
    assert any("locked" in note for note in reporter.notes)


def test_persistent_error_is_reported_after_the_timeout(api: HetznerStandIn) -> None:
    desired = requested_resources(create_old_cluster(api))
    api.project.injected.faults = [RequestFault("/ssh_keys", "POST", times=10**6, status=423, code="locked")]
    with pytest.raises(ProviderFailed, match="locked") as excinfo:
        hetzner(api, timeout=0.3).ensure_shared_resources(desired)
    assert excinfo.value.code == "locked"


def test_server_is_returned_only_when_running(api: HetznerStandIn, provider: HetznerProvider) -> None:
    desired = requested_resources(create_old_cluster(api))
    provider.ensure_shared_resources(desired)
    api.project.injected.seconds = 0.3
    server = provider.ensure_machine(desired, desired.servers[0].name)
    assert project_state(api)["servers"][server.name]["status"] == "running"


def test_failed_action_of_a_new_firewall_is_reported(api: HetznerStandIn, provider: HetznerProvider) -> None:
    document = create_old_cluster(api)
    delete_resources(api, "servers", "load_balancers", "firewalls")
    api.project.injected.seconds = 0.05
    api.project.injected.failing = [FailedAction("set_firewall_rules", "action_failed")]
    with pytest.raises(ProviderFailed, match="set_firewall_rules failed"):
        provider.ensure_shared_resources(requested_resources(document))


@pytest.mark.parametrize("lost_responses", [0, 1])
def test_actions_of_a_creation_are_awaited_until_the_timeout(api: HetznerStandIn, lost_responses: int) -> None:
    client = HetznerApi(api.token, api.endpoint, RecordingReporter(), pause=0.005)
    api.project.injected.seconds = 3600
    api.project.injected.faults = [
        RequestFault("/firewalls", "POST", times=lost_responses, disconnect=True, after=True)
    ]
    firewalls = client.client.firewalls
    actions = client.create(firewalls, "new", {}, lambda: firewalls.create("new"))
    client.timeout = 0.1
    with pytest.raises(ProviderFailed, match="set_firewall_rules is still running"):
        client.wait_for_actions(actions)


def test_project_limit_is_reported_with_a_hint(api: HetznerStandIn, provider: HetznerProvider) -> None:
    desired = requested_resources(create_old_cluster(api))
    provider.ensure_shared_resources(desired)
    api.project.injected.limits = {"servers": 4}
    with pytest.raises(ProviderFailed, match="server_limit") as excinfo:
        provider.ensure_machine(desired, desired.servers[0].name)
    assert "higher limit" in excinfo.value.hint


def test_sold_out_type_gives_way_to_a_substitute_whose_price_is_stated(
    api: HetznerStandIn, provider: HetznerProvider, reporter: RecordingReporter
) -> None:
    desired = requested_resources(create_old_cluster(api))
    api.project.injected.sold_out = {("cax11", location) for location in product_catalog.ZONES} | {("cax21", "nbg1")}
    substitute = "cax21 in fsn1, for 0.02 EUR an hour"
    assert f"cax11 in nbg1 is sold out now; a restore uses {substitute}" in provider.check(desired)

    provider.ensure_shared_resources(desired)
    server = hetzner(api, reporter).ensure_machine(desired, desired.servers[0].name)

    assert (server.server_type, server.location) == ("cax21", "fsn1")
    assert any(substitute in warning for warning in reporter.notes)
    assert provider.ensure_machine(desired, desired.servers[0].name) == server


def test_machine_leaves_its_location_unless_the_target_names_it(
    api: HetznerStandIn, provider: HetznerProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    document = create_old_cluster(api)
    types = product_catalog.server_types(api.project.injected)
    for server_type in types:
        server_type["locations"] = [location for location in server_type["locations"] if location["name"] != "nbg1"]
    monkeypatch.setattr(product_catalog, "server_types", lambda _: types)
    with pytest.raises(ConfigurationError, match="cax11 in nbg1") as excinfo:
        provider.check(requested_resources(document, location="nbg1"))
    assert "server_type" in excinfo.value.hint
    desired = requested_resources(document)
    provider.check(desired)
    provider.ensure_shared_resources(desired)
    assert provider.ensure_machine(desired, desired.servers[0].name).location == "fsn1"


def test_sold_out_server_type_is_retried(
    api: HetznerStandIn, provider: HetznerProvider, reporter: RecordingReporter
) -> None:
    desired = requested_resources(create_old_cluster(api), location="nbg1")
    provider.ensure_shared_resources(desired)
    api.project.injected.faults = [RequestFault("/servers", "POST", times=2, status=412, code="resource_unavailable")]
    server = hetzner(api, reporter).ensure_machine(desired, desired.servers[0].name)
    assert server.location == "nbg1"
    assert any("sold out: cax11 in nbg1" in note for note in reporter.notes)


def test_sold_out_error_lists_all_attempts(api: HetznerStandIn) -> None:
    desired = requested_resources(create_old_cluster(api), location="nbg1")
    provider = hetzner(api, timeout=0.3)
    hetzner(api).ensure_shared_resources(desired)
    api.project.injected.sold_out = {("cax11", "nbg1"), ("cax21", "nbg1")}
    with pytest.raises(ProviderFailed, match="cax11 in nbg1, cax21 in nbg1") as excinfo:
        provider.ensure_machine(desired, desired.servers[0].name)
    assert "another location" in excinfo.value.hint
    assert any("sold out now" in note for note in provider.check(desired))


@pytest.mark.parametrize("code", ["placement_error", "internal_error"])
def test_server_is_recreated_after_a_failed_action(api: HetznerStandIn, provider: HetznerProvider, code: str) -> None:
    desired = requested_resources(create_old_cluster(api))
    provider.ensure_shared_resources(desired)
    api.project.injected.failing = [FailedAction("create_server", code)]
    server = provider.ensure_machine(desired, desired.servers[0].name)
    servers = project_state(api)["servers"]
    assert servers[server.name]["status"] == "running"
    assert len(servers) == 5


def test_server_that_never_starts_fails_and_can_be_destroyed(api: HetznerStandIn) -> None:
    desired = requested_resources(create_old_cluster(api))
    provider = hetzner(api, timeout=0.5)
    hetzner(api).ensure_shared_resources(desired)
    api.project.injected.failing = [FailedAction("start_server", "internal_error", 10**6)]
    with pytest.raises(ProviderFailed):
        provider.ensure_machine(desired, desired.servers[0].name)
    api.project.injected.failing = []
    hetzner(api).destroy(RESTORE)
    assert len(project_state(api)["servers"]) == 4


def test_wrong_token_is_reported_without_revealing_it(api: HetznerStandIn) -> None:
    desired = requested_resources(create_old_cluster(api))
    with pytest.raises(ProviderFailed, match="unauthorized") as excinfo:
        HetznerProvider("wrong-token", api.endpoint, RecordingReporter()).check(desired)
    assert "API tokens" in excinfo.value.hint
    assert "wrong-token" not in excinfo.value.message


def test_wrong_endpoint_raises_a_provider_error(api: HetznerStandIn) -> None:
    desired = requested_resources(create_old_cluster(api))
    provider = HetznerProvider(api.token, api.endpoint.replace("/v1", "/stand-in"), RecordingReporter(), timeout=0.1)
    with pytest.raises(ProviderFailed) as excinfo:
        provider.check(desired)
    assert excinfo.value.message


def test_missing_dns_zone_is_reported_with_the_existing_zones(api: HetznerStandIn, provider: HetznerProvider) -> None:
    create_old_cluster(api)
    with pytest.raises(PreflightFailed, match=r"example\.org.*docfast\.dev"):
        provider.get_dns_record("www.example.org", "A")
    assert provider.get_dns_record(f"www.{APEX}", "A") is None

"""Hetzner API errors: transient ones are retried, permanent ones are reported."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from drkit.errors import ConfigurationError, PreflightFailed, ProviderFailed
from drkit.lab.hcloud import catalogue
from drkit.lab.hcloud.trouble import FailedAction, Fault
from drkit.providers.hetzner import HetznerProvider
from tests.contract.hetzner.steps import APEX, all_of_it, hetzner
from tests.old_cluster import RESTORE, Heard, asked, build, lose, state

if TYPE_CHECKING:
    from drkit.lab.hcloud.serve import StandIn


def test_a_lost_answer_makes_nothing_twice(api: StandIn, provider: HetznerProvider) -> None:
    document = build(api)
    lose(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")
    desired = asked(document)
    paths = ("/networks", "/servers", "/load_balancers", "/zones/[0-9]+/rrsets")
    api.project.trouble.faults = [Fault(path, "POST", cut=True, after=True) for path in paths]
    all_of_it(provider, desired)
    assert not [fault for fault in api.project.trouble.faults if fault.times]
    assert len(state(api)["servers"]) == 4


def test_what_passes_is_waited_for(api: StandIn, provider: HetznerProvider, heard: Heard) -> None:
    desired = asked(build(api))
    api.project.trouble.faults = [
        Fault("/servers", "POST", status=423, code="locked"),
        Fault("/ssh_keys", "POST", status=503, code="unavailable"),
        Fault("/ssh_keys", "POST", status=500, code=""),
        Fault("/server_types", "GET", cut=True),
        Fault("/servers", "POST", status=429, code="rate_limit_exceeded"),
    ]
    all_of_it(provider, desired)
    assert not [fault for fault in api.project.trouble.faults if fault.times]
    assert any("locked" in note for note in heard.notes)


def test_what_does_not_pass_is_named_within_the_bound(api: StandIn) -> None:
    desired = asked(build(api))
    api.project.trouble.faults = [Fault("/ssh_keys", "POST", times=10**6, status=423, code="locked")]
    with pytest.raises(ProviderFailed, match="locked") as caught:
        hetzner(api, timeout=0.3).foundation(desired)
    assert caught.value.code == "locked"


def test_slow_actions_are_waited_for(api: StandIn, provider: HetznerProvider) -> None:
    desired = asked(build(api))
    provider.foundation(desired)
    api.project.trouble.seconds = 0.3
    server = provider.server(desired, desired.servers[0].name)
    assert state(api)["servers"][server.name]["status"] == "running"


def test_a_full_project_is_named(api: StandIn, provider: HetznerProvider) -> None:
    desired = asked(build(api))
    provider.foundation(desired)
    api.project.trouble.limits = {"servers": 4}
    with pytest.raises(ProviderFailed, match="server_limit") as caught:
        provider.server(desired, desired.servers[0].name)
    assert "higher limit" in caught.value.hint


def test_where_there_is_no_room_the_alternatives_are_tried_in_order(api: StandIn, provider: HetznerProvider) -> None:
    desired = asked(build(api), alternatives=[{"location": "fsn1"}, {"server_type": "cax21", "location": "hel1"}])
    provider.foundation(desired)
    api.project.trouble.sold_out = {("cax11", "nbg1"), ("cax11", "fsn1")}
    server = provider.server(desired, desired.servers[0].name)
    assert (server.server_type, server.location) == ("cax21", "hel1")
    assert provider.server(desired, desired.servers[0].name) == server


def test_what_is_not_offered_any_more_is_not_waited_for(
    api: StandIn, provider: HetznerProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    document = build(api)
    types = catalogue.server_types(api.project.trouble)
    for server_type in types:
        server_type["locations"] = [place for place in server_type["locations"] if place["name"] != "nbg1"]
    monkeypatch.setattr(catalogue, "server_types", lambda _: types)
    with pytest.raises(ConfigurationError, match="cax11 in nbg1") as caught:
        provider.check(asked(document))
    assert "server_type" in caught.value.hint
    desired = asked(document, alternatives=[{"location": "fsn1"}])
    provider.check(desired)
    provider.foundation(desired)
    assert provider.server(desired, desired.servers[0].name).location == "fsn1"


def test_room_that_comes_is_taken(api: StandIn, provider: HetznerProvider, heard: Heard) -> None:
    desired = asked(build(api))
    provider.foundation(desired)
    api.project.trouble.faults = [Fault("/servers", "POST", times=2, status=412, code="resource_unavailable")]
    server = hetzner(api, heard, timeout=5.0).server(desired, desired.servers[0].name)
    assert server.location == "nbg1"
    assert any("sold out: cax11 in nbg1" in note for note in heard.notes)


def test_no_room_anywhere_names_what_was_tried(api: StandIn) -> None:
    desired = asked(build(api), alternatives=[{"location": "fsn1"}])
    provider = hetzner(api, timeout=0.3)
    provider.foundation(desired)
    api.project.trouble.sold_out = {("cax11", "nbg1"), ("cax11", "fsn1")}
    with pytest.raises(ProviderFailed, match="cax11 in nbg1, cax11 in fsn1") as caught:
        provider.server(desired, desired.servers[0].name)
    assert "alternatives" in caught.value.hint
    assert any("sold out now" in note for note in provider.check(desired))


@pytest.mark.parametrize("code", ["placement_error", "internal_error"])
def test_a_server_whose_making_failed_is_made_again(api: StandIn, provider: HetznerProvider, code: str) -> None:
    desired = asked(build(api))
    provider.foundation(desired)
    api.project.trouble.failing = [FailedAction("create_server", code)]
    server = provider.server(desired, desired.servers[0].name)
    servers = state(api)["servers"]
    assert servers[server.name]["status"] == "running"
    assert len(servers) == 5


def test_a_server_that_never_starts_is_named(api: StandIn) -> None:
    desired = asked(build(api))
    provider = hetzner(api, timeout=0.5)
    provider.foundation(desired)
    api.project.trouble.failing = [FailedAction("start_server", "internal_error", 10**6)]
    with pytest.raises(ProviderFailed):
        provider.server(desired, desired.servers[0].name)
    api.project.trouble.failing = []
    provider.destroy(RESTORE)
    assert len(state(api)["servers"]) == 4


def test_an_alternative_never_changes_the_architecture(api: StandIn, provider: HetznerProvider) -> None:
    desired = asked(build(api), alternatives=[{"server_type": "cx23"}])
    with pytest.raises(ConfigurationError, match="cx23 is x86") as caught:
        provider.check(desired)
    assert "cax11, cax21" in caught.value.hint


def test_a_wrong_token_says_what_to_do(api: StandIn) -> None:
    desired = asked(build(api))
    with pytest.raises(ProviderFailed, match="unauthorized") as caught:
        HetznerProvider("wrong-token", api.endpoint, Heard()).check(desired)
    assert "API tokens" in caught.value.hint
    assert "wrong-token" not in caught.value.message


def test_an_api_that_is_none_is_said(api: StandIn) -> None:
    desired = asked(build(api))
    provider = HetznerProvider(api.token, api.endpoint.replace("/v1", "/stand-in"), Heard(), patience=0.1)
    with pytest.raises(ProviderFailed) as caught:
        provider.check(desired)
    assert caught.value.message


def test_a_name_without_a_zone_is_named(api: StandIn, provider: HetznerProvider) -> None:
    build(api)
    with pytest.raises(PreflightFailed, match=r"example\.org.*docfast\.dev"):
        provider.record("www.example.org", "A")
    assert provider.record(f"www.{APEX}", "A") is None

"""Tests for writing and parsing the configuration of the lab's load balancer and DNS server."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.errors import DrkitError
from drkit.target.providers import first_boot
from drkit_lab import routing_config
from drkit_lab.hetzner_api.container_backend import parse_host_key

addresses = st.ip_addresses(v=4).map(str)
hosts = st.from_regex(r"[a-z][a-z0-9-]{0,20}[a-z0-9]", fullmatch=True)
targets = st.dictionaries(hosts, addresses, max_size=5)
checks = st.builds(routing_config.HaproxyCheck, st.integers(3, 60), st.integers(1, 3), st.integers(1, 5))
ports = st.integers(1, 65535)
services = st.lists(
    st.builds(routing_config.HaproxyService, ports, ports, checks, proxy=st.booleans(), check_port=st.just(0) | ports),
    max_size=3,
)


@given(services, targets, st.dictionaries(hosts, targets, max_size=2))
def test_load_balancer_configuration_round_trips(
    forwarded: list[routing_config.HaproxyService], current_targets: dict[str, str], before: dict[str, dict[str, str]]
) -> None:
    text = routing_config.render_haproxy_config(forwarded, current_targets, before)
    assert routing_config.parse_haproxy_config(text) == routing_config.HaproxyState(
        tuple(forwarded), current_targets, before
    )


def test_proxy_protocol_and_check_port_are_configured() -> None:
    text = routing_config.render_haproxy_config(
        [routing_config.HaproxyService(443, 8443, proxy=True, check_port=9000)], {"a": "192.0.2.1"}
    )
    line = next(line for line in text.splitlines() if "default-server" in line)
    assert line.endswith(" port 9000 send-proxy-v2")


def test_foreign_configuration_is_rejected() -> None:
    with pytest.raises(DrkitError) as caught:
        routing_config.parse_haproxy_config("global\n  maxconn 1\n")
    assert "drkit lab down" in caught.value.hint


def test_health_is_reported_by_target_and_port() -> None:
    """Targets that have not been checked yet are omitted."""
    statistics = """# pxname,svname,status,check_status
port-80,FRONTEND,OPEN,
port-80,a,UP,L4OK
port-80,b,DOWN 1/3,L4TOUT
port-80,c,UP 1/3,L4CON
port-443,a,UP,INI
port-80,BACKEND,UP,
"""
    assert routing_config.parse_health(statistics) == {("a", 80): True, ("b", 80): False, ("c", 80): True}


@given(st.dictionaries(hosts, st.lists(addresses, min_size=1, max_size=3), max_size=4))
def test_hosts_file_round_trips(records: dict[str, list[str]]) -> None:
    expected = routing_config.LabDnsState(records, dict.fromkeys(records, 60), {"restore": dict.fromkeys(records)})
    text = routing_config.render_records(expected)
    assert routing_config.parse_records(text) == expected
    assert [line for line in text.splitlines() if line[0] != "#"] == [
        f"{address} {name}" for name, values in records.items() for address in values
    ]


def test_empty_hosts_file_is_accepted_and_invalid_address_rejected() -> None:
    assert routing_config.parse_records("") == routing_config.LabDnsState()
    with pytest.raises(ValueError, match="no-address"):
        routing_config.render_records(routing_config.LabDnsState({"a": ["no-address"]}))


def test_host_key_is_extracted_from_user_data() -> None:
    key = first_boot.generate_host_key()
    assert parse_host_key(first_boot.render_user_data(key)) == (key.private, key.public)
    assert parse_host_key("") is None
    assert parse_host_key("#!/bin/sh\ntrue\n") is None
    assert parse_host_key("#cloud-config\n" + json.dumps({"packages": []})) is None
    with pytest.raises(DrkitError, match="not valid cloud-config"):
        parse_host_key("#cloud-config\na: [\n")

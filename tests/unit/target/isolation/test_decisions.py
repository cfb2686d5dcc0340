"""What the user may allow, what counts as a proof, and whose attempt a blocked packet was."""

from __future__ import annotations

import pytest
from pydantic import ValidationError

from drkit.common.errors import PreflightFailed
from drkit.common.waiting import NotReady
from drkit.config.rehearsal_section import RehearsalConfig
from drkit.target.isolation.allowed import AllowedDestination, refuse_live_cluster, resolve_allowed
from drkit.target.isolation.attempts import list_attempts
from drkit.target.isolation.namespace_policy import build_policy
from drkit.target.isolation.probe import LOOKED_UP_NAME, Outcome
from drkit.target.isolation.proof import outside_calls, require_evidence
from drkit.target.isolation.sentry.lookups import parse_query, placeholder_of
from drkit.target.isolation.sentry.settings import LOOKUP, RecordEntry
from tests.support.kube.gate_objects import pod_of, workload
from tests.support.partial_topology import as_topology

API = "https://203.0.113.9/v1"
CALLS = outside_calls([("10.0.0.2", 22)], [])
LOOKED_UP = RecordEntry("pod", LOOKUP, LOOKED_UP_NAME, 0)
BLOCKED = [RecordEntry("pod", call.protocol, call.address, call.port) for call in CALLS]


@pytest.mark.parametrize(
    "entry", ["https://a.example", "*.example.com", "a.example:70000", "10.0.0.1/8", "::1%a; }", ""]
)
def test_malformed_destination_is_refused(entry: str) -> None:
    with pytest.raises(ValidationError, match="expected a name"):
        RehearsalConfig(allow=[entry])


@pytest.mark.parametrize("entry", ["203.0.113.9", "203.0.113.0/24:443", "0.0.0.0/0"])
def test_api_of_the_provider_cannot_be_allowed(entry: str) -> None:
    with pytest.raises(PreflightFailed, match="live cluster's load balancers"):
        resolve_allowed([entry], API)


@pytest.mark.parametrize(
    ("name", "address"), [("", "10.0.0.0/24"), ("shop.example.org", "192.0.2.7"), ("", "192.0.2.1")]
)
def test_live_cluster_cannot_be_allowed(name: str, address: str) -> None:
    entrance = {"kind": "load balancer", "address": "192.0.2.1"}
    site = {"name": "shop.example.org", "record": "shop.example.org", "entrances": [entrance]}
    node = {"addresses": [{"address": "10.0.0.2"}, {"address": "k3s-1"}]}
    topology = as_topology({"nodes": [node], "traffic": {"names": [site]}})

    refuse_live_cluster([AllowedDestination(name="pay.example.com", networks=("192.0.2.7",))], topology)
    with pytest.raises(PreflightFailed, match="leads to the live cluster"):
        refuse_live_cluster([AllowedDestination(name=name, networks=(address,), port=443)], topology)


def test_proof_tries_only_what_is_not_allowed() -> None:
    allowed = resolve_allowed(["10.0.0.0/16", "[2001:db8::/32]:443", "0.0.0.0/0:25"], API)

    assert {call.address for call in outside_calls([("10.0.0.2", 22)], allowed)} == {"192.0.2.1", "169.254.169.254"}


def test_failed_call_counts_only_if_the_rules_have_stopped_it() -> None:
    failed = dict.fromkeys(CALLS, Outcome.FAILED)
    require_evidence(failed, [*BLOCKED, LOOKED_UP], is_answered=True)

    with pytest.raises(NotReady, match=r"not stopped .* 10\.0\.0\.2:22/udp"):
        require_evidence(failed, [*BLOCKED[:-1], LOOKED_UP], is_answered=True)
    with pytest.raises(NotReady, match="no route"):
        require_evidence(dict.fromkeys(CALLS, Outcome.NO_ROUTE), [LOOKED_UP], is_answered=True)
    with pytest.raises(NotReady, match="lookup"):
        require_evidence(failed, BLOCKED, is_answered=True)


def test_name_that_the_dns_of_another_node_has_asked_for_belongs_to_the_pod_that_connects() -> None:
    web = pod_of(workload("shop/web")) | {"status": {"podIPs": [{"ip": "10.42.1.5"}]}}
    dns = pod_of(workload("kube-system/dns")) | {"status": {"podIPs": [{"ip": "10.42.0.2"}]}}
    dns["metadata"]["labels"] = {"k8s-app": "kube-dns"}
    records = {
        "server": [RecordEntry("10.42.0.2", LOOKUP, name, 0) for name in ("pay.example.com", "_db._tcp.example.com")],
        "agent": [
            RecordEntry("10.42.1.5", "tcp", placeholder_of("pay.example.com"), 443),
            RecordEntry("10.42.1.5", "tcp", "10.43.0.7", 5432),
            RecordEntry("", "tcp", "2001:db8::9", 2049),
        ],
    }

    attempts = list_attempts(records, [web, dns], inside=["10.43.0.7"])

    assert [(attempt.namespace, attempt.workload, attempt.destination) for attempt in attempts] == [
        ("", "Node/agent", "[2001:db8::9]:2049"),
        ("", "unknown pod", "_db._tcp.example.com"),
        ("shop", "Deployment/web", "pay.example.com:443"),
    ]
    assert RehearsalConfig(allow=[attempt.destination for attempt in attempts]).allow


def test_truncated_query_is_ignored() -> None:
    query = bytes(12) + b"\1a\7example\0\0\1\0\1"

    assert parse_query(query)
    assert not any(parse_query(query[:length]) for length in range(len(query)))


def test_api_server_without_endpoints_does_not_open_a_copy() -> None:
    policy = build_policy(["copy"], [{"endpoints": [], "ports": None}], [])

    assert all(rule["to"] for rule in policy["spec"]["egress"])

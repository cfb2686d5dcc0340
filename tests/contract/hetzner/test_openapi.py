"""The validation that every test applies to the stand-in's traffic."""

from __future__ import annotations

import pytest

from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.hetzner_openapi import Exchange, recorded, violations
from tests.support.hetzner.old_cluster import RESTORE, create_old_cluster, delete_resources, requested_resources
from tests.support.hetzner.restore_steps import run_restore_steps


def test_restore_conforms(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """The requests of a restore are recorded as drkit's, and are valid."""
    desired = requested_resources(create_old_cluster(api))
    delete_resources(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")
    with recorded() as exchanges:
        run_restore_steps(provider, desired)
        provider.destroy(RESTORE)
    assert {exchange.method for exchange in exchanges if exchange.from_drkit} == {"GET", "POST", "PUT", "DELETE"}


@pytest.mark.parametrize(
    ("exchange", "expected"),
    [
        (Exchange(method="GET", url="/v1/machines"), "operation"),
        (Exchange(method="GET", url="/v1/servers?colour=red"), "unknown parameter"),
        (Exchange(method="GET", url="/v1/servers?status=asleep"), "asleep"),
        (Exchange(method="POST", url="/v1/servers", body={"name": "a", "image": "b"}), "server_type"),
        (Exchange(method="PUT", url="/v1/servers/1", body={"lables": {}}), "lables"),
        (Exchange(method="DELETE", url="/v1/load_balancers/1", status=204), "unknown status"),
        (Exchange(method="GET", url="/v1/servers/1", status=200, answer={"server": {}}), "required"),
    ],
)
def test_violations_are_found(exchange: Exchange, expected: str) -> None:
    """A wrong path, parameter, field, status or answer is reported."""
    assert expected in "\n".join(violations(exchange))

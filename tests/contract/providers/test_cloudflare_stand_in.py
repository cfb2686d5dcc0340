"""The stand-in for Cloudflare's API, as Cloudflare's own library sees it when it validates every response."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from drkit_lab.cloudflare_api import RECORD_FIELDS, CloudflareStandIn

WWW = {"name": "www.example.com", "type": "A", "content": "192.0.2.1", "ttl": 600}


@pytest.fixture
def sdk() -> Any:
    import cloudflare  # noqa: PLC0415 - would slow down the collection of all tests

    return cloudflare


@pytest.fixture
def client(sdk: Any, cloudflare: CloudflareStandIn) -> Iterator[Any]:
    with sdk.Cloudflare(max_retries=0, _strict_response_validation=True) as client:
        yield client


def test_requests_and_responses_have_the_published_fields(sdk: Any, client: Any) -> None:
    (zone,) = client.zones.list()
    contents = {"A": "192.0.2.1", "AAAA": "2001:db8::1", "CNAME": "example.org", "TXT": '"text"'}
    for kind, content in contents.items():
        client.dns.records.create(zone_id=zone.id, name=kind, type=kind, content=content, ttl=1)

    records = list(client.dns.records.list(zone_id=zone.id, per_page=3))

    assert {record.type: record.content for record in records} == contents
    assert not any(document.model_extra for document in (zone, *records))
    assert set(sdk.types.dns.MXRecordParam.__annotations__) == RECORD_FIELDS


def test_overwriting_resets_what_the_request_omits(client: Any) -> None:
    (zone,) = client.zones.list()

    created = client.dns.records.create(zone_id=zone.id, **WWW, proxied=True, comment="shop")
    overwritten = client.dns.records.update(created.id, zone_id=zone.id, **WWW)
    deleted = client.dns.records.delete(created.id, zone_id=zone.id)

    assert (created.proxied, created.ttl, created.comment) == (True, 1, "shop")
    assert (overwritten.proxied, overwritten.ttl, overwritten.comment) == (False, 600, None)
    assert deleted.id == created.id


def test_invalid_records_are_refused(sdk: Any, client: Any) -> None:
    (zone,) = client.zones.list()
    client.dns.records.create(zone_id=zone.id, **WWW)
    changes_by_code: dict[int, dict[str, object]] = {
        81058: {},
        81053: {"type": "CNAME", "content": "example.org"},
        9004: {"type": "TXT", "proxied": True},
        9005: {"content": "2001:db8::1"},
        9021: {"ttl": 59},
    }

    for code, changes in changes_by_code.items():
        with pytest.raises(sdk.BadRequestError) as refused:
            client.dns.records.create(zone_id=zone.id, **(WWW | changes))

        assert [error.code for error in refused.value.errors] == [code]


def test_a_token_reaches_only_its_zones(sdk: Any, client: Any, cloudflare: CloudflareStandIn) -> None:
    (zone,) = client.zones.list()
    stranger = client.with_options(api_token=cloudflare.add_token("example.org"))

    assert not list(stranger.zones.list())
    with pytest.raises(sdk.PermissionDeniedError):
        stranger.dns.records.list(zone_id=zone.id)

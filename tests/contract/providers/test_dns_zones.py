"""DNS records through the unmodified octoDNS: at the stand-in for Cloudflare, and in BIND's zone files."""

from __future__ import annotations

import logging
import threading
from pathlib import Path

import dns.zone
import pytest

from drkit.common.errors import ConfigurationError, ProviderFailed
from drkit.config.dns_section import DnsAccount
from drkit.target.providers.base import DnsRecordSet
from drkit.target.providers.dns_zones import DnsZones, open_zones
from drkit_lab.cloudflare_api import CloudflareStandIn, Refusal
from tests.support.cloudflare_account import CLOUDFLARE_ACCOUNT
from tests.support.retry_clock import retry_clock

__all__ = ["retry_clock"]

ACCOUNT = DnsAccount.model_validate(CLOUDFLARE_ACCOUNT)
WWW = "www.example.com"
MOVED = DnsRecordSet(WWW, "A", ("198.51.100.1",))
ZONE_FILE = """\
$ORIGIN example.com.
@ 3600 SOA ns.example.org. admin.example.com. 1 3600 600 604800 3600
@ 3600 NS ns.example.org.
@ 3600 MX 10 mail.example.org.
www 90 A 192.0.2.1
"""


@pytest.fixture
def zones(cloudflare: CloudflareStandIn, monkeypatch: pytest.MonkeyPatch) -> DnsZones:
    monkeypatch.setenv("CLOUDFLARE_API_TOKEN", cloudflare.add_token("example.com", "eu.example.com"))
    return open_zones(ACCOUNT)


def test_records_are_read_in_one_form(
    cloudflare: CloudflareStandIn, zones: DnsZones, caplog: pytest.LogCaptureFixture
) -> None:
    cloudflare.add_record("example.com", "CNAME", "id.cfargotunnel.com", proxied=True)
    cloudflare.add_record("example.com", "MX", "mail.example.org", priority=10)
    cloudflare.add_record("*.example.com", "AAAA", "2001:db8::1", ttl=60)
    cloudflare.add_record(WWW, "TXT", '"heritage=external-dns; " "owner=k3s"')
    cloudflare.add_record(WWW, "TXT", "ünquoted")

    assert zones.records("Shop.Example.com.") == (
        DnsRecordSet("example.com", "CNAME", ("id.cfargotunnel.com",), proxied=True),
        DnsRecordSet("*.example.com", "AAAA", ("2001:db8::1",), 60),
        DnsRecordSet(WWW, "TXT", ("heritage=external-dns; owner=k3s", "ünquoted")),
    )
    assert not [entry for entry in caplog.records if entry.levelno >= logging.WARNING]


def test_the_most_specific_visible_zone_is_used(cloudflare: CloudflareStandIn, zones: DnsZones) -> None:
    cloudflare.add_zone("eu.example.com")
    cloudflare.add_zone("example.org")
    cloudflare.add_record(WWW, "A", "192.0.2.1")

    assert zones.records("www.eu.example.com") == ()
    assert zones.records("example.org") is None
    assert zones.records("notexample.com") is None
    with pytest.raises(ProviderFailed, match=r"sees no zone for example\.org"):
        zones.replace(DnsRecordSet("example.org", "A", MOVED.values))


def test_all_pages_are_read(cloudflare: CloudflareStandIn) -> None:
    for number in range(101):
        cloudflare.add_zone(f"zone{number}.test")
    for number in range(101):
        cloudflare.add_record(f"host{number}.zone100.test", "A", "192.0.2.1")

    assert len(open_zones(ACCOUNT).records("zone100.test") or ()) == 101


@pytest.mark.parametrize("settings", [{"proxied": True}, {"ttl": 60}, {"ttl": 1}], ids=str)
def test_only_the_value_changes(cloudflare: CloudflareStandIn, zones: DnsZones, settings: dict[str, object]) -> None:
    cloudflare.add_record(WWW, "A", "192.0.2.1", comment="shop", tags=["team:web"], **settings)
    cloudflare.add_record(WWW, "AAAA", "2001:db8::1")
    cloudflare.add_record("example.com", "A", "192.0.2.1")
    before, *others_before = cloudflare.records()

    zones.replace(MOVED)
    zones.replace(MOVED)

    after, *others_after = cloudflare.records()
    assert after == {**before, "content": "198.51.100.1", "modified_on": after["modified_on"]}
    assert others_after == others_before
    assert cloudflare.changes == [("PUT", WWW)]


@pytest.mark.parametrize(
    "record",
    [
        DnsRecordSet(WWW, "AAAA", ("2001:db8::1", "2001:db8::2"), proxied=True),
        DnsRecordSet("*.example.com", "A", ("192.0.2.1",), 60),
        DnsRecordSet("example.com", "CNAME", ("example.org",)),
        DnsRecordSet(WWW, "TXT", ("v=1; p=none",), 600),
    ],
    ids=lambda record: record.kind,
)
def test_a_set_is_created_and_deleted(zones: DnsZones, record: DnsRecordSet) -> None:
    zones.replace(record)
    assert zones.records(WWW) == (record,)

    zones.replace(DnsRecordSet(record.name, record.kind, ()))
    zones.replace(DnsRecordSet(record.name, record.kind, ()))
    assert zones.records(WWW) == ()


@pytest.mark.usefixtures("retry_clock")
@pytest.mark.parametrize("status", [429, 500, 503])
def test_an_interrupted_change_continues_and_the_name_always_resolves(
    cloudflare: CloudflareStandIn, zones: DnsZones, status: int
) -> None:
    for address in ("192.0.2.1", "192.0.2.2", "192.0.2.3"):
        cloudflare.add_record(WWW, "A", address, proxied=True)
    seen_values = []

    def fail_the_second_change(method: str) -> None:
        if method != "GET":
            seen_values.append(cloudflare.values(WWW, "A"))
        if method != "GET" and len(seen_values) == 2:
            raise Refusal(status, 971, "try again")

    cloudflare.before_request = fail_the_second_change
    zones.replace(MOVED)

    assert zones.records(WWW) == (DnsRecordSet(WWW, "A", MOVED.values, proxied=True),)
    assert all(seen_values)


def test_a_read_only_token_is_found_without_a_change(
    cloudflare: CloudflareStandIn, zones: DnsZones, monkeypatch: pytest.MonkeyPatch
) -> None:
    zones.require_write_access(WWW)

    monkeypatch.setenv("CLOUDFLARE_API_TOKEN", cloudflare.add_token(read_only=True))
    with pytest.raises(ProviderFailed, match=r"cannot change records in example\.com at cloudflare: Authentication"):
        open_zones(ACCOUNT).require_write_access(WWW)

    assert not cloudflare.changes


@pytest.mark.parametrize("token", ["revoked-token", "revoked-token\nwith a second line"])
def test_a_wrong_token_is_explained_and_not_shown(
    cloudflare: CloudflareStandIn, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, token: str
) -> None:
    monkeypatch.setenv("CLOUDFLARE_API_TOKEN", token)
    caplog.set_level(logging.DEBUG)

    with pytest.raises(ProviderFailed, match="cannot list the zones at cloudflare: Invalid") as failed:
        open_zones(ACCOUNT).records(WWW)

    assert "Edit zone DNS" in failed.value.hint
    assert "revoked-token" not in failed.value.message + caplog.text


def test_an_unreachable_provider_is_explained(cloudflare: CloudflareStandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLOUDFLARE_BASE_URL", "http://127.0.0.1:1")

    with pytest.raises(ProviderFailed, match="cannot list the zones at cloudflare: Connection refused") as failed:
        open_zones(ACCOUNT).records(WWW)

    assert "check the network" in failed.value.hint


def test_a_silent_provider_is_given_up(cloudflare: CloudflareStandIn) -> None:
    given_up = threading.Event()

    def hang(_method: str) -> None:
        given_up.wait()

    cloudflare.before_request = hang
    with pytest.raises(ProviderFailed, match=r"no answer within 0\.1 s"):
        open_zones(ACCOUNT, seconds=0.1).records(WWW)
    given_up.set()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_another_provider_keeps_the_rest_of_the_zone(tmp_path: Path) -> None:
    file = tmp_path / "example.com."
    file.write_text(ZONE_FILE)
    account = DnsAccount(provider="octodns_bind.ZoneFileProvider", options={"directory": str(tmp_path)})

    open_zones(account).replace(MOVED)

    written = dns.zone.from_file(str(file)).to_text()
    assert "www 90 IN A 198.51.100.1" in written
    assert "MX 10 mail.example.org." in written
    assert "192.0.2.1" not in written


@pytest.mark.parametrize(
    ("account", "message"),
    [
        (DnsAccount(provider="octodns_missing.Provider"), "cannot be loaded"),
        (DnsAccount(provider="octodns_bind.Rfc2136Provider"), "options do not fit .* 'host'"),
        (DnsAccount(provider="octodns_bind.Rfc2136Provider", options={"host": "127.0.0.1"}), "cannot list its zones"),
        (ACCOUNT.model_copy(update={"zones": [WWW]}), "does not exist"),
    ],
)
def test_a_wrong_account_is_explained(cloudflare: CloudflareStandIn, account: DnsAccount, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        open_zones(account).replace(MOVED)

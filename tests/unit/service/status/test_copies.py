"""The status of the locked copies, and the risk of having everything in one account."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from drkit.config.copy_section import CopyConfig
from drkit.config.model import Config
from drkit.service.status.assess import assess_status
from drkit.service.status.facts import CopyFacts
from drkit.service.status.model import AT_RISK, SAFE
from drkit.service.status.storage_location import check_one_account
from drkit.setup.checks.copies import wal_of_a_month
from drkit.vault.points.descriptor import LinkedArchive
from tests.support.builders import NOON, source
from tests.support.monitor.facts import GOOD_POINT, make_facts

DAY = timedelta(days=1)
BOX = {"url": "ssh://u1@u1.your-storagebox.de:23/./db", "passphrase": {"env": "X"}}
KEYS = {"access_key": {"env": "X"}, "secret_key": {"env": "X"}}
HETZNER = {"url": "https://fsn1.your-objectstorage.com/shop", **KEYS}
BACKBLAZE = {"url": "https://s3.eu-central-003.backblazeb2.com/shop", **KEYS}
VOLUME = source("volumes/blog/files", linked=LinkedArchive(repository="r", archive="a", archive_id="1"))


@pytest.mark.parametrize(
    ("settings", "verdict", "named"),
    [
        ({}, AT_RISK, "database/billing, volumes/blog/files"),
        ({"copies": {"near": HETZNER | {"volumes": True}}}, AT_RISK, "database/billing, volumes/blog/files"),
        ({"copies": {"far": BACKBLAZE}}, AT_RISK, "volumes/blog/files"),
        ({"copies": {"far": BACKBLAZE | {"volumes": True}}}, SAFE, ""),
        ({"vaults": {"databases": BOX | {"url": "ssh://borg@nas.example/./db"}}}, SAFE, ""),
        ({"cluster": {}}, SAFE, ""),
    ],
)
def test_everything_in_one_account_is_a_risk(settings: dict[str, Any], verdict: str, named: str) -> None:
    config = Config.model_validate({"cluster": {"token": {"env": "X"}}, "vaults": {"databases": BOX}, **settings})
    status = assess_status(make_facts(GOOD_POINT, one_account=tuple(check_one_account(config, [source(), VOLUME]))))
    expected = [f"the nodes and every backup of {named} are in one Hetzner account"] if named else []
    assert (status.verdict, [finding.message for finding in status.findings]) == (verdict, expected)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, ""),
        ({"error": "no route to host"}, "cannot be read: no route to host"),
        ({"copied": None}, "has no backups"),
        ({"copied": NOON - 2 * DAY}, "was last made"),
        ({"locked_until": NOON}, "has ended"),
    ],
)
def test_a_copy_must_be_readable_recent_and_locked(changes: dict[str, Any], reason: str) -> None:
    copy = CopyFacts(name="far", points=1, copied=NOON, locked_until=NOON + DAY, age_limit=DAY.total_seconds())
    status = assess_status(make_facts(GOOD_POINT, copies=(replace(copy, **changes),)))
    assert [reason in text for text in status.reasons] == ([True] if reason else [])


@pytest.mark.parametrize(("keep", "uploads"), [(30, 1), (10, 2), (2, 10)])
def test_the_estimate_counts_the_wal_that_is_copied_again(keep: int, uploads: int) -> None:
    ten_days = [source().replace(size=100, started=NOON - age * DAY) for age in range(1, 11)]
    assert wal_of_a_month(ten_days, keep * DAY, NOON) == 30 * 100 * uploads


@pytest.mark.parametrize(
    ("host", "region"),
    [
        ("s3.eu-central-003.backblazeb2.com", "eu-central-003"),
        ("s3.eu-central-1.amazonaws.com", "eu-central-1"),
        ("fsn1.your-objectstorage.com", "fsn1"),
        ("s3.example.org:9000", "us-east-1"),
    ],
)
def test_the_region_follows_the_endpoint(host: str, region: str) -> None:
    assert CopyConfig.model_validate({"url": f"https://{host}/shop", **KEYS}).signing_region == region


@pytest.mark.parametrize("url", ["s3://shop", "https://host", "https://key:secret@host/shop", "https://host/shop/../x"])
def test_other_addresses_are_refused(url: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        CopyConfig.model_validate({"url": url, **KEYS})

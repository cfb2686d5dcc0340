"""Copies whose locks have ended. The locks last seconds, and the real S3 server then lets the objects go."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

import pytest
from botocore.exceptions import ClientError

from drkit.backup.copies.run import CopyRequest, copy_backups
from drkit.common.clock import SystemClock
from drkit.common.progress import PlainReporter
from drkit.sources.postgres.wal import base_backups
from drkit.vault.site import Site, open_site
from tests.support.copied_site import add_copy
from tests.support.postgres.archived_server import Shop, shop
from tests.support.s3_servers import S3Bucket, S3Server, seaweedfs
from tests.support.waiting import until

__all__ = ["seaweedfs", "shop"]
pytestmark = pytest.mark.release


def copy_for_seconds(site: Site) -> None:
    """Copy under a lock that is shorter than ``drkit.yaml`` allows."""
    copies = {"offsite": site.config.copies["offsite"].model_copy(update={"keep": 15})}
    site = replace(site, config=site.config.model_copy(update={"copies": copies}))
    assert copy_backups(site, CopyRequest(), SystemClock(), PlainReporter()).copies["offsite"].items


def expire(bucket: S3Bucket, containing: str) -> None:
    """Remove versions as soon as their locks end. A lifecycle rule does that for each object on its own."""

    def is_removed() -> bool:
        for item in bucket.versions(containing):
            with suppress(ClientError):
                bucket.call("delete_object", Key=item["Key"], VersionId=item["VersionId"])
        return not bucket.versions(containing)

    assert bucket.versions(containing)
    until(is_removed, every=0.5)


def test_an_expired_base_backup_is_no_damage_if_a_newer_one_is_complete(
    shop: Shop, seaweedfs: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = seaweedfs.create_bucket()
    add_copy(shop.site, bucket, wal=True)
    shop.site.run("backup")
    site = open_site(shop.site.config)
    monkeypatch.setattr(base_backups, "BASE_INTERVAL", timedelta())
    base_backups.back_up_stream(replace(shop.archive, vaults=site.vaults), shop.stream)
    copy_for_seconds(site)
    old, new = sorted({item["Key"].partition(".000")[0] for item in bucket.versions(".base-")})

    expire(bucket, old)
    shop.site.run("verify", "--deep", "--from-vault", "offsite")
    expire(bucket, new)
    assert "or its WAL is missing" in shop.site.run("verify", "--deep", "--from-vault", "offsite", expect=13).out

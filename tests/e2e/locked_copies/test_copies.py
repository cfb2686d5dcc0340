"""Locked copies with real Borg, PostgreSQL and S3 servers. The attacker is in ``tests/security``."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from drkit.backup.copies.run import CopyRequest, copy_backups
from drkit.backup.create_point import create_point
from drkit.backup.verify.run import VerifyRequest, verify
from drkit.common.clock import SystemClock
from drkit.common.errors import NOT_SAFE
from drkit.common.progress import PlainReporter
from drkit.service.status.run import read_status
from drkit.sources.interfaces.source import Source
from drkit.sources.kinds import KINDS
from drkit.sources.postgres.wal.base_backups import back_up_stream
from drkit.vault.copies.index import PIECE_BYTES
from drkit.vault.site import open_site
from drkit_lab.ports import free_port
from drkit_lab.postgres import LabPostgres
from tests.support.clocks import ManualClock
from tests.support.copied_site import add_copy
from tests.support.every_kind import every_kind
from tests.support.guide_reader import fill_in
from tests.support.hollow.admin import drkit
from tests.support.postgres.archived_server import Shop, shop
from tests.support.recovery_key import CREATE_KEY, create_recovery_key
from tests.support.runbooks import guide
from tests.support.s3_servers import S3Bucket, S3Server, garage, seaweedfs
from tests.support.site import PASSPHRASE, Site, finish
from tests.support.tcp_proxy import cutting_proxy
from tests.support.toy_kind import Notes, NoteSource
from tests.support.vault import borg_segments
from tests.support.volume_site import SOURCE, create_unusual_files, snapshot, volume_site
from tests.support.waiting import next_second, until

__all__ = ["garage", "seaweedfs", "shop"]


@pytest.fixture
def bucket(seaweedfs: S3Server) -> S3Bucket:
    return seaweedfs.create_bucket()


def purchases(site: Site, database: str) -> int:
    """Return the rows that a restore has loaded, and drop its database."""
    with site.connect(database) as connection:
        ((count,),) = connection.execute("select count(*) from purchase")
    with site.connect("postgres") as connection:
        connection.execute(f"drop database {database}")
    return int(count)


def checks(site: Site, expect: int = 0) -> dict[str, tuple[str, str]]:
    report = site.run("setup", "check", "--json", expect=expect).json()
    return {item["subject"]: (item["severity"], item["message"]) for item in report["checks"]}


def copy_findings(site: Site) -> list[str]:
    findings = site.run("status", "--json", expect=NOT_SAFE).json()["findings"]
    return [item["message"] for item in findings if item["subject"].startswith("copy/")]


@pytest.mark.hours
def test_the_guide_then_a_restore_without_the_vault(
    site: Site, small_database: str, absent_database: Callable[..., str], bucket: S3Bucket
) -> None:
    page = fill_in(guide("copies"), {"https://s3.eu-central-003.backblazeb2.com/my-bucket": bucket.url})
    target = absent_database()
    site.write({"shop": small_database}, targets={"shop": target}, extra_yaml=page.settings[0])
    site.environment |= {"S3_ACCESS_KEY": bucket.server.access_key, "S3_SECRET_KEY": bucket.server.secret_key}
    site.run("backup")
    key = create_recovery_key(site)
    assert copy_findings(site) == ["the copy offsite has no backups"]

    output = " ".join(site.run_block(page.blocks[0]).out.split())
    assert re.search(r"a month stores about [\d.]+ .B before compression \(30 × ", output)
    assert "no lifecycle rule removes old copies" in output
    assert "everything is intact" in output
    assert copy_findings(site) == []
    for item in bucket.versions("shop/"):
        version = {"Key": item["Key"], "VersionId": item["VersionId"]}
        lock = bucket.call("get_object_retention", **version)["Retention"]
        days = round((lock["RetainUntilDate"] - item["LastModified"]).total_seconds() / 86400)
        assert (lock["Mode"], days) == ("COMPLIANCE", 1 if "lock-test" in item["Key"] else 30)
        assert "lock-test" in item["Key"] or bucket.call("get_object", **version)["Body"].read().startswith(
            (b"age-encryption.org/v1", b"-----BEGIN AGE")
        )
    assert [item["sent"] for item in site.run("backups", "copy", "--json").json()["copies"]["offsite"]["items"]] == [
        0,
        0,
    ]

    shutil.rmtree(site.vault)
    bucket.destroy()
    restored = site.run("restore", "--to", "spare")
    assert "drkit reads from copy offsite" in restored.err
    assert "from copy offsite;" in restored.out
    assert purchases(site, target) == 2000

    # The key has the bucket's address, but no access key.
    shutil.rmtree(site.path / "vault-recovery")
    blank = Site(site.path / "blank", site.postgres, forked=True)
    blank.path.mkdir()
    restore = ("restore", f"--recovery-key={key}", "--to=spare")
    assert "AWS_ACCESS_KEY_ID" in blank.run(*restore, expect=10).err
    blank.environment = {
        "AWS_ACCESS_KEY_ID": bucket.server.access_key,
        "AWS_SECRET_ACCESS_KEY": bucket.server.secret_key,
    }
    blank.run(*restore)
    assert purchases(site, target) == 2000


@pytest.mark.slow
def test_a_bucket_that_does_not_lock_is_refused(
    site: Site, small_database: str, garage: S3Server, seaweedfs: S3Server
) -> None:
    site.write({"shop": small_database})
    add_copy(site, garage.create_bucket())
    severity, message = checks(site, expect=16)["copy offsite"]
    assert (severity, message.partition(") ")[2]) == ("error", "accepted a lock, but deleted the version")

    site.write({"shop": small_database})
    add_copy(site, seaweedfs.create_bucket())
    assert checks(site)["copy offsite"][1].startswith("the bucket refused to delete a locked version")

    unlocked = seaweedfs.create_bucket(lock=False)
    site.write({"shop": small_database})
    add_copy(site, unlocked)
    site.run("backup")
    assert "Object Lock" in site.run("backups", "copy", expect=16).err
    assert unlocked.versions(".age") == []


@pytest.mark.hours
def test_init_adds_a_bucket_only_if_it_locks(site: Site, small_database: str, seaweedfs: S3Server) -> None:
    site.environment |= {
        "DATABASE_URL": site.postgres.address(small_database),
        "BUCKET_URL": seaweedfs.create_bucket(lock=False).url,
        "BUCKET_ACCESS_KEY": seaweedfs.access_key,
        "BUCKET_SECRET_KEY": seaweedfs.secret_key,
    }
    assert "Object Lock" in site.run("init", "--database", "shop", expect=3).out
    assert not list(site.path.rglob("*secret?key"))

    site.environment["BUCKET_URL"] = seaweedfs.create_bucket().url
    result = site.run("init")
    assert "copied to offsite, under a lock" in result.out
    assert seaweedfs.secret_key not in result.out + result.err


@pytest.mark.hours
def test_a_volume_continues_after_interruptions_and_comes_back_with_its_metadata(
    tmp_path: Path, bucket: S3Bucket
) -> None:
    with volume_site(tmp_path) as volume, cutting_proxy(bucket.server.port) as proxy:
        url = f"http://127.0.0.1:{proxy.port}/{bucket.name}/a/prefix"
        volume.configure(copies={"offsite": bucket.settings(tmp_path, url=url, volumes=True)})
        create_unusual_files(volume.root)
        (volume.root / "large").write_bytes(os.urandom(2 * PIECE_BYTES))
        expected = snapshot(volume.root)
        digest = (volume.root / "large").read_bytes()
        volume.back_up()
        drkit(*CREATE_KEY, "--config", str(volume.site.file))
        indexes = bucket.versions("/index/")
        pieces = bucket.versions("/data/")

        proxy.cut_after(PIECE_BYTES + PIECE_BYTES // 4)
        first = copy_backups(volume.site, CopyRequest(), SystemClock(), PlainReporter()).copies["offsite"]
        assert [item.subject for item in first.items] == ["configuration"]
        assert first.errors[0].transient
        stored = [version for version in bucket.versions("/data/") if version not in pieces]
        assert stored
        assert bucket.versions("/index/") == indexes

        proxy.heal()
        second = copy_backups(volume.site, CopyRequest(), SystemClock(), PlainReporter()).copies["offsite"]
        assert second.errors == []
        (item,) = (item for item in second.items if item.sent)
        assert item.sent < 2 * PIECE_BYTES - sum(version["Size"] for version in stored) + 1_000_000
        assert len(bucket.versions("/data/")) == len({version["Key"] for version in bucket.versions("/data/")})

        for directory in ("vault", "vault-volumes"):
            shutil.rmtree(tmp_path / directory)
        bucket.destroy()
        volume.lose_files()
        backups = volume.site.list_backups("")
        assert [source.name for source in backups.catalog.find("latest").complete_sources] == [SOURCE]
        volume.site = volume.site.reading_from(backups.vaults)
        cuts = proxy.cuts
        proxy.cut_once_after(PIECE_BYTES // 2, downstream=True)
        volume.load()
        assert proxy.cuts == cuts + 1
        assert (snapshot(volume.root), (volume.root / "large").read_bytes()) == (expected, digest)
        assert proxy.forwarded < 2 * PIECE_BYTES + 2_000_000


@pytest.mark.hours
def test_a_database_is_recovered_to_a_time_from_the_copy_alone(shop: Shop, bucket: S3Bucket) -> None:
    site = shop.site
    add_copy(site, bucket, wal=True)
    site.run("backup")
    assert "of WAL)" in checks(site)["size of copy offsite"][1]
    assert "no recovery key" in site.run("backups", "copy", expect=16).err
    assert (base := bucket.versions(".base-"))
    good = shop.write("good")
    shop.write("bad")
    site.run("backup")
    site.run("setup", "schedule", "once", "copy-wal")
    assert len(bucket.versions(".base-")) == len(base)

    shop.crash()
    for directory in ("vault", "vault-wal", "state", "cache"):
        shutil.rmtree(site.path / directory)
    bucket.destroy()
    site.run("restore", "--to", "spare", "--at", good.isoformat())
    assert shop.restored() == ["good"]
    site.run("restore", "--to", "spare", "--from-vault", "offsite")
    assert shop.restored() == ["good", "bad"]
    verified = site.run("verify", "--deep", "--from-vault", "offsite", "--verbose")
    assert "ok    point-in-time recovery of shop" in verified.out


@pytest.fixture
def copied(site: Site, small_database: str, absent_database: Callable[..., str], bucket: S3Bucket) -> tuple[str, str]:
    """Back up and copy a database, and return the id of the point and the name of the restore's target."""
    target = absent_database()
    with site.connect(small_database) as connection:  # several chunks of Borg, and several pieces
        connection.execute("create table bulk as select repeat(md5(g::text), 4) from generate_series(1, 200000) g")
    site.write({"shop": small_database}, targets={"shop": target})
    add_copy(site, bucket)
    point = site.run("backup", "--json").json()["id"]
    create_recovery_key(site)
    site.run("backups", "copy")
    return point, target


@pytest.mark.hours
def test_a_damaged_or_replaced_archive_is_read_from_the_copy(site: Site, copied: tuple[str, str]) -> None:
    _, target = copied
    assert "offsite" not in site.run("restore", "--to", "spare").err
    assert purchases(site, target) == 2000

    large = [chunk for chunk in borg_segments.chunks(site.vault) if len(chunk.entry) > 50_000]
    assert len(large) > 2
    large[-2].flip_bit()
    assert "drkit reads from copy offsite" in site.run("restore", "--to", "spare").err
    assert purchases(site, target) == 2000

    (archive,) = (name for name in site.archives() if "database-shop" in name)
    site.borg("delete", "--force", f"::{archive}")
    site.borg("create", f"::{archive}", "drkit.yaml")
    assert "drkit reads from copy offsite" in site.run("restore", "--to", "spare").err
    assert purchases(site, target) == 2000


@pytest.mark.hours
def test_a_restore_asks_before_it_takes_a_copy_that_may_be_older(
    site: Site, copied: tuple[str, str], bucket: S3Bucket
) -> None:
    point, target = copied
    newer = site.run("backup", "--json").json()["id"]
    shutil.rmtree(site.vault)
    assert f"({newer}) is missing" in site.run("restore", "--to", "spare", expect=16).err
    assert "copy offsite has backups" in site.run("status", "--html", "status.html", expect=10).err
    assert "only the copy offsite has backups" in (site.path / "status.html").read_text()

    for directory in ("state", "cache"):
        shutil.rmtree(site.path / directory)
    site.config.write_text(site.config.read_text().replace('"vault"', f'"ssh://127.0.0.1:{free_port()}/./vault"'))
    assert "if the vault is lost: --from-vault offsite" in site.run("restore", "--to", "spare", expect=16).err
    assert site.run("restore", "--to", "spare", "--from-vault", "offsite", "--json").json()["point"] == point
    assert purchases(site, target) == 2000

    (site.path / "copies.key").unlink()
    assert "has copies that it opens" in site.run("backups", "copy", expect=12).err
    site.config.write_text(site.config.read_text().replace(bucket.name, "no-such-bucket"))
    assert "NoSuchBucket" in site.run("restore", "--to", "spare", expect=10).err


@pytest.mark.hours
def test_a_healthy_vault_decides_which_points_exist(site: Site, copied: tuple[str, str], bucket: S3Bucket) -> None:
    first, target = copied
    second = site.run("backup", "--json").json()["id"]
    site.run("backups", "copy")
    site.run("backups", "drop", second, "--confirm", "shop")
    assert [point["id"] for point in site.points()] == [first]
    listed = site.run("backups", "list", "--from-vault", "offsite", "--json").json()["points"]
    assert [point["id"] for point in listed] == [second, first]

    site.config.write_text(site.config.read_text().replace(f":{bucket.server.port}/", f":{free_port()}/"))
    assert "copy offsite" in site.run("restore", "--to", "spare").err
    assert purchases(site, target) == 2000
    assert "cannot be read" in copy_findings(site)[0]


@pytest.mark.hours
def test_verification_finds_what_the_provider_has_lost(site: Site, copied: tuple[str, str], bucket: S3Bucket) -> None:
    point, _ = copied
    bucket.call("put_object", Key="shop/index/planted.gz.age", Body=b"not an index")
    result = site.run("verify", "--deep", "--verbose")
    assert f"ok    {point} in copy offsite" in result.out
    assert "ignored: copy offsite: shop/index/planted.gz.age is damaged" in result.err

    bucket.lose(bucket.versions("database-shop")[1]["Key"])
    assert "names missing objects: shop/" in site.run("verify", expect=13).out
    assert "FAIL  database/shop in copy" in site.run("verify", "--deep", "--from-vault", "offsite", expect=13).out
    site.run("backups", "copy")
    assert "ok    database/shop in copy" in site.run("verify", "--deep", "--verbose", "--from-vault", "offsite").out
    assert "names missing objects" in site.run("verify").err
    bucket.lose(bucket.versions("index/2")[-1]["Key"])
    assert "is missing or damaged" in site.run("verify", expect=13).out


@pytest.mark.hours
def test_a_killed_copy_continues_and_shows_no_secret(site: Site, copied: tuple[str, str], bucket: S3Bucket) -> None:
    point = site.run("backup", "--json").json()["id"]
    journals = site.path / "state/drkit/copies"

    child = site.start("backups", "copy")
    until(lambda: any(file.stat().st_size for file in journals.glob("*/*.upload")), every=0.001)
    child.kill()
    finish(child)
    (finished, *_) = (json.loads(line)["piece"] for line in next(journals.glob("*/*.upload")).read_text().splitlines())

    result = site.run("backups", "copy", "--verbose", "--debug")
    assert point in finished["key"]
    assert [item["VersionId"] for item in bucket.versions(finished["key"])] == [finished["version"]]

    secrets = (bucket.server.secret_key, (site.path / "copies.key").read_text().strip(), PASSPHRASE)
    files = [file for name in ("state", "cache") for file in (site.path / name).rglob("*") if file.is_file()]
    texts = [result.out, result.err, *(file.read_text(errors="replace") for file in files)]
    assert not any(secret in text for secret in secrets for text in texts)

    site.run("verify", "--deep", "--from-vault", "offsite")


@pytest.mark.hours
def test_check_reads_the_lifecycle_rule(site: Site, small_database: str, bucket: S3Bucket) -> None:
    site.write({"shop": small_database})
    add_copy(site, bucket)
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 30}}
    complete = rule | {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    for rules, severity in (
        ([rule], "warning"),
        ([complete | {"Filter": {"And": {"Prefix": "logs/", "ObjectSizeGreaterThan": 1}}}], "warning"),
        ([complete | {"Filter": {"Tag": {"Key": "temporary", "Value": "true"}}}], "warning"),
        ([complete], "ok"),
    ):
        bucket.call("put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": rules})
        assert checks(site)["lifecycle of copy offsite"][0] == severity


@pytest.mark.hours
def test_volumes_are_left_out_unless_requested_and_an_old_lock_is_replaced(
    tmp_path: Path, bucket: S3Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(KINDS, Notes.name, Notes(tmp_path))
    with volume_site(tmp_path) as volume:
        volume.configure(copies={"offsite": bucket.settings(tmp_path)})
        (volume.root / "file").write_text("content")
        sources: list[Source] = [volume.cluster.source(volume.node), NoteSource("notes/list", volume.root / "file")]
        create_point(volume.site, sources, SystemClock(), PlainReporter())

        clock = ManualClock(datetime.now(UTC))
        for hours, is_sent in ((0, True), (1, False), (24, True)):
            clock.advance(hours=hours)
            (item,) = copy_backups(volume.site, CopyRequest(), clock, PlainReporter()).copies["offsite"].items
            assert bool(item.sent) is is_sent
        assert bucket.versions("volumes") == []

        shutil.rmtree(tmp_path / "vault")
        for vault in ("", "offsite"):
            point = volume.site.list_backups(vault).catalog.find("latest")
            assert (point.missing_sources, len(point.complete_sources)) == ((SOURCE,), 1)


@pytest.mark.hours
def test_a_recent_copy_does_not_hide_a_source_that_it_is_missing(
    tmp_path: Path, bucket: S3Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    def risks() -> list[str]:
        status, _ = read_status(volume.site, PlainReporter())
        return [finding.message for finding in status.findings if finding.subject == "copy/offsite"]

    monkeypatch.setitem(KINDS, Notes.name, Notes(tmp_path))
    with volume_site(tmp_path) as volume:
        (volume.root / "file").write_text("content")
        sources: list[Source] = [volume.cluster.source(volume.node), NoteSource("notes/list", volume.root / "file")]
        create_point(volume.site, sources, ManualClock(datetime.now(UTC) - timedelta(days=3)), PlainReporter())
        sources.append(NoteSource("notes/too-new-to-be-late", volume.root / "file"))
        volume.configure(copies={"offsite": bucket.settings(tmp_path)})
        copy_backups(volume.site, CopyRequest(), SystemClock(), PlainReporter())
        create_point(volume.site, sources, SystemClock(), PlainReporter())
        assert risks() == []
        volume.configure(copies={"offsite": bucket.settings(tmp_path, volumes=True)})
        assert risks() == [f"the copy offsite has no recent backup of {SOURCE}"]
        copy_backups(volume.site, CopyRequest(), SystemClock(), PlainReporter())
        assert risks() == []


@pytest.mark.hours
def test_every_kind_of_source_is_verified_from_the_copy_alone(
    tmp_path: Path,
    postgres: LabPostgres,
    database: Callable[..., str],
    bucket: S3Bucket,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("UNUSED", PASSPHRASE)
    with every_kind(tmp_path, postgres, database(), "unused") as world:
        file = world.site.file
        copies = {"offsite": bucket.settings(tmp_path, volumes=True)}
        file.write_text(json.dumps({**json.loads(file.read_text()), "copies": copies}))
        site = open_site(file)

        create_point(site, world.sources(), SystemClock(), PlainReporter())
        copy_backups(site, CopyRequest(), SystemClock(), PlainReporter())

        for directory in ("cluster", "cluster-volumes", "databases", "XDG_STATE_HOME", "XDG_CACHE_HOME"):
            shutil.rmtree(tmp_path / directory)
        bucket.destroy()
        report = verify(site, VerifyRequest(deep=True, from_vault="offsite"), PlainReporter())

    assert report.failures == []
    assert {f"{example.source} in copy offsite" for example in world.examples.values()} <= {
        item.subject for item in report.findings if item.severity == "ok"
    }


@pytest.mark.hours
def test_a_missing_base_backup_does_not_hold_up_the_wal(shop: Shop, bucket: S3Bucket) -> None:
    site = shop.site
    add_copy(site, bucket, wal=True)
    site.run("backup")
    (base,) = (name for name in site.archives() if ".base-" in name)
    site.borg("delete", f"::{base}")
    assert f"{base} is missing" in site.run("backups", "copy", "--only-wal", expect=15).err
    assert bucket.versions(".wal-")
    assert len(bucket.versions("/index/")) == 1


@pytest.mark.hours
def test_a_gap_in_the_vaults_wal_names_the_copy_before_any_loss(shop: Shop, bucket: S3Bucket) -> None:
    site = shop.site
    add_copy(site, bucket, wal=True)
    site.run("backup")
    archive = replace(shop.archive, vaults=open_site(site.config).vaults)
    for note in "abc":
        shop.write(note, switch=True)
        next_second()  # within a second, ids have a random order, and the copy could look newer than the vault
        back_up_stream(archive, shop.stream)
    create_recovery_key(site)
    site.run("backups", "copy")
    shop.crash()

    # One call can store two batches within a second, and either may have the highest id.
    names = [record.name for record in archive.read().records]
    *_, before_the_end = (name for name in names if name not in {max(names), names[-1]})
    site.borg("delete", f"{site.path}/vault-wal::{before_the_end}")

    assert "--from-vault offsite" in site.run("restore", "--to", "spare", expect=15).err
    site.run("restore", "--to", "spare", "--from-vault", "offsite")
    assert shop.restored() == ["a", "b", "c"]

"""What a later version of drkit has stored gets a clear error, and is left as it is."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from drkit.common import formats
from drkit.config.loader import update_config
from tests.support.copied_site import add_copy
from tests.support.postgres.archived_server import Shop, shop
from tests.support.recovery_key import create_recovery_key, published_versions
from tests.support.s3_servers import S3Server, seaweedfs
from tests.support.site import Site

__all__ = ["seaweedfs", "shop"]

pytestmark = pytest.mark.hours

NEWER = "a newer drkit has written"
_LATER_DRKIT = """
import sys
from drkit.common import formats

for name in {names!r}:
    setattr(formats, name, formats.StoredFormat(version=getattr(formats, name).version + 1))

del sys.argv[0]
from drkit.cli.main import main
main()
"""


def later_version(site: Site, *names: str) -> Site:
    """Return the site on another machine, whose drkit writes the next version of these formats."""
    wrapper = (sys.executable, "-c", _LATER_DRKIT.format(names=names))
    return replace(site, wrapper=wrapper, environment={"XDG_STATE_HOME": str(site.path / "later")})


def test_unreadable_record_stops_pruning_but_not_backups(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    [record] = site.path.glob("state/drkit/vaults/*.archives.json")
    record.write_text('{"archives": "{}"}')

    assert record.name in site.run("backups", "prune", expect=16).err
    assert record.name in site.run("verify").err
    assert record.name in site.run("backup").err

    # The backup has started a new record, which knows nothing of earlier deletions.
    assert "drkit status accept state" in site.run("backups", "prune", expect=16).err
    status = site.run("status", "--json", expect=24).json()
    assert record.name in str(status["reasons"])
    site.run("status", "accept", "state", "--confirm", status["cluster"])
    site.run("backups", "prune", "--plan")


def test_state_of_a_newer_version_is_refused_and_left_alone(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    version = site.path / "state/drkit/version"
    version.parent.mkdir(parents=True, exist_ok=True)
    version.write_text(str(formats.STATE.version + 1))

    for command in ("backup", "status"):
        assert NEWER in site.run(command, expect=16).err
    assert list(version.parent.iterdir()) == [version]


def test_newer_point_and_configuration_are_reported_and_left_alone(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    key = create_recovery_key(site)
    later_version(site, "POINT", "CONFIGURATION").run("backup")

    sealed = published_versions(site)
    archives = set(site.archives())

    assert NEWER in site.run("extract", "--output=out", expect=16).err
    assert "upgrade drkit" in site.run("setup", "keys", "open", f"--recovery-key={key}", "--output=keys", expect=16).err

    warnings = site.run("backup").err
    assert f"{NEWER} a summary" in warnings
    assert f"{NEWER} a record of the kind configuration" in warnings

    for command in ("backups prune", "verify", "setup keys publish", "setup keys rotate passphrase databases"):
        assert NEWER in site.run(*command.split(), expect=16).err, command

    assert published_versions(site) == sealed
    assert archives < set(site.archives())


def test_older_point_is_restored_only_on_request_beside_a_newer_one(shop: Shop) -> None:
    site = shop.site
    update_config(site.config, {("databases", 0, "continuous"): False})
    known = site.run("backup", "--json").json()["id"]

    later_version(site, "POINT").run("verify", "--deep")
    assert f"{NEWER} a record of the kind verified" in site.run("backups", "prune", expect=16).err

    later_version(site, "POINT").run("backup")
    assert NEWER in str(site.run("status", "--json", expect=24).json()["reasons"])
    assert "upgrade drkit" in site.run("restore", "--to=spare", expect=16).err
    site.run("restore", "--to=spare", f"--point={known}")


def test_newer_wal_and_copy_are_reported_and_left_alone(shop: Shop, seaweedfs: S3Server) -> None:
    site = shop.site
    add_copy(site, seaweedfs.create_bucket())
    create_recovery_key(site)
    site.run("backup")

    shop.write("only a later version reads this")
    later = replace(later_version(site, "WAL", "COPY"), environment={})
    later.run("backup")
    later.run("backups", "copy")

    assert NEWER in site.run("extract", "--from-vault=offsite", "--output=out", expect=16).err
    assert NEWER in site.run("verify", expect=13).out
    assert f"{NEWER} a record of the kind wal" in site.run("restore", "--to=spare", expect=15).err

    site.run("status", "accept", "missing/wal", "--confirm=shop")
    assert NEWER in site.run("backups", "prune", expect=16).err

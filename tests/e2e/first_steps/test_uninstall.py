"""``drkit uninstall`` on real SSH servers and a real PostgreSQL: nothing is left, and the recovery key restores."""

from __future__ import annotations

import getpass
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.cluster.nodes.owner_keys import KEY_COMMENT
from drkit.cluster.nodes.runtime import DIRECTORIES
from drkit.config.loader import load_config, update_config
from drkit.setup.changes import SetupRecord, setup_record
from drkit_lab.storage_box_server import run_storage_box
from tests.support.hollow.owner import network, owner, public_key_of, take_key
from tests.support.hollow.servers import HollowNetwork
from tests.support.hollow.shop import FIRST_SERVER, deploy_shop
from tests.support.postgres.archived_server import Shop, shop
from tests.support.recovery_key import take_recovery_key
from tests.support.site import Site

__all__ = ["network", "owner", "shop"]

pytestmark = pytest.mark.hours

KEYS = "/root/.ssh/authorized_keys"
LEASE = {
    "apiVersion": "coordination.k8s.io/v1",
    "kind": "Lease",
    "metadata": {"name": "drkit", "namespace": "kube-system"},
}


def files_below(*directories: Path) -> list[str]:
    return sorted(str(path) for directory in directories for path in directory.rglob("*") if not path.is_dir())


def left(site: Site, *options: str) -> dict[str, str]:
    changes = site.run("uninstall", "--json", *options, expect=3).json()["changes"]
    return {change["host"] or change["place"]: change["reason"] for change in changes if change["outcome"] == "left"}


@pytest.mark.release
def test_database_and_storage_box_are_cleaned_and_a_second_setup_stays(shop: Shop, tmp_path: Path) -> None:
    site = shop.site
    site.config.unlink()
    shop.write("before")
    shop.sql("alter system reset max_slot_wal_keep_size", "select pg_reload_conf()")
    site.environment["DATABASE_URL"] = shop.server.address("shop")
    directory = site.path / ".config/drkit"

    with run_storage_box(tmp_path) as box:
        site.wrapper = ("ssh-agent", "sh", "-ec", f'ssh-add -q {box.full_key}; exec "$@"', "sh")
        account = f"ssh://{getpass.getuser()}@127.0.0.1:{box.port}"
        access = (f"--trust-host-key={box.fingerprint()}", "--upload-keys")
        other = "--config=other/drkit.yaml"
        site.run("init", "--database=other", f"--vault={account}/./other", other, *access)
        other_keys = box.authorized_keys.read_text()

        announced = site.run("init", "--database=shop", f"--vault={account}/./shop", *access).out
        assert "drkit will add:" in announced
        start_archiving(shop, directory / "drkit.yaml")
        (directory / "id_mine").write_text("the user's own")

        assert "a replication slot" in site.run("uninstall", "--plan").out
        assert "--confirm shop" in site.run("uninstall", expect=2).err
        assert shop.sql("select count(*) from pg_replication_slots") == 1

        # The key's file beside the configuration is no copy of the user.
        (unstored,) = directory.glob("*.recovery-key")
        assert list(left(site, "--confirm=shop", "--give-up")) == ["this machine"]
        assert "store the recovery key" in left(site, "--confirm=shop", f"--recovery-key={unstored}")["this machine"]
        assert shop.sql("select count(*) from pg_replication_slots") == 0
        assert shop.sql("show max_slot_wal_keep_size") == "-1"

        others_key = take_recovery_key(site.path / "other", site.path / "other")
        site.run("uninstall", "--confirm=shop", f"--recovery-key={others_key}", expect=12)

        key = take_recovery_key(directory, site.path)
        assert "drkit is removed from shop" in site.run("uninstall", "--confirm=shop", f"--recovery-key={key}").out
        assert "nothing to remove" in site.run("uninstall", f"--config={directory}/drkit.yaml").out
        assert files_below(directory) == [str(directory / "id_mine")]
        assert not [path for path in files_below(site.path / "state", site.path / "cache") if "/shop" in path]

        added = box.authorized_keys.read_text().removeprefix(other_keys).splitlines()
        assert [line for line in added if "--append-only" not in line] == []
        site.run("backups", "prune", other)
        site.run("verify", other)

        blank = replace(site, path=site.path / "blank", wrapper=())
        blank.path.mkdir()
        blank.run("setup", "keys", "open", f"--recovery-key={key}", "--output=opened")
        blank.run("verify", "--deep", "--config=opened/drkit.yaml")


def start_archiving(shop: Shop, file: Path) -> None:
    """Do what ``drkit init`` does where systemd can run the archiver."""
    update_config(file, {("databases", 0, "continuous"): True})
    shop.configure("max_slot_wal_keep_size", "1GB")

    config = load_config(file)
    setup_record(config).write(SetupRecord(slot_limits=config.databases))
    shop.site.run("backup")


def test_cluster_is_cleaned_despite_a_lost_machine_and_comes_back(owner: Site, network: HollowNetwork) -> None:
    server, spare = map(network.boot, ("server", "spare"))
    server.start_k3s(FIRST_SERVER)
    deploy_shop(owner, [server])

    directory = owner.path / ".config/drkit"
    (owner.path / "kubeconfig").write_text(server.kubeconfig())
    options = ("--no-input", "--kubeconfig=kubeconfig", "--external-schedule", "--offsite", "--no-traffic")
    owner.run("init", *options, f"--vault={directory}/backups", f"--spare={spare.address}")
    key = take_key(owner, owner.path)
    server.apply(LEASE)

    # All tests share the runtime that is mounted there.
    for machine in (server, spare):
        machine.run(f"umount {DIRECTORIES[0]} && touch {DIRECTORIES[0]}/python")
    assert KEY_COMMENT in server.run(f"cat {KEYS}; ls /var/cache/drkit/*")

    uninstall = ("--confirm=k3s", f"--recovery-key={key}")
    spare.run("systemctl stop ssh")
    assert list(left(owner, *uninstall)) == [spare.address, "this machine"]
    spare.run("systemctl start ssh")
    owner.run("uninstall", *uninstall)

    for machine in (server, spare):
        assert machine.run(f"cut -d ' ' -f 1,2 {KEYS}").split() == public_key_of(owner).split()
        assert "drkit" not in machine.run("ls /var/cache")
    assert "drkit" not in server.objects("leases --namespace=kube-system")
    assert [path.name for path in directory.iterdir()] == ["backups"]
    assert files_below(owner.path / "state", owner.path / "cache") == []

    server.lose()
    owner.run("restore", f"--recovery-key={key}", "--confirm=k3s")
    assert "shop" in spare.objects("namespaces")

    # This machine has its settings from the recovery key, and the cluster is the rebuilt one.
    recovered = directory / "k3s-1/drkit.yaml"
    assert str(recovered) in owner.run("uninstall", expect=2).err
    assert "only kubeconfig" in owner.run("uninstall", f"--config={recovered}", *uninstall).out
    assert spare.run(f"cut -d ' ' -f 1,2 {KEYS}").split() == public_key_of(owner).split()
    assert [path.name for path in recovered.parent.iterdir()] == ["restored"]

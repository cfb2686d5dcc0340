"""Prune detects tampering with an append-only Storage Box before the damage becomes permanent."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from drkit_lab.storage_box_server import BorgServer, run_borg_server
from tests.support.runbooks import pages
from tests.support.site import BORG, PASSPHRASE, Site
from tests.support.vault.retention import KEEP_ONE_DAY

pytestmark = pytest.mark.slow


REPOSITORY = "db"
PAGE = pages()["archives-missing"]


@dataclass
class AppendOnlySite:
    """A site that backs up with an append-only key and prunes with a separate key."""

    site: Site
    box: BorgServer

    @property
    def repository(self) -> Path:
        """The repository's directory on the Storage Box."""
        return self.box.storage / REPOSITORY

    @property
    def attacker_state(self) -> Path:
        """The base directory of the attacker's Borg."""
        return self.site.path / "thief"

    def attacker_borg(self, *words: str, content: bytes = b"") -> str:
        """Run Borg with the key and passphrase stolen from the backup machine."""
        rsh = f"ssh -F none -i {self.box.key} -o UserKnownHostsFile={self.box.known_hosts} -o BatchMode=yes"
        env = {**self.site.env(), "BORG_PASSPHRASE": PASSPHRASE, "BORG_RSH": rsh}
        env |= {"BORG_REPO": self.box.url(REPOSITORY), "BORG_BASE_DIR": str(self.attacker_state)}
        result = subprocess.run([BORG, *words], env=env, input=content, capture_output=True, timeout=60, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout.decode()

    def archives(self, point: str) -> list[str]:
        return [name for name in self.attacker_borg("list", "--short").split() if f".{point}." in name]

    def delete(self, *names: str) -> None:
        """Delete archives as the attacker."""
        self.attacker_borg("delete", "::" + names[0], *names[1:])

    def backup(self) -> str:
        """Run a backup and return the id of its recovery point."""
        return str(self.site.run("backup", "--scheduled", "--json").json()["point"]["id"])

    def segment_files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in (self.repository / "data").rglob("*") if path.is_file()}

    def assert_prune_refuses(self) -> str:
        """Assert that prune exits with 13 and changes nothing. Return its error message."""
        before = self.segment_files()
        result = self.site.run("backups", "prune", "--json", expect=13)
        assert self.segment_files() == before
        error = result.json()["error"]
        assert "transactions" in error["hint"]
        assert "drkit restore runbook archives-missing" in error["hint"]
        return str(error["message"])

    def run_block(self, text: str, last: int, status: int) -> str:
        """Run a runbook block with ``$REPO`` and ``$LAST``, the last good transaction, set."""
        env = {**self.site.env(), "REPO": str(self.repository), "LAST": str(last), "CLUSTER": "shop"}
        env["PATH"] = f"{Path(BORG).parent}:{env['PATH']}"
        result = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", text],
            env=env,
            cwd=self.site.path,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert result.returncode == status, f"{text}{result.stdout}\n{result.stderr}"
        return result.stdout


@pytest.fixture
def append_only(site: Site, small_database: str, lab_directory: Path) -> Iterator[AppendOnlySite]:
    directory = Path(tempfile.mkdtemp(prefix="append-", dir=lab_directory))
    with run_borg_server(directory, append_only=True) as box:
        ssh = f"{{key: {box.key}, prune_key: {box.full_key}, known_hosts: {box.known_hosts}}}"
        site.write({"shop": small_database}, url=box.url(REPOSITORY), vault=f", ssh: {ssh}, {KEEP_ONE_DAY}")
        yield AppendOnlySite(site, box)
    shutil.rmtree(directory, ignore_errors=True)


@pytest.mark.hours
def test_prune_frees_space_with_its_own_key(append_only: AppendOnlySite) -> None:
    first, second, third = (append_only.backup() for _ in range(3))
    before = append_only.segment_files()
    removed = append_only.site.run("backups", "prune", "--json").json()["vaults"]["databases"]["removed"]
    assert removed == [second, first]
    assert append_only.archives(third)
    assert set(before) - set(append_only.segment_files())
    append_only.site.run("verify")
    append_only.site.run("backups", "prune")


def test_deleted_point_stops_prune_and_the_runbook_recovers_it(append_only: AppendOnlySite) -> None:
    older = append_only.backup()
    point = append_only.backup()
    last = int((append_only.repository / "transactions").read_text().splitlines()[-1].split()[1].rstrip(","))
    archives = append_only.archives(point)

    append_only.delete(*archives)
    assert [point["id"] for point in append_only.site.points()] == [older]
    message = append_only.assert_prune_refuses()
    assert all(f"{name} is missing" in message for name in archives)

    for block in PAGE.blocks:
        append_only.run_block(block.text, last, block.status)
    shutil.rmtree(append_only.attacker_state)
    *recovered, record_of_verify = append_only.archives(point)
    assert recovered == archives
    assert ".verified-" in record_of_verify

    assert append_only.site.run("backups", "prune", "--json").json()["vaults"]["databases"]["removed"] == [older]
    append_only.site.run("verify", "--deep")


@pytest.mark.hours
def test_another_machine_detects_a_deleted_point_it_never_saw(append_only: AppendOnlySite) -> None:
    """The next descriptor tells the pruning machine which archives should exist."""
    one_database = append_only.site.config.read_text()
    two_databases = one_database.replace("\ndatabases:\n", "\ndatabases:\n  - {name: other, dsn: {file: from-0.dsn}}\n")
    append_only.site.config.write_text(two_databases)
    archives = append_only.archives(append_only.backup())  # retention keeps it: nothing else has the other database
    append_only.site.config.write_text(one_database)
    append_only.delete(*archives)
    append_only.backup()
    shutil.rmtree(append_only.site.path / "state/drkit/vaults")
    message = append_only.assert_prune_refuses()
    assert all(f"{name} is missing" in message for name in archives)


@pytest.mark.hours
def test_replaced_archive_stops_prune_even_without_local_state(append_only: AppendOnlySite) -> None:
    point = append_only.backup()
    shutil.rmtree(append_only.site.path / "state/drkit/vaults")
    (archive,) = [name for name in append_only.archives(point) if "small-sources" in name]
    append_only.delete(archive)
    append_only.attacker_borg("create", "--stdin-name", "database.dump", f"::{archive}", "-", content=b"nothing")
    assert f"{archive} was replaced" in append_only.assert_prune_refuses()


@pytest.mark.hours
def test_forged_descriptor_with_a_genuine_summary_stops_prune(append_only: AppendOnlySite) -> None:
    point = append_only.backup()
    (name,) = [name for name in append_only.archives(point) if name.endswith(".point")]
    comment = append_only.attacker_borg("list", "--format", "{comment}", "--glob-archives", name)
    append_only.delete(name)
    args = ["create", "--comment", comment, "--stdin-name", "descriptor.json", f"::{name}", "-"]
    append_only.attacker_borg(*args, content=b"{}")
    assert f"{name} was replaced" in append_only.assert_prune_refuses()
    shutil.rmtree(append_only.site.path / "state/drkit/vaults")
    shutil.rmtree(append_only.site.path / "cache")
    assert point in append_only.assert_prune_refuses()


@pytest.mark.hours
def test_accepted_loss_no_longer_stops_prune(append_only: AppendOnlySite) -> None:
    first = append_only.backup()
    second = append_only.backup()
    (archive,) = [name for name in append_only.archives(second) if "small-sources" in name]
    append_only.delete(archive)
    assert f"{archive} is missing" in append_only.assert_prune_refuses()
    append_only.site.run("status", "accept", f"missing/{first}", "--confirm", "shop", expect=15)
    append_only.site.run("status", "accept", f"missing/{second}", expect=2)
    assert archive in append_only.site.run("status", "accept", f"missing/{second}", "--confirm", "shop").out
    append_only.site.run("backups", "prune")
    (damaged,) = [point for point in append_only.site.points() if point["id"] == second]
    assert damaged["missing"] == ["database/shop", "globals/shop"]
    assert first in [point["id"] for point in append_only.site.points()]

"""Prune detects tampering with an append-only Storage Box before the damage becomes permanent."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from drkit.lab import box as boxes
from tests.lab.site import BORG, PASSPHRASE, Site
from tests.runbooks import pages

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.lab.box import LabBox

REPOSITORY = "db"
PAGE = pages()["archives-missing"]


@dataclass
class Scene:
    """A site that backs up with an append-only key and prunes with a separate key."""

    site: Site
    box: LabBox

    @property
    def repository(self) -> Path:
        """The repository's directory on the Storage Box."""
        return self.box.storage / REPOSITORY

    @property
    def thief_state(self) -> Path:
        """The base directory of the attacker's Borg."""
        return self.site.path / "thief"

    def thief(self, *words: str, content: bytes = b"") -> str:
        """Run Borg with the key and passphrase stolen from the backup machine."""
        rsh = f"ssh -F none -i {self.box.key} -o UserKnownHostsFile={self.box.known_hosts} -o BatchMode=yes"
        env = {**self.site.env(), "BORG_PASSPHRASE": PASSPHRASE, "BORG_RSH": rsh}
        env |= {"BORG_REPO": self.box.url(REPOSITORY), "BORG_BASE_DIR": str(self.thief_state)}
        result = subprocess.run([BORG, *words], env=env, input=content, capture_output=True, timeout=60, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout.decode()

    def archives(self, point: str) -> list[str]:
        return [name for name in self.thief("list", "--short").split() if f".{point}." in name]

    def delete(self, *names: str) -> None:
        """Delete archives as the attacker."""
        self.thief("delete", "::" + names[0], *names[1:])

    def backup(self) -> str:
        """Run a backup and return the id of its recovery point."""
        return str(self.site.run("backup", "--json").json()["point"]["id"])

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in (self.repository / "data").rglob("*") if path.is_file()}

    def stops(self) -> str:
        """Assert that prune exits with 13 and changes nothing. Return its error message."""
        before = self.files()
        result = self.site.run("prune", "--json", expect=13)
        assert self.files() == before
        error = result.json()["error"]
        assert "transactions" in error["hint"]
        assert "drkit runbook archives-missing" in error["hint"]
        return str(error["message"])

    def type(self, text: str, last: int, status: int) -> str:
        """Run a runbook block with ``$REPO`` and ``$LAST``, the last good transaction, set."""
        env = {**self.site.env(), "REPO": str(self.repository), "LAST": str(last)}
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
def scene(site: Site, small: str, lab_directory: Path) -> Iterator[Scene]:
    directory = Path(tempfile.mkdtemp(prefix="append-", dir=lab_directory))
    with boxes.box(directory, append_only=True) as box:
        ssh = f"{{key: {box.key}, prune_key: {box.full_key}, known_hosts: {box.known_hosts}}}"
        site.write({"shop": small}, url=box.url(REPOSITORY), vault=f", ssh: {ssh}, keep: {{daily: 1, weekly: 0}}")
        yield Scene(site, box)
    shutil.rmtree(directory, ignore_errors=True)


def test_prune_frees_room_under_its_own_key(scene: Scene) -> None:
    first, second, third = (scene.backup() for _ in range(3))
    before = scene.files()
    removed = scene.site.run("prune", "--json").json()["vaults"]["databases"]["removed"]
    assert removed == [second, first]
    assert scene.archives(third)
    assert set(before) - set(scene.files())
    scene.site.run("verify")
    scene.site.run("prune")


def test_what_was_deleted_is_seen_and_had_back(scene: Scene) -> None:
    older, point = scene.backup(), scene.backup()
    last = int((scene.repository / "transactions").read_text().splitlines()[-1].split()[1].rstrip(","))
    archives = scene.archives(point)
    scene.delete(*archives)
    assert [point["id"] for point in scene.site.points()] == [older]
    message = scene.stops()
    assert all(f"{name} is missing" in message for name in archives)
    for block in PAGE.blocks:
        scene.type(block.text, last, block.status)
    shutil.rmtree(scene.thief_state)
    *recovered, record_of_verify = scene.archives(point)
    assert recovered == archives
    assert ".verified-" in record_of_verify
    assert scene.site.run("prune", "--json").json()["vaults"]["databases"]["removed"] == [older]
    scene.site.run("verify", "--deep")


def test_another_machine_misses_a_point_that_it_never_saw(scene: Scene) -> None:
    """The next descriptor tells the pruning machine which archives should exist."""
    one = scene.site.config.read_text()
    two = one.replace("\ndatabases:\n", "\ndatabases:\n  - {name: other, dsn: {file: from-0.dsn}}\n")
    scene.site.config.write_text(two)
    archives = scene.archives(scene.backup())  # retention keeps it: nothing else has the other database
    scene.site.config.write_text(one)
    scene.delete(*archives)
    scene.backup()
    shutil.rmtree(scene.site.path / "state/drkit/vaults")
    message = scene.stops()
    assert all(f"{name} is missing" in message for name in archives)


def test_an_archive_that_was_replaced_is_missed(scene: Scene) -> None:
    point = scene.backup()
    shutil.rmtree(scene.site.path / "state/drkit/vaults")
    (archive,) = [name for name in scene.archives(point) if "database" in name]
    scene.delete(archive)
    scene.thief("create", "--stdin-name", "database.dump", f"::{archive}", "-", content=b"nothing")
    assert f"{archive} was replaced" in scene.stops()


def test_a_descriptor_that_says_something_else_is_missed(scene: Scene) -> None:
    point = scene.backup()
    (name,) = [name for name in scene.archives(point) if name.endswith(".point")]
    comment = scene.thief("list", "--format", "{comment}", "--glob-archives", name)
    scene.delete(name)
    args = ["create", "--comment", comment, "--stdin-name", "descriptor.json", f"::{name}", "-"]
    scene.thief(*args, content=b"{}")
    assert f"{name} was replaced" in scene.stops()
    shutil.rmtree(scene.site.path / "state/drkit/vaults")
    shutil.rmtree(scene.site.path / "cache")
    assert point in scene.stops()


def test_what_is_accepted_is_not_missed_again(scene: Scene) -> None:
    first, second = scene.backup(), scene.backup()
    (archive,) = [name for name in scene.archives(second) if "database" in name]
    scene.delete(archive)
    assert f"{archive} is missing" in scene.stops()
    scene.site.run("prune", "--accept-vanished", first, expect=15)
    assert archive in scene.site.run("prune", "--accept-vanished", second).err
    scene.site.run("prune")
    (damaged,) = [point for point in scene.site.points() if point["id"] == second]
    assert damaged["missing"] == ["database/shop"]
    assert first in [point["id"] for point in scene.site.points()]

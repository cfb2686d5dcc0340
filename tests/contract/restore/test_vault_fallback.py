"""Every kind of source falls back to its second vault, in every reader. Databases: ``tests/security``."""

from __future__ import annotations

import io
import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import state
from drkit.common.errors import DrkitError, RestoreFailed, VaultConnectionLost, VerificationFailed
from drkit.common.values import Ref
from drkit.config.sections import Target
from drkit.restore.engine.planner import planned_sources
from drkit.restore.engine.report import RestoreReport
from drkit.restore.rebuild.datastore import DatastoreArchive, upload_archive
from drkit.restore.rebuild.node_setups import NodeSetups, WriteNodeFiles
from drkit.sources.k3s.cluster_topology import TopologySource
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects
from drkit.sources.objects.source import ManifestsSource
from drkit.sources.postgres.stored_dump import read_globals
from drkit.sources.volumes.steps import LoadVolume
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.plan_findings import PlanCode
from drkit.target.admin_api import AdminApi
from drkit.target.machines import CreatedMachine, NewNode
from drkit.target.providers.base import ProvisionedMachine
from drkit.vault.base import VaultReader
from drkit.vault.borg import BorgVault
from drkit.vault.points.descriptor import PARTIAL
from drkit.vault.points.selection import select_newest
from drkit.vault.points.signing import load_verifier
from drkit.vault.site import Site
from tests.support import builders
from tests.support.kube.api_server import memory_api
from tests.support.restore.step_runner import FakeStep, make_backups, make_plan, run_plan
from tests.support.vault.engines import run_backup
from tests.support.vault.memory_vault import MemoryVault
from tests.support.vault.several_vaults import BOTH, Source, Vaults
from tests.support.volume_site import NODES, Cluster

pytestmark = pytest.mark.hours


NODE = LocalNode("k3s-w1")
MACHINE = PlannedMachine(name=NODE.name, role="server", old_node=NODE.name)
VOLUME = "volumes/docfast/uploads"
SERVER_FILES = "server-files/k3s-w1"
SOURCES = ("datastore", "globals/shop", "manifests", SERVER_FILES, "topology", VOLUME)


class FailingVault(MemoryVault):
    """A vault that fails halfway through an archive, as Borg does at a damaged chunk."""

    error: type[DrkitError] | None = None
    fail_descriptors = False

    @contextmanager
    def open(self, name: str, path: str = "") -> Iterator[VaultReader]:
        with super().open(name, path) as reader:
            content = reader.read(-1)
        half = io.BytesIO(content[: len(content) // 2])
        error = self.error

        def read(size: int) -> bytes:
            if (block := half.read(size)) or error is None:
                return block
            raise error(f"vault {self.name} failed")

        intact = error is None or (name.endswith(".point") and not self.fail_descriptors)
        yield io.BytesIO(content) if intact else SimpleNamespace(read=read)

    def linked(self, name: str) -> BorgVault:
        if self.error:
            raise self.error(f"vault {self.name} failed")
        return super().linked(name)


@dataclass
class TwoVaultSite:
    """A small cluster that is backed up to two vaults."""

    directory: Path
    cluster: Cluster
    vaults: Vaults
    first: FailingVault = field(default_factory=lambda: FailingVault("cluster"))
    second: FailingVault = field(default_factory=lambda: FailingVault("offsite"))

    def backup(self, *extra_sources: Source) -> None:
        api = connect(self.cluster.api.access)
        (self.cluster.path / "log").write_text("line")
        files = ServerFilesSource(NODE, (str(self.directory / "config"),))
        real: list[Any] = [ManifestsSource(api), TopologySource(api, (), None), files]
        sources: list[Any] = [
            SimpleNamespace(
                name=source.name, kind=source.kind, file_name=source.file_name, vaults=BOTH, open=source.open
            )
            for source in real
        ]
        sources.insert(0, replace(self.cluster.source(NODE), vaults=BOTH))
        assert run_backup(self.vaults.config, self.vaults, [*sources, *extra_sources]).complete

    def run(self, *arguments: str, expect: int = 0) -> Any:
        """Run a command and return its JSON."""
        result = CliRunner().invoke(app, [*arguments, "--json"])
        assert result.exit_code == expect, result.output
        return json.loads(result.stdout)

    def restore(self, *, stop: bool = False, from_vault: str = "") -> RestoreReport:
        """Execute or resume the plan; with ``stop``, fail after filling the volume."""
        config = self.vaults.config
        points = self.vaults.points()
        points = points.from_vault(from_vault) if from_vault else points
        config = config.model_copy(update={"targets": {"new": Target()}})
        backups = make_backups(config, vaults=self.vaults, verifier=load_verifier(config), catalog=points)
        chosen = select_newest(points.points).chosen
        backups.topology(backups.archives(chosen))
        plan = make_plan(*STEPS).replace(
            sources=planned_sources(chosen), machines=(MACHINE,), findings=PlanCode.WARNING.findings(*backups.warnings)
        )

        def upload(call: StepCall) -> None:
            upload_archive(NODE, str(self.directory / "state.db"), DatastoreArchive(call.vault, call.source))

        def read_roles(call: StepCall) -> None:
            if stop:
                raise RestoreFailed("stopped")
            assert read_globals(call.vault, call.source).startswith("globals/shop")

        FakeStep.work = {"datastore": upload, "roles": read_roles}
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(AdminApi, "api", lambda *_: connect(self.cluster.api.access))
            return run_plan(plan, backups)


class ReadNodeFiles(WriteNodeFiles):
    """Reads the small archives in its preflight, as a rebuild does, and provides this machine as the node."""

    action = "server"

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        assert context.shared(NodeSetups).old_nodes()[MACHINE.name].files
        assert context.shared(BackedUpObjects).load().entries

    def run(self, _: StepCall) -> Any:
        server = ProvisionedMachine(NODE.name, MACHINE.name, "127.0.0.1")
        return CreatedMachine(server=server, node=NewNode(NODE.name, "agent", ()))


STEPS = (
    ReadNodeFiles(machine=MACHINE, source=SERVER_FILES),
    FakeStep(name="datastore", source="datastore"),
    LoadVolume(claim=Ref("docfast", "uploads"), source=VOLUME, needs=("server k3s-w1",)),
    FakeStep(name="roles", source="globals/shop", needs=("datastore", "load-volume docfast/uploads")),
)


@pytest.fixture
def empty_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TwoVaultSite]:
    """Yield the site before its first backup."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "config").write_text("content")
    with memory_api() as api:
        damaged_site = TwoVaultSite(tmp_path, Cluster(api, tmp_path), Vaults(tmp_path))
        damaged_site.cluster.bind()
        damaged_site.vaults.update(cluster=damaged_site.first, offsite=damaged_site.second)
        config = damaged_site.vaults.config
        vaults = cast("Any", damaged_site.vaults)
        monkeypatch.setattr(
            "drkit.vault.site.open_site",
            lambda _, **__: Site(config, vaults, load_verifier(config), tmp_path),
        )
        yield damaged_site


@pytest.fixture
def damaged_site(empty_site: TwoVaultSite) -> TwoVaultSite:
    """Return the site after the volume's content and the first vault's archives were lost."""
    empty_site.backup(Source("datastore", kind="datastore"), Source("globals/shop", kind="globals"))
    (empty_site.cluster.path / "log").unlink()
    empty_site.first.error = VerificationFailed
    return empty_site


def fallback_sources(warnings: list[str]) -> tuple[str, ...]:
    """Return the sources that the warnings report as read from the second vault."""
    middle = " from vault cluster, using the archive in vault offsite"
    return tuple(sorted(warning.partition(middle)[0].removeprefix("cannot read ") for warning in warnings))


@pytest.mark.parametrize("error", [VerificationFailed, VaultConnectionLost])
def test_preflight_and_steps_fall_back(damaged_site: TwoVaultSite, error: type[DrkitError]) -> None:
    """The restore ends with a verified volume, and its report names each source."""
    damaged_site.first.error = error
    assert fallback_sources(list(damaged_site.restore().warnings)) == SOURCES
    assert (damaged_site.directory / "state.db").read_text().startswith("datastore ")


@pytest.mark.parametrize("from_vault", ["", "cluster"])
def test_resume_verifies_against_the_archive_that_was_loaded(damaged_site: TwoVaultSite, from_vault: str) -> None:
    """The first vault works again, but its fingerprint is not that of the restored files."""
    with pytest.raises(RestoreFailed, match="stopped"):
        damaged_site.restore(stop=True)
    damaged_site.first.error = None
    assert damaged_site.restore(from_vault=from_vault).verified is True


def test_into_falls_back_for_every_kind_and_the_descriptor(damaged_site: TwoVaultSite) -> None:
    """All sources are written, and nothing is left of the failed attempts."""
    shutil.rmtree(state.cache_dir())
    damaged_site.first.fail_descriptors = True
    written = damaged_site.run("extract", "--output", str(damaged_site.directory / "out"))
    descriptor = f"the descriptor of {damaged_site.vaults.points().points[0].id}"
    assert set(fallback_sources(written["warnings"])) == {*SOURCES, descriptor}
    assert sorted(map(str, (damaged_site.directory / "out").iterdir())) == sorted(written["files"])


def test_failure_of_all_archives_names_each_vault(damaged_site: TwoVaultSite) -> None:
    """The error is transient if one of its causes is."""
    damaged_site.first.error = VaultConnectionLost
    damaged_site.second.error = VerificationFailed
    error = damaged_site.run("extract", "--output", str(damaged_site.directory / "out"), expect=13)["error"]
    assert (error["message"], error["transient"]) == ("vault cluster failed\nvault offsite failed", True)
    assert not list((damaged_site.directory / "out").iterdir())


@pytest.mark.parametrize("options", [(), ("latest",), ("--deep",), ("latest", "--deep")], ids=" ".join)
def test_verify_continues_with_the_second_vault(empty_site: TwoVaultSite, options: tuple[str, ...]) -> None:
    """Each archive gets its own result, and ``--from-vault`` restricts the run to one vault."""
    empty_site.backup()
    empty_site.first.error = VerificationFailed
    verified = empty_site.run("verify", *options, expect=13)["checked"]
    for name in SOURCES[2:]:
        results = [(item["subject"].split()[-1], not item["problems"]) for item in verified if name in item["subject"]]
        assert list(dict.fromkeys(results)) == [("cluster", False), ("offsite", True)]
    empty_site.run("verify", *options, "--from-vault", "offsite")
    empty_site.run("verify", *options, "--from-vault", "cluster", expect=13)
    empty_site.run("verify", *options, "--from-vault", "typo", expect=2)
    empty_site.first.error = VaultConnectionLost
    assert CliRunner().invoke(app, ["verify", *options]).exit_code == 10


def test_from_vault_reports_sources_that_it_does_not_hold(empty_site: TwoVaultSite) -> None:
    """They are restored from their own vault, not left out."""
    empty_site.backup(Source("globals/shop", vaults=("cluster",), kind="globals"))
    written = empty_site.run("extract", "--output", str(empty_site.directory / "out"), "--from-vault", "offsite")
    assert written["warnings"] == ["not backed up to vault offsite, so read from other vaults: globals/shop"]


def test_diff_falls_back(damaged_site: TwoVaultSite) -> None:
    """Commands that only look into archives use the second vault as well."""
    damaged_site.cluster.api.add(NODES, {"metadata": {"name": "k3s-w2"}, "spec": {}})
    damaged_site.first.error = None
    damaged_site.backup()
    damaged_site.first.error = VerificationFailed
    assert "k3s-w2" in str(damaged_site.run("backups", "diff")["changes"])


def test_a_partial_archive_does_not_replace_a_complete_one() -> None:
    """A fallback never restores less than the user was promised."""
    complete = builders.source("manifests")
    duplicates = [complete, complete.replace(vault="offsite", status=PARTIAL)]
    assert builders.point(builders.NOON, duplicates).usable(duplicates) == [complete]

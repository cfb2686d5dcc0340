"""Every kind of source falls back to its second copy, in every reader. Databases: ``tests/security``."""

from __future__ import annotations

import io
import json
import shutil
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from typer.testing import CliRunner

from drkit.audit.from_recovery_point import snapshot_from_point
from drkit.cli.main import app
from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import state
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, RestoreFailed, VaultConnectionLost, VerificationFailed
from drkit.common.progress import PlainReporter
from drkit.restore.attempt import VaultFallback, execute_plan
from drkit.restore.plan.cluster_plan import DATASTORE, FILES, LOAD_VOLUME, VERIFY_VOLUME
from drkit.restore.plan.planner import RestorePlanner
from drkit.restore.report_output import save_report
from drkit.restore.restore_report import RestoreReport
from drkit.restore.workload_data import VolumeSteps
from drkit.sources.k3s.cluster_topology import TopologySource
from drkit.sources.k3s.restore.node_steps import NodeSetups
from drkit.sources.k3s.restore.restore_datastore import DatastoreArchive, _upload
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.sources.objects.objects_source import ManifestsSource
from drkit.sources.objects.restore.object_steps import BackedUpObjects
from drkit.sources.postgres.stored_dump import read_globals
from drkit.steps import restore_journal as journal
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.step_graph import NodeDetails, RestorePlan, Step, StepDetails, VolumeDetails
from drkit.vault.points.descriptor import PARTIAL
from drkit.vault.points.point import SourceCopies
from drkit.vault.points.selection import select_newest
from drkit.vault.points.signing import load_verifier
from drkit.vault.site import Site
from drkit.vault.vault import VaultReader
from tests.contract.backup.test_multiple_vaults import BOTH, Source, Vaults
from tests.contract.restore.test_volume_round_trip import NODES, Cluster, Machines
from tests.support import builders
from tests.support.kube.api_server import memory_api
from tests.support.vault.engines import run_backup
from tests.support.vault.memory_vault import MemoryVault

NODE = LocalNode("k3s-w1")
VOLUME, SERVER_FILES = "volumes/docfast/uploads", "server-files/k3s-w1"
SOURCES = ("datastore", "globals/shop", "manifests", SERVER_FILES, "topology", VOLUME)
_VOLUME_DETAILS = VolumeDetails(claim="docfast/uploads", source=VOLUME, node="old-w1")
STEPS = (
    Step("files", FILES, "", (), NodeDetails(name="w1", role="agent", node="k3s-w1", source=SERVER_FILES)),
    Step("datastore", DATASTORE, "", (), StepDetails(source="datastore")),
    Step("load-volume", LOAD_VOLUME, "", (), _VOLUME_DETAILS),
    Step("roles", "roles", "", ("files", "datastore", "load-volume")),
    Step("verify", VERIFY_VOLUME, "", ("roles",), _VOLUME_DETAILS),
)
PLAN = RestorePlan("spare", STEPS, ())


class FailingVault(MemoryVault):
    """A vault that fails halfway through an archive, as Borg does at a damaged chunk."""

    error: type[DrkitError] | None = None
    fail_descriptors = False

    @contextmanager
    def open(self, name: str, path: str = "") -> Iterator[VaultReader]:
        with super().open(name, path) as reader:
            content = reader.read(-1)
        half, error = io.BytesIO(content[: len(content) // 2]), self.error

        def read(size: int) -> bytes:
            if (block := half.read(size)) or error is None:
                return block
            raise error(f"vault {self.name} failed")

        intact = error is None or (name.endswith(".point") and not self.fail_descriptors)
        yield io.BytesIO(content) if intact else SimpleNamespace(read=read)


@dataclass
class TwoVaultSite:
    """A small cluster that is backed up to two vaults."""

    directory: Path
    cluster: Cluster
    vaults: Vaults
    first: FailingVault = field(default_factory=lambda: FailingVault("cluster"))
    second: FailingVault = field(default_factory=lambda: FailingVault("offsite"))

    def backup(self, *extra_sources: Source) -> None:
        """Back up. The volume changes between its two copies."""
        api, claim = connect(self.cluster.api.access), self.cluster.source(NODE)

        def open_volume() -> Any:
            with (self.cluster.path / "log").open("a") as log:
                log.write("line\n")
            return claim.open()

        files = ServerFilesSource(NODE, (str(self.directory / "config"),))
        real: list[Any] = [claim, ManifestsSource(api), TopologySource(api, (), None), files]
        sources: list[Any] = [
            SimpleNamespace(
                name=source.name, kind=source.kind, file_name=source.file_name, vaults=BOTH, open=source.open
            )
            for source in real
        ]
        sources[0].open = open_volume
        assert run_backup(self.vaults.config, self.vaults, [*sources, *extra_sources]).complete

    def run(self, *arguments: str, expect: int = 0) -> Any:
        """Run a command and return its JSON."""
        result = CliRunner().invoke(app, [*arguments, "--json"])
        assert result.exit_code == expect, result.output
        return json.loads(result.stdout)

    def restore(self, *, stop: bool = False, from_vault: str = "") -> RestoreReport:
        """Execute or resume the plan; with ``stop``, fail between filling the volume and verifying it."""
        config, points = self.vaults.config, self.vaults.points()
        points = points.from_vault(from_vault) if from_vault else points
        planner = RestorePlanner(config, self.vaults, load_verifier(config), points, SystemClock().now())
        chosen = select_newest(points.points).chosen
        copies = planner.load_details(chosen)
        work = VaultFallback(Readers(self, copies, stop=stop), copies, planner.all_copies(chosen), PlainReporter())
        return execute_plan(PLAN, work, journal.latest_journal("spare"), SystemClock(), PlainReporter(), save_report)


@dataclass
class Readers:
    """The parts of a cluster's restore that read archives, without the parts that need k3s."""

    site: TwoVaultSite
    sources: SourceCopies
    stop: bool

    @contextmanager
    def prepare(self, restore_id: str, history: RestoreHistory) -> Iterator[Mapping[str, StepAction]]:  # noqa: ARG002 - protocol
        """Read the small archives, and yield the actions that read the others."""
        vaults, machines = self.site.vaults, cast("Any", Machines(NODE))
        context: Any = SimpleNamespace(vaults=vaults, sources=self.sources)
        new: Any = SimpleNamespace(api=lambda _: connect(self.site.cluster.api.access))
        with ExitStack() as stack:
            assert NodeSetups(PLAN, vaults, self.sources, machines).old_nodes()["w1"].files
            assert BackedUpObjects(vaults, self.sources, PLAN.request, stack).load().entries
            actions = {
                FILES: StepAction(lambda _: None),
                DATASTORE: StepAction(self._datastore),
                "roles": StepAction(self._roles),
            }
            yield actions | VolumeSteps(context, machines, new).actions()

    def _datastore(self, _: StepCall) -> None:
        source = self.sources["datastore"]
        archive = DatastoreArchive(self.site.vaults[source.vault], source)
        _upload(NODE, str(self.site.directory / "state.db"), archive)

    def _roles(self, _: StepCall) -> None:
        if self.stop:
            raise RestoreFailed("stopped")
        source = self.sources["globals/shop"]
        assert read_globals(self.site.vaults[source.vault], source).startswith("globals/shop")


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
        config, vaults = damaged_site.vaults.config, cast("Any", damaged_site.vaults)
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
    middle = " from vault cluster, using the copy in vault offsite"
    return tuple(sorted(warning.partition(middle)[0].removeprefix("cannot read ") for warning in warnings))


@pytest.mark.parametrize("error", [VerificationFailed, VaultConnectionLost])
def test_preflight_and_steps_fall_back(damaged_site: TwoVaultSite, error: type[DrkitError]) -> None:
    """The restore ends with a verified volume, and its report names each source."""
    damaged_site.first.error = error
    assert fallback_sources(list(damaged_site.restore().warnings)) == SOURCES
    assert (damaged_site.directory / "state.db").read_text().startswith("datastore ")


@pytest.mark.parametrize("from_vault", ["", "cluster"])
def test_resume_verifies_against_the_copy_that_was_loaded(damaged_site: TwoVaultSite, from_vault: str) -> None:
    """The first vault works again, but its fingerprint is not that of the restored files."""
    with pytest.raises(RestoreFailed, match="stopped"):
        damaged_site.restore(stop=True)
    damaged_site.first.error = None
    assert damaged_site.restore(from_vault=from_vault).as_json()["verified"] is True


def test_into_falls_back_for_every_kind_and_the_descriptor(damaged_site: TwoVaultSite) -> None:
    """All sources are written, and nothing is left of the failed attempts."""
    shutil.rmtree(state.cache_dir())
    damaged_site.first.fail_descriptors = True
    written = damaged_site.run("restore", "--into", str(damaged_site.directory / "out"))
    descriptor = f"the descriptor of {damaged_site.vaults.points().points[0].id}"
    assert set(fallback_sources(written["warnings"])) == {*SOURCES, descriptor}
    assert sorted(map(str, (damaged_site.directory / "out").iterdir())) == sorted(written["files"])


def test_failure_of_all_copies_names_each_vault(damaged_site: TwoVaultSite) -> None:
    """The error is transient if one of its causes is."""
    damaged_site.first.error, damaged_site.second.error = VaultConnectionLost, VerificationFailed
    error = damaged_site.run("restore", "--into", str(damaged_site.directory / "out"), expect=13)["error"]
    assert (error["message"], error["transient"]) == ("vault cluster failed\nvault offsite failed", True)
    assert not list((damaged_site.directory / "out").iterdir())


@pytest.mark.parametrize("options", [(), ("latest",), ("--deep",), ("latest", "--deep")], ids=" ".join)
def test_verify_continues_with_the_second_vault(empty_site: TwoVaultSite, options: tuple[str, ...]) -> None:
    """Each copy gets its own result, and ``--from-vault`` restricts the run to one vault."""
    empty_site.backup()
    empty_site.first.error = VerificationFailed
    verified = empty_site.run("verify", *options, expect=13)["checked"]
    for name in SOURCES[2:]:
        results = [
            (item["subject"].split()[-1], not item["problems"]) for item in verified if item["subject"].startswith(name)
        ]
        assert results == [("cluster", False), ("offsite", True)]
    empty_site.run("verify", *options, "--from-vault", "offsite")
    empty_site.run("verify", *options, "--from-vault", "cluster", expect=13)
    empty_site.run("verify", *options, "--from-vault", "typo", expect=2)
    empty_site.first.error = VaultConnectionLost
    assert CliRunner().invoke(app, ["verify", *options]).exit_code == 10


def test_from_vault_reports_sources_that_it_does_not_hold(empty_site: TwoVaultSite) -> None:
    """They are restored from their own vault, not left out."""
    empty_site.backup(Source("globals/shop", vaults=("cluster",), kind="globals"))
    written = empty_site.run("restore", "--into", str(empty_site.directory / "out"), "--from-vault", "offsite")
    assert written["warnings"] == ["not backed up to vault offsite, so read from other vaults: globals/shop"]


def test_diff_and_audit_fall_back(damaged_site: TwoVaultSite) -> None:
    """Commands that only look into archives use the second copy as well."""
    damaged_site.cluster.api.add(NODES, {"metadata": {"name": "k3s-w2"}, "spec": {}})
    damaged_site.backup()
    assert "k3s-w2" in str(damaged_site.run("points", "diff")["changes"])
    assert (
        len(
            snapshot_from_point(
                damaged_site.vaults.points().points[0], damaged_site.vaults, load_verifier(damaged_site.vaults.config)
            ).topology["nodes"]
        )
        == 2
    )


def test_a_partial_copy_does_not_replace_a_complete_one() -> None:
    """A fallback never restores less than the user was promised."""
    complete = builders.source("manifests")
    copies = [complete, complete.replace(vault="offsite", status=PARTIAL)]
    assert builders.point(builders.NOON, copies).usable(copies) == [complete]

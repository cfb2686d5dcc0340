"""Every kind of source falls back to its second copy, in every reader. Databases: ``tests/security``."""

from __future__ import annotations

import io
import json
import shutil
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import pytest
from typer.testing import CliRunner

from drkit import state
from drkit.backup.run import Run
from drkit.cli.common import Setup
from drkit.cli.main import app
from drkit.clock import SystemClock
from drkit.cluster.api import connect
from drkit.cluster.local import LocalNode
from drkit.errors import ConnectionCut, DrkitError, RestoreFailed, VerificationFailed
from drkit.observe.progress import PlainReporter
from drkit.points.descriptor import PARTIAL
from drkit.points.select import recovery_set
from drkit.points.signing import verifier
from drkit.posture.archived import from_point
from drkit.restore.engine import journal
from drkit.restore.engine.action import Action
from drkit.restore.engine.plan import Plan, Step
from drkit.restore.engine.run import execute
from drkit.restore.etcd import datastores
from drkit.restore.fallback import WithFallback
from drkit.restore.filling import Filling
from drkit.restore.node_setups import NodeSetups
from drkit.restore.planning import Planning
from drkit.restore.rebuild_plan import DATASTORE, FILES, FILL, FILLED
from drkit.restore.reports import keep
from drkit.restore.run import read_globals
from drkit.restore.sealed_objects import SealedObjects
from drkit.sources.manifests import ManifestsSource
from drkit.sources.server_files import ServerFilesSource
from drkit.sources.topology import TopologySource
from tests.contract.api_server import memory_api
from tests.contract.memory_vault import MemoryVault
from tests.contract.test_several_vaults import BOTH, Source, Vaults
from tests.contract.test_volumes import NODES, Cluster, Machines
from tests.unit import builders

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from drkit.points.copies import Copies
    from drkit.restore.engine.action import Call
    from drkit.restore.engine.journal import History
    from drkit.restore.engine.report import Report
    from drkit.vault.port import Reader

NODE = LocalNode("k3s-w1")
VOLUME, SERVER_FILES = "volumes/docfast/uploads", "server-files/k3s-w1"
SOURCES = ("datastore", "globals/shop", "manifests", SERVER_FILES, "topology", VOLUME)
_OF_VOLUME = {"claim": "docfast/uploads", "source": VOLUME, "node": "old-w1"}
STEPS = (
    Step("files", FILES, "", (), {"name": "w1", "node": "k3s-w1", "source": SERVER_FILES}),
    Step("datastore", DATASTORE, "", (), {"source": "datastore"}),
    Step("load-volume", FILL, "", (), _OF_VOLUME),
    Step("roles", "roles", "", ("files", "datastore", "load-volume")),
    Step("verify", FILLED, "", ("roles",), _OF_VOLUME),
)
PLAN = Plan("spare", STEPS, ())


class Failing(MemoryVault):
    """A vault that fails halfway through an archive, as Borg does at a damaged chunk."""

    error: type[DrkitError] | None = None
    descriptors_too = False

    @contextmanager
    def open(self, name: str) -> Iterator[Reader]:
        content = self._repository()[name].content
        half, error = io.BytesIO(content[: len(content) // 2]), self.error

        def read(size: int) -> bytes:
            if (block := half.read(size)) or error is None:
                return block
            raise error(f"vault {self.name} failed")

        intact = error is None or (name.endswith(".point") and not self.descriptors_too)
        yield io.BytesIO(content) if intact else SimpleNamespace(read=read)


@dataclass
class Scene:
    """A small cluster that is backed up to two vaults."""

    directory: Path
    cluster: Cluster
    vaults: Vaults
    first: Failing = field(default_factory=lambda: Failing("cluster"))
    second: Failing = field(default_factory=lambda: Failing("offsite"))

    def backup(self, *more: Source) -> None:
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
        assert Run(self.vaults.config, self.vaults, SystemClock(), PlainReporter()).execute([*sources, *more]).complete

    def run(self, *arguments: str, expect: int = 0) -> Any:
        """Run a command and return its JSON."""
        result = CliRunner().invoke(app, [*arguments, "--json"])
        assert result.exit_code == expect, result.output
        return json.loads(result.stdout)

    def restore(self, *, stop: bool = False, from_vault: str = "") -> Report:
        """Execute or resume the plan; with ``stop``, fail between filling the volume and verifying it."""
        config, points = self.vaults.config, self.vaults.points()
        points = points.from_vault(from_vault) if from_vault else points
        planning = Planning(config, self.vaults, verifier(config), points, SystemClock().now())
        chosen = recovery_set(points.points).chosen
        copies = planning.full(chosen)
        work = WithFallback(Readers(self, copies, stop=stop), copies, planning.sealed(chosen), PlainReporter())
        return execute(PLAN, work, journal.newest("spare"), SystemClock(), PlainReporter(), keep)


@dataclass
class Readers:
    """The parts of a cluster's restore that read archives, without the parts that need k3s."""

    scene: Scene
    sources: Copies
    stop: bool

    @contextmanager
    def prepared(self, restore: str, history: History) -> Iterator[Mapping[str, Action]]:  # noqa: ARG002 - protocol
        """Read the small archives, and yield the actions that read the others."""
        vaults, machines = self.scene.vaults, cast("Any", Machines(NODE))
        context: Any = SimpleNamespace(vaults=vaults, sources=self.sources)
        new: Any = SimpleNamespace(api=lambda _: connect(self.scene.cluster.api.access))
        with ExitStack() as stack:
            assert NodeSetups(PLAN, vaults, self.sources, machines).olds()["w1"].files
            assert SealedObjects(vaults, self.sources, {}, stack).gathered().entries
            actions = {FILES: Action(lambda _: None), DATASTORE: Action(self._datastore), "roles": Action(self._roles)}
            yield actions | Filling(context, machines, new).actions()

    def _datastore(self, _: Call) -> None:
        source = self.sources["datastore"]
        archive = datastores.Archive(self.scene.vaults[source.vault], source)
        datastores._send(NODE, str(self.scene.directory / "state.db"), archive)

    def _roles(self, _: Call) -> None:
        if self.stop:
            raise RestoreFailed("stopped")
        source = self.sources["globals/shop"]
        assert read_globals(self.scene.vaults[source.vault], source).startswith("globals/shop")


@pytest.fixture
def empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    """Yield the scene before its first backup."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "config").write_text("content")
    with memory_api() as api:
        scene = Scene(tmp_path, Cluster(api, tmp_path), Vaults(tmp_path))
        scene.cluster.bind()
        scene.vaults.update(cluster=scene.first, offsite=scene.second)
        config, vaults = scene.vaults.config, cast("Any", scene.vaults)
        for command in ("restore", "verify", "points"):
            monkeypatch.setattr(
                f"drkit.cli.{command}.set_up", lambda _: Setup(config, vaults, verifier(config), tmp_path)
            )
        yield scene


@pytest.fixture
def scene(empty: Scene) -> Scene:
    """Return the scene after the volume's content and the first vault's archives were lost."""
    empty.backup(Source("datastore", kind="datastore"), Source("globals/shop", kind="globals"))
    (empty.cluster.path / "log").unlink()
    empty.first.error = VerificationFailed
    return empty


def fallen_back(warnings: list[str]) -> tuple[str, ...]:
    """Return the sources that the warnings report as read from the second vault."""
    middle = " from vault cluster, using the copy in vault offsite"
    return tuple(sorted(warning.partition(middle)[0].removeprefix("cannot read ") for warning in warnings))


@pytest.mark.parametrize("error", [VerificationFailed, ConnectionCut])
def test_preflight_and_steps_fall_back(scene: Scene, error: type[DrkitError]) -> None:
    """The restore ends with a verified volume, and its report names each source."""
    scene.first.error = error
    assert fallen_back(list(scene.restore().warnings)) == SOURCES
    assert (scene.directory / "state.db").read_text().startswith("datastore ")


@pytest.mark.parametrize("from_vault", ["", "cluster"])
def test_resume_verifies_against_the_copy_that_was_loaded(scene: Scene, from_vault: str) -> None:
    """The first vault works again, but its fingerprint is not that of the restored files."""
    with pytest.raises(RestoreFailed, match="stopped"):
        scene.restore(stop=True)
    scene.first.error = None
    assert scene.restore(from_vault=from_vault).as_json()["proofs_equal"] is True


def test_into_falls_back_for_every_kind_and_the_descriptor(scene: Scene) -> None:
    """All sources are written, and nothing is left of the failed attempts."""
    shutil.rmtree(state.cache_dir())
    scene.first.descriptors_too = True
    written = scene.run("restore", "--into", str(scene.directory / "out"))
    descriptor = f"the descriptor of {scene.vaults.points().points[0].id}"
    assert set(fallen_back(written["warnings"])) == {*SOURCES, descriptor}
    assert sorted(map(str, (scene.directory / "out").iterdir())) == sorted(written["files"])


def test_failure_of_all_copies_names_each_vault(scene: Scene) -> None:
    """The error is transient if one of its causes is."""
    scene.first.error, scene.second.error = ConnectionCut, VerificationFailed
    error = scene.run("restore", "--into", str(scene.directory / "out"), expect=13)["error"]
    assert (error["message"], error["passes"]) == ("vault cluster failed\nvault offsite failed", True)
    assert not list((scene.directory / "out").iterdir())


@pytest.mark.parametrize("options", [(), ("latest",), ("--deep",), ("latest", "--deep")], ids=" ".join)
def test_verify_continues_with_the_second_vault(empty: Scene, options: tuple[str, ...]) -> None:
    """Each copy gets its own result, and ``--from-vault`` restricts the run to one vault."""
    empty.backup()
    empty.first.error = VerificationFailed
    found = empty.run("verify", *options, expect=13)["looked_at"]
    for name in SOURCES[2:]:
        results = [(item["what"].split()[-1], not item["wrong"]) for item in found if item["what"].startswith(name)]
        assert results == [("cluster", False), ("offsite", True)]
    empty.run("verify", *options, "--from-vault", "offsite")
    empty.run("verify", *options, "--from-vault", "cluster", expect=13)
    empty.run("verify", *options, "--from-vault", "typo", expect=2)
    empty.first.error = ConnectionCut
    assert CliRunner().invoke(app, ["verify", *options]).exit_code == 10


def test_from_vault_reports_sources_that_it_does_not_hold(empty: Scene) -> None:
    """They are restored from their own vault, not left out."""
    empty.backup(Source("globals/shop", vaults=("cluster",), kind="globals"))
    written = empty.run("restore", "--into", str(empty.directory / "out"), "--from-vault", "offsite")
    assert written["warnings"] == ["not backed up to vault offsite, so read from other vaults: globals/shop"]


def test_diff_and_audit_fall_back(scene: Scene) -> None:
    """Commands that only look into archives use the second copy as well."""
    scene.cluster.api.add(NODES, {"metadata": {"name": "k3s-w2"}, "spec": {}})
    scene.backup()
    assert "k3s-w2" in str(scene.run("points", "diff")["changes"])
    assert (
        len(from_point(scene.vaults.points().points[0], scene.vaults, verifier(scene.vaults.config)).topology["nodes"])
        == 2
    )


def test_a_partial_copy_does_not_replace_a_complete_one() -> None:
    """A fallback never restores less than the user was promised."""
    complete = builders.source("manifests")
    copies = [complete, replace(complete, vault="offsite", status=PARTIAL)]
    assert builders.point(builders.NOON, copies).usable(copies) == [complete]

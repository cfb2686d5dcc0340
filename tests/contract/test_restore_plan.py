"""Planning and preflight of ``drkit restore``, with a real vault and fake sources."""

from __future__ import annotations

import json
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from drkit.backup.run import Run
from drkit.cli.main import app
from drkit.clock import SystemClock
from drkit.cluster.volumes import Volume
from drkit.config.load import load
from drkit.errors import ConfigurationError
from drkit.observe.progress import PlainReporter
from drkit.restore.engine import journal
from drkit.sources.port import MemoryStream
from drkit.vault.configured import vaults

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from typer.testing import Result

CONFIG = """
cluster: {name: docfast}
vaults:
  cluster: {url: cluster, passphrase: {file: passphrase}}
  databases: {url: databases, passphrase: {file: passphrase}}
health: [{url: "https://docfast.dev/health"}]
clusters:
  new-cluster: {provider: hetzner, token: {env: HCLOUD_TOKEN}, servers: [k3s-mgr], agents: [k3s-w1],
                load_balancer: k3s-lb, dns: [docfast.dev]}
  spare: {databases: [{name: docfast, dsn: {env: SPARE_DSN}}]}
  hosts: {servers: [{name: s1, address: 198.51.100.7}]}
"""
TOPOLOGY = {
    "format": 1,
    "nodes": [
        {"name": "k3s-mgr", "labels": {"node-role.kubernetes.io/control-plane": "true"}, "addresses": []},
        {"name": "k3s-w1", "labels": {}, "addresses": [{"type": "InternalIP", "address": "10.0.0.3"}]},
    ],
}


@dataclass(frozen=True)
class MadeUp:
    """A source with placeholder content."""

    name: str
    vaults: Sequence[str] = ("cluster",)
    content: bytes = b"made up"
    made_up: dict[str, Any] = field(default_factory=dict)
    file_name: str = "file"

    @property
    def kind(self) -> str:
        return self.name.partition("/")[0]

    @contextmanager
    def open(self) -> Iterator[MemoryStream]:
        with MemoryStream(self.content, self.made_up) as stream:
            yield stream


SOURCES = (
    MadeUp("datastore", made_up={"datastore": "embedded-etcd", "server": "k3s-mgr", "k3s": "v1.34.4+k3s1"}),
    MadeUp("manifests", made_up={"versions": {"kubernetes": "v1.34.4+k3s1"}}),
    MadeUp("server-files/k3s-mgr", made_up={"node": "k3s-mgr"}),
    MadeUp("topology", content=json.dumps(TOPOLOGY).encode()),
    MadeUp(
        "database/postgres/main-db/docfast",
        ("databases",),
        made_up={"instance": {"pod": "main-db-1", "role": "primary"}, "proof": {"tables": {}}},
    ),
    MadeUp("globals/postgres/main-db", ("databases",)),
)


class Owner:
    """A command runner with a backup of a cluster in which one volume is not backed up."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "drkit.yaml"
        self._file.write_text(CONFIG)
        (directory / "passphrase").write_text("correct horse battery staple\n")
        config = load(self._file)
        run = Run(config, vaults(config), SystemClock(), PlainReporter())
        volume = Volume("docfast", "uploads", "1Gi", "local-path", ("Deployment docfast/web",))
        assert run.execute(SOURCES, volumes=[volume]).descriptor.complete

    def run(self, *arguments: str, expect: int = 0) -> Result:
        """Run ``drkit restore``."""
        result = CliRunner().invoke(app, ["restore", "--config", str(self._file), *arguments])
        assert result.exit_code == expect, result.output
        return result

    def without(self, vault: str) -> str:
        """Write a configuration without the given vault and return its path."""
        reduced_config = self._file.with_name("less.yaml")
        reduced_config.write_text(
            "".join(line for line in CONFIG.splitlines(keepends=True) if not line.startswith(f"  {vault}: {{url"))
        )
        return str(reduced_config)

    def plan(self, *arguments: str) -> dict[str, Any]:
        """Return the plan that ``--plan --json`` prints."""
        found: dict[str, Any] = json.loads(self.run("--plan", "--json", *arguments).stdout)["plan"]
        return found


@pytest.fixture(scope="module")
def owner(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Owner]:
    """Create one backup for all tests, none of which changes the vault."""
    directory = tmp_path_factory.mktemp("owner")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(directory / "state"))
        patch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
        yield Owner(directory)


def test_the_plan_of_a_cluster_is_shown(owner: Owner) -> None:
    plan = owner.plan("--to", "new-cluster")
    assert "ssh.key: expected the key to log in" in plan["lacks"], (
        "what a restore would be refused for is said beforehand"
    )
    assert plan["mode"] == "etcd"
    ids = [step["id"] for step in plan["steps"]]
    assert ids[0] == "network"
    assert ids[-1] == "dns"
    assert "load postgres/main-db/docfast" in ids
    assert {entry["source"] for entry in plan["draws_on"]} == {source.name for source in SOURCES}
    assert all(entry["age"] >= 0 for entry in plan["draws_on"])
    assert plan["estimate"]["never_run"]
    assert owner.plan("--to", "new-cluster")["steps"] == plan["steps"]
    fresh = owner.plan("--to", "new-cluster", "--mode", "manifests")
    assert "objects apply" in [step["id"] for step in fresh["steps"]]
    shown = owner.run("--to", "new-cluster", "--plan").stdout
    assert "server k3s-w1" in shown
    assert "volume docfast/uploads has no backup" in shown
    assert owner.plan("--to", "hosts")["steps"][0]["id"] == "server s1"


def test_parts_of_a_cluster_are_planned(owner: Owner) -> None:
    plan = owner.plan("--to", "new-cluster", "--only", "databases/docfast")
    assert [step["action"] for step in plan["steps"]][:3] == ["check-api", "pod-roles", "pod-create"]
    plan = owner.plan("--to", "new-cluster", "--only", "manifests/docfast/Deployment/web")
    assert [step["id"] for step in plan["steps"]] == ["check-api", "objects apply", "owners"]
    assert plan["steps"][1]["details"]["parts"] == ["docfast/Deployment/web"]


def test_a_target_of_databases_keeps_its_plan(owner: Owner) -> None:
    plan = owner.plan("--to", "spare", "--only", "databases/docfast")
    assert [step["action"] for step in plan["steps"]][1:] == [
        "create",
        "load",
        "analyze",
        "verify",
        "rename-database",
        "settings",
    ]


def test_nothing_starts_empty_unless_that_is_accepted(owner: Owner) -> None:
    refused = owner.run("--to", "new-cluster", expect=16)
    assert "docfast/uploads" in refused.stderr
    assert "--accept-data-loss" in refused.stderr
    assert journal.newest("new-cluster") is None


def test_a_vault_that_is_configured_no_more_is_named(owner: Owner, tmp_path: Path) -> None:
    reduced_config = owner.without("databases")
    refused = owner.run("--config", reduced_config, "--to", "new-cluster", "--plan", expect=4)
    assert "only vault databases has database/postgres/main-db/docfast" in refused.stderr
    assert "add vaults.databases again" in refused.stderr
    owner.run("--config", reduced_config, "--into", str(tmp_path / "out"), expect=4)
    assert not (tmp_path / "out").exists()
    plan = owner.plan("--config", reduced_config, "--to", "new-cluster", "--accept-incomplete")
    assert "datastore" in {entry["source"] for entry in plan["draws_on"]}
    assert any("database/postgres/main-db/docfast is gone" in warning for warning in plan["warnings"])
    with pytest.raises(ConfigurationError, match="only vault databases has the requested data"):
        vaults(load(Path(reduced_config)))["databases"].archives()


def test_what_preflight_refuses_is_not_begun(owner: Owner) -> None:
    refused = owner.run("--to", "new-cluster", "--accept-data-loss", expect=4)
    assert "clusters.new-cluster.ssh.key" in refused.stderr
    assert journal.newest("new-cluster") is None
    owner.run("--to", "new-cluster", "--destroy", expect=16)


@contextmanager
def cut_short(owner: Owner, target: str) -> Iterator[None]:
    """Create the journal of a restore that was killed while creating a server."""
    restore_journal = journal.begin(target, "20260301t040000z-abc123", owner.plan("--to", target))
    restore_journal.write(step="server k3s-mgr", status=journal.STARTED)
    try:
        yield
    finally:
        restore_journal.path.unlink()


def test_a_restore_that_was_cut_short_is_not_begun_beside_itself(owner: Owner) -> None:
    """A second set of servers would need the same names."""
    with cut_short(owner, "new-cluster"):
        refused = owner.run("--to", "new-cluster", "--accept-data-loss", expect=16)
        assert "was interrupted, and its resources still exist" in refused.stderr
        assert "--resume" in refused.stderr
        assert "--destroy" in refused.stderr
        rehearsed = owner.run("--to", "new-cluster", "--rehearsal", "1h", "--mode", "manifests", expect=16)
        assert "--destroy" in rehearsed.stderr, "only the last one that was begun can be gone on with"


def test_hosts_of_ones_own_are_not_destroyed(owner: Owner) -> None:
    with cut_short(owner, "hosts"):
        assert "are your own" in owner.run("--to", "hosts", "--destroy", expect=16).stderr
        newest = journal.newest("hosts")
        assert newest is not None
        history = journal.read(newest)
        assert history is not None
        assert not history.finished


@pytest.mark.parametrize(
    "arguments",
    [
        ("--to", "new-cluster", "--mode", "copy"),
        ("--to", "new-cluster", "--namespace", "postgres"),
        ("--to", "new-cluster", "--namespace", "a=b", "--namespace", "a=c", "--mode", "manifests"),
        ("--to", "new-cluster", "--namespace", "a=x", "--namespace", "b=x", "--mode", "manifests"),
        ("--to", "new-cluster", "--namespace", "postgres=data", "--mode", "etcd"),
        ("--to", "new-cluster", "--resume", "--mode", "etcd"),
        ("--to", "new-cluster", "--resume", "--replace"),
        ("--to", "new-cluster", "--destroy", "--plan"),
        ("--to", "new-cluster", "--destroy", "--resume"),
        ("--to", "new-cluster", "--only", "server-files"),
        ("--to", "new-cluster", "--only", "databases", "--mode", "manifests"),
        ("--to", "spare", "--mode", "etcd"),
        ("--to", "spare", "--replace"),
        ("--to", "spare", "--old-is-dead"),
        ("--to", "hosts", "--replace"),
        ("--into", "out", "--mode", "etcd"),
    ],
    ids=" ".join,
)
def test_choices_that_make_no_sense_are_refused(owner: Owner, arguments: tuple[str, ...]) -> None:
    assert owner.run(*arguments, expect=2).stderr.startswith("error: ")

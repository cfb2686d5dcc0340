"""Planning and preflight of ``drkit restore``, with a real vault and fake sources."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from drkit.backup.create_point import create_point
from drkit.cli.main import app
from drkit.cluster.kube.client import connect
from drkit.common.clock import SystemClock
from drkit.common.errors import ConfigurationError
from drkit.common.progress import PlainReporter
from drkit.common.values import from_document
from drkit.config.loader import load_config
from drkit.sources.interfaces.source_discovery import InventoryReport
from drkit.steps.base import RestorePlan
from drkit.steps.restore_journal import StatusEntry
from drkit.steps.restore_summaries import RunStatus, journal_paths
from drkit.vault.borg import open_vaults
from tests.support.kube.api_server import memory_api, resource
from tests.support.kube.manifest_export import export
from tests.support.restore.cluster_sources import SOURCES, FakeSource
from tests.support.restore.planning import with_uncovered_volume
from tests.support.restore.step_runner import summary_of, write_journal
from tests.support.vault.engines import site_of

pytestmark = pytest.mark.hours


CONFIG = """
cluster: {name: docfast}
vaults:
  cluster: {url: cluster, passphrase: {file: passphrase}}
  databases: {url: databases, passphrase: {file: passphrase}}
health: [{url: "https://docfast.dev/health"}]
targets:
  new-cluster: {provider: hetzner, token: {env: HCLOUD_TOKEN}, servers: [k3s-mgr], agents: [k3s-w1],
                load_balancer: k3s-lb, dns: [docfast.dev]}
  spare: {databases: [{name: docfast, dsn: {env: SPARE_DSN}}]}
  hosts: {servers: [{name: s1, address: 198.51.100.7}]}
"""
SERVER_STARTED = StatusEntry(step="server k3s-mgr", status=RunStatus.STARTED)


def exported_objects() -> FakeSource:
    clusters = resource("clusters", "Cluster", "postgresql.cnpg.io")
    with memory_api() as api:
        api.resources.append(clusters)
        spec = {"instances": 1, "externalClusters": [{"name": "origin"}]}
        api.add(clusters, {"metadata": {"namespace": "postgres", "name": "main-db"}, "spec": spec})
        exported = export(connect(api.access))
    return FakeSource("manifests", content=exported.archive, details=exported.details)


class RestoreCli:
    """A command runner with a backup of a cluster in which one volume is not backed up."""

    def __init__(self, directory: Path, sources: Sequence[FakeSource] = SOURCES) -> None:
        self._file = directory / "drkit.yaml"
        self._file.write_text(CONFIG)
        (directory / "passphrase").write_text("correct horse battery staple\n")
        self.back_up(sources)

    def back_up(self, sources: Sequence[FakeSource]) -> None:
        config = load_config(self._file)
        result = create_point(
            site_of(config, open_vaults(config)),
            (*sources, exported_objects()),
            SystemClock(),
            PlainReporter(),
            inventory=InventoryReport(applications=(with_uncovered_volume("docfast", "uploads"),)),
        )

        has_failure = any(source.fails for source in sources)
        assert result.descriptor.complete != has_failure

    def run(self, *arguments: str, command: str = "restore", expect: int = 0) -> Result:
        """Run a command."""
        result = CliRunner().invoke(app, [*command.split(), "--config", str(self._file), *arguments])
        assert result.exit_code == expect, result.output
        return result

    def without(self, vault: str) -> str:
        """Write a configuration without the given vault and return its path."""
        reduced_config = self._file.with_name("less.yaml")
        reduced_config.write_text(
            "".join(line for line in CONFIG.splitlines(keepends=True) if not line.startswith(f"  {vault}: {{url"))
        )
        return str(reduced_config)

    def with_target(self, target: str) -> str:
        """Write a configuration with another entry under ``targets`` and return its path."""
        extended_config = self._file.with_name("more.yaml")
        extended_config.write_text(CONFIG + target)
        return str(extended_config)

    def plan(self, *arguments: str) -> dict[str, Any]:
        """Return the plan that ``--plan --json`` prints. The exit code must agree with its refusals."""
        result = CliRunner().invoke(app, ["restore", "--config", str(self._file), "--plan", "--json", *arguments])
        document: dict[str, Any] = json.loads(result.stdout)["plan"]
        assert result.exit_code == (16 if document["refusals"] else 0), result.output
        return document


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RestoreCli]:
    """Create one backup for all tests, none of which changes the vault."""
    directory = tmp_path_factory.mktemp("owner")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(directory / "state"))
        patch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
        yield RestoreCli(directory)


@pytest.fixture(autouse=True)
def token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HCLOUD_TOKEN", "t" * 64)


def test_plan_names_a_missing_token(cli: RestoreCli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HCLOUD_TOKEN")
    assert "HCLOUD_TOKEN is not set" in cli.plan("--to", "new-cluster")["refusals"][-1]["message"]


def test_plan_shows_sources_and_steps_and_is_deterministic(cli: RestoreCli) -> None:
    plan = cli.plan("--to", "new-cluster")
    assert plan["mode"] == "etcd"
    ids = [step["id"] for step in plan["steps"]]
    assert ids[0] == "network"
    assert ids[-4:] == ["public-names", "field-managers", "replicas", "database-replicas"]
    assert "load postgres/main-db/docfast" in ids
    assert {entry["source"] for entry in plan["sources"]} == {source.name for source in SOURCES} | {"manifests"}
    assert all(entry["age"] >= 0 for entry in plan["sources"])
    assert cli.plan("--to", "new-cluster")["steps"] == plan["steps"]

    fresh = cli.plan("--to", "new-cluster", "--mode", "manifests")
    assert "objects apply" in [step["id"] for step in fresh["steps"]]

    output = cli.run("--to", "new-cluster", "--plan", expect=16).stdout
    assert "server k3s-w1" in output
    assert "volume docfast/uploads has no backup" in output

    assert cli.plan("--to", "hosts")["steps"][0]["id"] == "server s1"


def test_plan_estimates_each_application_and_names_what_passes_through_this_machine(cli: RestoreCli) -> None:
    estimate = cli.plan("--to", "new-cluster")["estimate"]

    (application,) = estimate["applications"]
    assert 0 < application["seconds"] <= estimate["seconds"]
    assert [data["reason"] for data in estimate["relayed"]] == ["a vault that the nodes cannot log in to"]


def test_plan_that_would_be_refused_is_not_ready_at_both_ends(cli: RestoreCli) -> None:
    output = cli.run("--to", "new-cluster", "--plan", expect=16).stdout
    before, steps, reasons = output.split("NOT READY: the restore would be refused")
    assert (before, "steps:" in steps) == ("", True)
    for text in ("no backup of docfast/uploads", "add --allow-data-loss", "ssh.key: expected the key to log in"):
        assert text in reasons
    (refusal,) = cli.plan("--to", "new-cluster", "--allow-data-loss")["refusals"]
    assert "ssh.key" in refusal["message"]
    with interrupted_restore(cli, "new-cluster"):
        assert "continue it with --resume" in cli.run("--to", "new-cluster", "--plan", expect=16).stdout
    (refusal,) = cli.plan("--to", "spare", "--only", "databases/docfast")["refusals"]
    assert "SPARE_DSN is not set" in refusal["message"]
    assert "NOT READY" not in cli.run("--to", "hosts", "--only", "databases/docfast", "--plan").stdout


def test_example_targets_of_the_hints_lead_to_a_ready_plan(cli: RestoreCli, tmp_path: Path) -> None:
    """The backup has no server types, because the cluster has no token."""
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    hint = cli.run("--to", "rebuilt", "--plan", expect=4).stderr
    example = hint[hint.rindex("  rebuilt: ") :].replace("FILE", str(key))
    options = ("--to", "rebuilt", "--allow-data-loss", "--config")
    assert cli.plan(*options, cli.with_target(example))["refusals"] == []

    bare, values = re.split(r",\n +", example)
    (refusal,) = cli.plan(*options, cli.with_target(f"{bare}}}"))["refusals"]
    assert refusal["hint"] == f"for example, add to targets.rebuilt: {{{values.strip()}"


def test_only_plans_a_single_database_or_object(cli: RestoreCli) -> None:
    plan = cli.plan("--to", "new-cluster", "--only", "databases/docfast")
    assert [step["action"] for step in plan["steps"]][:4] == ["check-api", "pause-gitops", "roles", "create"]
    cli.run("--to", "new-cluster", "--only", "manifests/nope/Deployment/typo", "--plan", expect=15)
    plan = cli.plan("--to", "new-cluster", "--only", "manifests/postgres/Cluster/main-db")
    assert [step["id"] for step in plan["steps"]] == [
        "check-api",
        "pause-gitops",
        "objects apply",
        "owners",
        "field-managers",
        "resume-gitops",
    ]
    assert plan["steps"][2]["title"] == "apply postgres/Cluster/main-db"


def test_target_without_servers_gets_a_database_plan(cli: RestoreCli) -> None:
    plan = cli.plan("--to", "spare", "--only", "databases/docfast")
    assert [step["action"] for step in plan["steps"]][1:] == [
        "create",
        "load",
        "analyze",
        "verify",
        "rename-database",
        "settings",
    ]


def test_volume_without_backup_requires_accepting_data_loss(cli: RestoreCli) -> None:
    refused = cli.run("--to", "new-cluster", expect=16)
    assert "docfast/uploads" in refused.stderr
    assert "--allow-data-loss" in refused.stderr
    assert not journal_paths("new-cluster")


def test_unconfigured_vault_requires_accepting_an_incomplete_restore(cli: RestoreCli, tmp_path: Path) -> None:
    reduced_config = cli.without("databases")
    refused = cli.run("--config", reduced_config, "--to", "new-cluster", "--plan", expect=4)
    assert "only vault databases has database/postgres/main-db/docfast" in refused.stderr
    assert "no backup of 1 of 1 CloudNativePG clusters, docfast/uploads" in refused.stderr, (
        "the option would accept this loss too"
    )
    assert "add vaults.databases again" in refused.stderr
    cli.run("--config", reduced_config, "--output", str(tmp_path / "out"), command="extract", expect=4)
    assert not (tmp_path / "out").exists()
    plan = cli.plan("--config", reduced_config, "--to", "new-cluster", "--allow-data-loss")
    assert "datastore" in {entry["source"] for entry in plan["sources"]}
    assert any("database/postgres/main-db/docfast is missing" in warning for warning in plan["warnings"])
    with pytest.raises(ConfigurationError, match="only vault databases has the requested data"):
        open_vaults(load_config(Path(reduced_config)))["databases"].archives()


def test_failed_preflight_leaves_no_journal(cli: RestoreCli) -> None:
    refused = cli.run("--to", "new-cluster", "--allow-data-loss", expect=4)
    assert "targets.new-cluster.ssh.key" in refused.stderr
    assert not journal_paths("new-cluster")
    cli.run("--to", "new-cluster", command="restore teardown", expect=16)


@contextmanager
def interrupted_restore(cli: RestoreCli, target: str) -> Iterator[None]:
    """Create the journal of a restore that was killed while creating a server."""
    restore_journal = write_journal(from_document(RestorePlan, cli.plan("--to", target)), SERVER_STARTED)
    try:
        yield
    finally:
        restore_journal.path.unlink()


def test_interrupted_restore_blocks_a_new_one(cli: RestoreCli) -> None:
    """A second set of servers would need the same names."""
    with interrupted_restore(cli, "new-cluster"):
        refused = cli.run("--to", "new-cluster", "--allow-data-loss", expect=16)
        assert "was interrupted, and its resources still exist" in refused.stderr
        assert "--resume" in refused.stderr
        assert "drkit restore teardown" in refused.stderr
        rehearsed = cli.run("--to", "new-cluster", "--mode", "manifests", command="rehearse --keep", expect=16)
        assert "drkit restore teardown" in rehearsed.stderr, "only the latest restore can be resumed"


def test_restore_of_another_cluster_is_neither_resumed_nor_destroyed(cli: RestoreCli) -> None:
    plan = cli.plan("--to", "new-cluster")
    assert plan["cluster"]
    other = write_journal(from_document(RestorePlan, {**plan, "cluster": "another"}), SERVER_STARTED)
    try:
        assert (
            "no restore to new-cluster was interrupted" in cli.run("--to", "new-cluster", "--resume", expect=16).stderr
        )
        assert (
            "no restore to new-cluster was started"
            in cli.run("--to", "new-cluster", command="restore teardown", expect=16).stderr
        )
    finally:
        other.path.unlink()


def test_destroy_refuses_existing_hosts_and_keeps_the_restore_resumable(cli: RestoreCli) -> None:
    with interrupted_restore(cli, "hosts"):
        assert "are your own" in cli.run("--to", "hosts", command="restore teardown", expect=16).stderr
        assert not summary_of(journal_paths("hosts")[0]).finished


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
        ("--to", "new-cluster", "--only", "server-files"),
        ("--to", "new-cluster", "--only", "databases", "--mode", "manifests"),
        ("--to", "spare", "--mode", "etcd"),
        ("--to", "spare", "--replace"),
        ("--to", "spare", "--old-is-dead"),
        ("--to", "hosts", "--replace"),
    ],
    ids=" ".join,
)
def test_conflicting_options_are_usage_errors(cli: RestoreCli, arguments: tuple[str, ...]) -> None:
    assert cli.run(*arguments, expect=2).stderr.startswith("error: ")


def test_plan_of_a_copy_names_what_differs_from_the_original(cli: RestoreCli) -> None:
    result = cli.run(
        "--to", "hosts", "--only", "manifests/postgres", "--namespace", "postgres=copy", "--plan", "--json"
    )
    isolation, warning = json.loads(result.stdout)["plan"]["warnings"]
    assert "network policy" in isolation
    assert warning.startswith("changed in the clone: Cluster postgres/main-db: ")


@pytest.mark.parametrize(
    "server",
    [{"instance": {"pod": "db-1", "role": "primary"}}, {"pod_server": {"entry": {"workload": "shop/db"}}}],
    ids=["CloudNativePG", "without an operator"],
)
def test_database_that_was_never_dumped_is_a_loss(
    server: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    orders = FakeSource("database/shop/db/orders", ("databases",), details=server)
    others = [*SOURCES, replace(orders, name="database/shop/db/sessions")]
    with_failure = [*others, replace(orders, fails=True)]
    cli = RestoreCli(tmp_path, with_failure)

    assert f"{orders.name} has no backup" in str(cli.plan("--to=new-cluster")["refusals"])
    assert orders.name not in str(cli.plan("--to=new-cluster", "--allow-data-loss")["refusals"])

    cli.back_up([*others, orders])
    cli.back_up(with_failure)

    assert orders.name not in str(cli.plan("--to=new-cluster")["refusals"])


def test_rehearsal_never_writes_to_an_external_datastore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    external = FakeSource("datastore", details={"datastore": "postgresql", "server": "k3s-mgr"})
    cli = RestoreCli(tmp_path, [external, *(source for source in SOURCES if source.name != external.name)])

    refused = cli.run("--to=hosts", "--plan", "--mode=etcd", command="rehearse --keep", expect=2)
    planned = cli.run("--to=hosts", "--plan", "--json", command="rehearse --keep")

    assert "outside the nodes" in refused.stderr
    assert json.loads(planned.stdout)["plan"]["mode"] == "manifests"

"""Tests for the repositories that CronJob pods write and read."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from drkit.backup.escrow.collect_keys import find_secret_references
from drkit.cli.main import app
from drkit.common.config.loader import load_config
from drkit.service.cronjobs.kustomize import render_tree
from drkit.service.schedule.jobs import configured_jobs
from tests.support.schedule.cronjobs_tree import config, config_document, granted_permissions, of_kind


def _target_vaults(document: dict[str, Any]) -> dict[str, str]:
    """Return the URLs of the vaults that receive a pod's databases, by name."""
    names = [name for database in document["databases"] for name in database.get("vaults", ["databases"])]
    return {name: document["vaults"][name]["url"] for name in names}


def test_each_namespace_has_its_own_repository() -> None:
    """Retention assumes that all points in a repository cover the same databases."""
    rendered = render_tree(config(databases=[{"cnpg": "a/x"}, {"cnpg": "b/y"}, {"cnpg": "b/z"}]), "x", {}, {})
    targets = {
        path.split("/")[2]: _target_vaults(yaml.safe_load(text))
        for path, text in rendered.files.items()
        if path.endswith("/drkit.yaml") and "/databases-" in path
    }
    assert targets == {
        "databases-a": {"databases-a": "ssh://u1@box.example:23/./d-a"},
        "databases-b": {"databases-b": "ssh://u1@box.example:23/./d-b"},
    }


def test_databases_are_distributed_over_an_indexed_job() -> None:
    names = [f"shop{number:03}" for number in range(100)]
    databases = [{"cnpg": "postgres/main-db", "databases": names}]
    rendered = render_tree(config(databases=databases, cronjobs={"shares": 8}), "x", {}, {})
    job = of_kind(rendered, "CronJob")["drkit-databases"]["spec"]["jobTemplate"]["spec"]
    assert (job["completionMode"], job["completions"], job["parallelism"]) == ("Indexed", 9, 6)
    assert "backoffLimit" not in job
    [container] = job["template"]["spec"]["containers"]
    assert container["args"][-1] == "/etc/drkit/config/drkit-$(JOB_COMPLETION_INDEX).yaml"
    order = [variable["name"] for variable in container["env"]]
    assert order.index("JOB_COMPLETION_INDEX") < order.index("XDG_STATE_HOME")
    found = [yaml.safe_load(rendered.files[f"overlays/x/databases-postgres/drkit-{index}.yaml"]) for index in range(8)]
    assigned = [name for document in found for name in document["databases"][0]["databases"]]
    assert sorted(assigned) == names
    assert {len(document["databases"][0]["databases"]) for document in found} == {12, 13}
    targets = {name: url for document in found for name, url in _target_vaults(document).items()}
    assert len(targets) == 8
    assert {document["sealing"] for document in found} == {"later"}
    last = yaml.safe_load(rendered.files["overlays/x/databases-postgres/drkit-8.yaml"])
    assert last["sealing"] == "together"
    assert {name: vault["url"] for name, vault in last["vaults"].items() if name != "databases"} == targets


def test_loaded_configuration_has_a_vault_for_each_share(tmp_path: Path) -> None:
    databases = [{"cnpg": "postgres/main-db", "databases": ["a", "b", "c"]}]
    text = json.dumps(config_document(databases=databases, cronjobs={"shares": 8}))
    (tmp_path / "drkit.yaml").write_text(text)
    config = load_config(tmp_path / "drkit.yaml")
    assert set(config.vaults) == {"cluster", "databases", "databases-0", "databases-1", "databases-2"}
    assert config.shares == dict.fromkeys(("databases-0", "databases-1", "databases-2"), "databases")
    assert config.vaults["databases-2"].url == "ssh://u1@box.example:23/./d-2"
    assert {job.name for job in configured_jobs(config, tmp_path)} >= {"backup/cluster", "backup/databases", "prune"}
    assert not [key for key in find_secret_references(config) if "databases-" in key.name]


SEVERAL = [
    {"cnpg": "a/x", "databases": ["one", "two"]},
    {"cnpg": "b/y"},
    {"name": "billing", "dsn": {"env": "B"}},
    {"name": "shop", "dsn": {"env": "S"}},
]


@pytest.mark.parametrize(
    ("shares", "behind"),
    [
        (1, ("-a", "-b", "-external-databases")),
        (8, ("-a-0", "-a-1", "-b", "-external-databases-0", "-external-databases-1")),
    ],
)
def test_every_written_repository_is_verified_and_pruned(shares: int, behind: tuple[str, ...], tmp_path: Path) -> None:
    file = tmp_path / "drkit.yaml"
    file.write_text(json.dumps(config_document(databases=SEVERAL, cronjobs={"shares": shares})))
    config = load_config(file)
    rendered = render_tree(config, "x", {}, {})
    targets: set[tuple[str, str]] = set()
    read = {}
    for path, text in rendered.files.items():
        reference, _, name = path.removeprefix("overlays/x/").partition("/")
        if not name.startswith("drkit") or not path.startswith("overlays/"):
            continue
        document = yaml.safe_load(text)
        if reference.startswith(("databases", "external")) and document.get("sealing") != "together":
            targets |= _target_vaults(document).items()
        elif reference.startswith(("prune", "verify")):
            read[reference] = {(name, vault["url"]) for name, vault in document["vaults"].items()}
    assert targets == {(f"databases{suffix}", f"ssh://u1@box.example:23/./d{suffix}") for suffix in behind}
    assert len(read) == 3
    assert all(targets < vaults for vaults in read.values())
    assert targets < {(name, vault.url) for name, vault in config.vaults.items()}
    assert {reference.name for reference in find_secret_references(config) if reference.config_path[0] == "vaults"} == {
        f"vaults.{name}.{key}" for name in ("cluster", "databases") for key in ("passphrase", "ssh.key")
    }


def test_external_databases_are_distributed_too() -> None:
    rendered = render_tree(config(databases=SEVERAL[2:], cronjobs={"shares": 2}), "x", {}, {})
    directory = "overlays/x/external-databases-drkit"
    found = [yaml.safe_load(rendered.files[f"{directory}/drkit-{index}.yaml"]) for index in range(3)]
    assert [[database["name"] for database in document["databases"]] for document in found] == [
        ["billing"],
        ["shop"],
        ["billing", "shop"],
    ]
    assert [document["sealing"] for document in found] == ["later", "later", "together"]
    assert set(found[2]["vaults"]) == {"databases", "databases-0", "databases-1"}
    permissions = granted_permissions(rendered, "drkit-external-databases-shares")
    assert {(permission.verb, permission.resource) for permission in permissions} == {("get", "jobs")}
    assert of_kind(rendered, "ServiceAccount")["drkit-external-databases"]["automountServiceAccountToken"] is True


def test_extra_repositories_require_a_cronjobs_section(tmp_path: Path) -> None:
    """Without the section, other commands would not know these repositories."""
    file = tmp_path / "drkit.yaml"
    file.write_text(json.dumps(config_document(databases=SEVERAL)))
    assert set(load_config(file).vaults) == {"cluster", "databases"}
    refused = CliRunner().invoke(app, ["cronjobs", "render", "--config", str(file), "--json"])
    assert refused.exit_code == 4
    assert "databases-external-databases" in json.loads(refused.stdout)["error"]["message"]
    assert "cronjobs: {image" in json.loads(refused.stdout)["error"]["hint"]


def test_shares_never_outnumber_databases() -> None:
    """A pod without a database would fail."""
    rendered = render_tree(config(cronjobs={"shares": 8}), "x", {}, {})
    assert "completions" not in of_kind(rendered, "CronJob")["drkit-databases"]["spec"]["jobTemplate"]["spec"]

"""Tests for the repositories that CronJob pods write and read."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import yaml
from drkit.service.cronjobs.kustomize import render_tree
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.common.config.loader import load_config
from drkit.common.config.references import find_secret_references
from drkit.service.schedule.jobs import configured_jobs
from tests.support.schedule.cronjobs_tree import config, config_document


def _target_vaults(document: dict[str, Any]) -> dict[str, str]:
    """Return the URLs of the vaults that receive a pod's databases, by name."""
    names = [name for database in document["databases"] for name in database.get("vaults", ["databases"])]
    return {name: document["vaults"][name]["url"] for name in names}


def test_each_namespace_has_its_own_repository() -> None:
    """Retention assumes that all points in a repository cover the same databases."""
    rendered = render_tree(config(databases=[{"cnpg": "a/x"}, {"cnpg": "b/y"}, {"cnpg": "b/z"}]), "x")
    targets = {
        path.split("/")[2]: _target_vaults(yaml.safe_load(text))
        for path, text in rendered.files.items()
        if path.endswith("/drkit.yaml") and "/databases-" in path
    }
    assert targets == {
        "databases-a": {"databases-a": "ssh://u1@box.example:23/./d-a"},
        "databases-b": {"databases-b": "ssh://u1@box.example:23/./d-b"},
    }


def test_loaded_configuration_has_a_vault_for_each_namespace(tmp_path: Path) -> None:
    databases = [{"cnpg": f"{namespace}/main-db"} for namespace in "abc"]
    text = json.dumps(config_document(databases=databases, cronjobs={}))
    (tmp_path / "drkit.yaml").write_text(text)
    config = load_config(tmp_path / "drkit.yaml")
    assert set(config.vaults) == {"cluster", "databases", "databases-a", "databases-b", "databases-c"}
    assert config.derived_vaults == dict.fromkeys(("databases-a", "databases-b", "databases-c"), "databases")
    assert config.vaults["databases-c"].url == "ssh://u1@box.example:23/./d-c"
    assert {job.name for job in configured_jobs(config, tmp_path)} >= {"backup/cluster", "backup/databases", "prune"}
    assert not [key for key in find_secret_references(config) if "databases-" in key.name]


SEVERAL = [
    {"cnpg": "a/x", "databases": ["one", "two"]},
    {"cnpg": "b/y"},
    {"name": "billing", "dsn": {"env": "B"}},
    {"name": "shop", "dsn": {"env": "S"}},
]


def test_every_written_repository_is_verified_and_pruned(tmp_path: Path) -> None:
    file = tmp_path / "drkit.yaml"
    file.write_text(json.dumps(config_document(databases=SEVERAL, cronjobs={})))
    config = load_config(file)
    rendered = render_tree(config, "x")
    targets: set[tuple[str, str]] = set()
    read = {}
    for path, text in rendered.files.items():
        reference, _, name = path.removeprefix("overlays/x/").partition("/")
        if not name.startswith("drkit") or not path.startswith("overlays/"):
            continue
        document = yaml.safe_load(text)
        if reference.startswith(("databases", "external")):
            targets |= _target_vaults(document).items()
        elif reference.startswith(("prune", "verify")):
            read[reference] = {(name, vault["url"]) for name, vault in document["vaults"].items()}
    assert targets == {
        (f"databases{suffix}", f"ssh://u1@box.example:23/./d{suffix}") for suffix in ("-a", "-b", "-external-databases")
    }
    assert len(read) == 3
    assert all(targets < vaults for vaults in read.values())
    assert targets < {(name, vault.url) for name, vault in config.vaults.items()}
    assert {reference.name for reference in find_secret_references(config) if reference.config_path[0] == "vaults"} == {
        f"vaults.{name}.{key}" for name in ("cluster", "databases") for key in ("passphrase", "ssh.key")
    }


def test_extra_repositories_require_a_cronjobs_section(tmp_path: Path) -> None:
    """Without the section, other commands would not know these repositories."""
    file = tmp_path / "drkit.yaml"
    file.write_text(json.dumps(config_document(databases=SEVERAL)))
    assert set(load_config(file).vaults) == {"cluster", "databases"}
    refused = CliRunner().invoke(app, ["cronjobs", "render", "--config", str(file), "--json"])
    assert refused.exit_code == 4
    assert "databases-external-databases" in json.loads(refused.stdout)["error"]["message"]
    assert "cronjobs: {image" in json.loads(refused.stdout)["error"]["hint"]

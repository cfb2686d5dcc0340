"""Tests for ``drkit cronjobs render``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from drkit.service.cronjobs.kustomize import render_tree
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.common.errors import ConfigurationError
from tests.support import ROOT
from tests.support.schedule.cronjobs_tree import config, config_document

REMOTE_VAULT = {"url": "ssh://u@b:23/./d", "passphrase": {"env": "P"}, "schedule": "0 3 * * *"}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"vaults": {"databases": {"url": "/srv/vault", "passphrase": {"env": "P"}, "schedule": "0 3 * * *"}}}, "url"),
        ({"vaults": {"databases": {"url": "ssh://u@b:23/./d", "passphrase": {"env": "P"}}}}, "no backup is scheduled"),
        ({"vaults": {"databases": {**REMOTE_VAULT, "ssh": {"jump": "bastion"}}}}, "jump"),
    ],
)
def test_configuration_unusable_in_pods_is_rejected(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        render_tree(config(**change), "x")


def test_jobs_that_are_not_rendered_are_reported(tmp_path: Path) -> None:
    patch = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "coredns", "namespace": "kube-system"}}
    extra = {"patches": [patch], "targets": {"scratch": {"provider": "lab"}}, "schedule": {"rehearsal": "0 1 1 * *"}}
    (tmp_path / "drkit.yaml").write_text(json.dumps(config_document(**extra, databases=[])))
    argv = ["cronjobs", "render", "--config", str(tmp_path / "drkit.yaml")]
    report = json.loads(CliRunner().invoke(app, [*argv, "--json"]).stdout)
    assert list(report["unsupported"]) == ["backup/databases", "harden", "reap", "rehearsal"]
    assert "cnpg: NAMESPACE/NAME" in report["unsupported"]["backup/databases"]
    result = CliRunner().invoke(app, [*argv, "--to", str(tmp_path / "out")])
    assert "NOT RENDERED: harden: run it on a host" in result.stdout


def test_removed_job_causes_a_warning_to_delete_it(tmp_path: Path) -> None:
    """Applying the new tree deletes nothing, so a removed drill would keep running."""
    (tmp_path / "drkit.yaml").write_text(json.dumps(config_document(schedule={"drills": "0 4 * * *"})))
    arguments = ["cronjobs", "render", "--to", str(tmp_path / "tree"), "--overlay", "x", "--json", "--config"]
    first = CliRunner().invoke(app, [*arguments, str(tmp_path / "drkit.yaml")])
    assert json.loads(first.stdout)["warnings"] == []
    (tmp_path / "drkit.yaml").write_text(json.dumps(config_document()))
    second = CliRunner().invoke(app, [*arguments, str(tmp_path / "drkit.yaml")])
    [warning] = json.loads(second.stdout)["warnings"]
    assert f"kubectl delete -k {tmp_path}/tree/overlays/x/drills-drkit" in warning


def test_files_are_printed_without_an_output_directory(tmp_path: Path) -> None:
    argv = ["cronjobs", "render", "--config", str(ROOT / "cronjobs/reference.drkit.yaml"), "--overlay", "reference"]
    result = CliRunner().invoke(app, argv)
    assert result.exit_code == 0
    assert "# --- overlays/reference/kustomization.yaml" in result.stdout
    assert not list(tmp_path.iterdir())

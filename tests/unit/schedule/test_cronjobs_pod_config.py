"""Tests for the configuration and secrets of each CronJob pod."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml
from drkit.service.cronjobs.cronjob_config import SECRETS_DIR
from drkit.service.cronjobs.kustomize import render_tree

from drkit.common.config.loader import load_config
from drkit.common.config.model import Config
from drkit.service.schedule.jobs import configured_jobs, find_job
from tests.support.schedule.cronjobs_tree import ALL_JOBS, COMMITTED, OVERLAYS, config, config_document, of_kind


def test_no_secret_or_secret_location_is_rendered(tmp_path: Path) -> None:
    (tmp_path / "passphrase").write_text("very-secret")
    text = json.dumps(config_document(**ALL_JOBS, cronjobs={}))
    file = tmp_path / "drkit.yaml"
    file.write_text(text.replace("/root/keys/passphrase", "passphrase"))
    rendered = render_tree(load_config(file), "x")
    output = "".join(rendered.files.values())
    for sensitive in ("very-secret", str(tmp_path), "/root/", "BILLING_DSN"):
        assert sensitive not in output
    assert not of_kind(rendered, "Secret")


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_pod_configuration_is_valid_and_its_files_are_in_the_secret(overlay: str, tmp_path: Path) -> None:
    rendered = render_tree(load_config(COMMITTED / f"{overlay}.drkit.yaml"), overlay)
    keys = {job.directory: set(secret.keys) for job, secret in zip(rendered.jobs, rendered.secrets, strict=True)}
    checked = 0
    for path, text in rendered.files.items():
        if not path.rpartition("/")[2].startswith("drkit"):
            continue
        (tmp_path / "drkit.yaml").write_text(text)
        config = load_config(tmp_path / "drkit.yaml")
        directory = path.split("/")[2]
        referenced = {word.removeprefix(f"{SECRETS_DIR}/") for word in text.split() if word.startswith(SECRETS_DIR)}
        if directory.startswith("prune"):
            referenced = {f"{key}.pub" if key == "signing.key" else key for key in referenced}
        assert referenced <= keys[directory]
        uses_api = directory.startswith(("databases", "everything", "drills"))
        assert (config.cluster.kubeconfig == "in-cluster") is uses_api
        assert all(vault.ssh.known_hosts and vault.ssh.key for vault in config.vaults.values())
        checked += 1
        [job] = {scheduled.name for scheduled in configured_jobs(config, tmp_path / "drkit.yaml")}
        assert (
            find_job(config, tmp_path / "drkit.yaml", job if not directory.startswith("everything") else "backup")
            is not None
        )
    assert checked == (5 if overlay == "reference" else 7)


def test_pod_gets_the_notification_settings_of_its_job() -> None:
    notify = {
        "urls": [{"env": "URL"}],
        "on": ["failure"],
        "ping": {"backup/databases": {"env": "A"}, "verify-deep": {"env": "B"}},
    }
    rendered = render_tree(config(notify=notify, cronjobs={"ports": [8443]}), "x")
    secrets = {secret.name: set(secret.keys) for secret in rendered.secrets}
    assert secrets["drkit-databases"] >= {"notify-url-0", "notify-ping-backup_2f_databases"}
    assert secrets["drkit-verify-deep"] >= {"notify-url-0", "notify-ping-verify-deep"}
    assert not any(key.startswith("notify-ping") for key in secrets["drkit-prune"])
    assert yaml.safe_load(rendered.files["overlays/x/prune-drkit/drkit.yaml"])["notify"]["on"] == ["failure"]
    for policy in of_kind(rendered, "NetworkPolicy").values():
        assert 8443 in {port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]}


def test_each_pod_pushes_its_own_metrics() -> None:
    metrics = {"push": "http://pushgateway.monitoring:9091", "textfile": "/var/lib/drkit.prom"}
    rendered = render_tree(config(metrics=metrics), "x")
    by_job = {
        path.split("/")[2]: Config.model_validate(yaml.safe_load(text)).metrics
        for path, text in rendered.files.items()
        if path.endswith("/drkit.yaml")
    }
    assert {(settings.push, settings.textfile) for settings in by_job.values()} == {(metrics["push"], None)}
    parts = {settings.part.name: settings.part.vaults for settings in by_job.values() if settings.part}
    assert parts.keys() == by_job.keys()
    assert parts == {
        "databases-postgres": ["databases"],
        "everything-drkit": ["cluster"],
        "prune-drkit": [],
        "verify-drkit": [],
        "verify-deep-drkit": [],
    }
    for policy in of_kind(rendered, "NetworkPolicy").values():
        assert 9091 in {port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]}


def test_prune_pod_has_only_the_public_signing_key() -> None:
    keys = {secret.name: set(secret.keys) for secret in render_tree(config(), "x").secrets}
    assert "signing.key" not in keys["drkit-prune"]
    assert "signing.key.pub" in keys["drkit-prune"]
    assert "signing.key" in keys["drkit-verify"]


def test_only_the_prune_pod_has_the_prune_key() -> None:
    ssh = {"key": "/root/.ssh/append", "prune_key": "/root/.ssh/full"}
    vaults = {
        name: {"url": f"ssh://u1@{name}.example:23/./x", "passphrase": {"file": f"/root/{name}"}, "ssh": ssh}
        for name in ("cluster", "databases", "far-a", "far-b")
    }
    vaults["cluster"]["schedule"] = "0 3 * * *"
    full_config = config(vaults=vaults, cluster={"vaults": list(vaults)}, databases=[])
    rendered = render_tree(full_config, "x")
    keys = {secret.name: set(secret.keys) for secret in rendered.secrets}
    for name in vaults:
        assert {f"{name}-prune-key", f"{name}-passphrase"} <= keys["drkit-prune"]
        assert f"{name}-ssh-key" not in keys["drkit-prune"]
        assert f"{name}-prune-key" not in keys["drkit-everything"]
    pod = Config.model_validate(yaml.safe_load(rendered.files["overlays/x/prune-drkit/drkit.yaml"]))
    assert str(pod.vaults["far-b"].ssh.key).endswith("/far-b-prune-key")


def test_borg_key_file_is_passed_to_pods() -> None:
    vaults = config_document()["vaults"]
    vaults["databases"]["key_file"] = "/root/keys/borg"
    rendered = render_tree(config(vaults=vaults, databases=[{"cnpg": "a/x"}, {"cnpg": "b/y"}]), "x")
    for job in ("everything", "prune", "verify"):
        text = rendered.files[f"overlays/x/{job}-drkit/drkit.yaml"]
        found = Config.model_validate(yaml.safe_load(text)).vaults
        keys = {name: str(vault.key_file) for name, vault in found.items() if vault.key_file}
        assert keys == {"databases": f"{SECRETS_DIR}/databases-borg-key"}
    assert "databases-borg-key" in next(secret.keys for secret in rendered.secrets if secret.name == "drkit-prune")


def test_job_has_exactly_the_vaults_of_its_sources() -> None:
    vault = {"passphrase": {"file": "/root/keys/passphrase"}, "ssh": {"key": "/root/.ssh/box"}}
    urls = {name: f"ssh://u1@{name}.example:23/./x" for name in ("cluster", "databases", "offsite", "far")}
    times = {"cluster": {"schedule": "0 3 * * *"}, "databases": {"schedule": "0 */6 * * *"}}
    full_config = config(
        vaults={name: {"url": url, **vault, **times.get(name, {})} for name, url in urls.items()},
        cluster={"vaults": ["cluster", "far"]},
        databases=[
            {"cnpg": "a/x", "vaults": ["databases", "offsite"]},
            {"name": "billing", "dsn": {"env": "B"}, "vaults": ["offsite"]},
        ],
        volumes=[{"claim": "docfast/uploads", "vaults": ["far"]}],
    )
    found = {
        path.split("/")[2]: Config.model_validate(yaml.safe_load(text))
        for path, text in render_tree(full_config, "x").files.items()
        if path.endswith("/drkit.yaml")
    }
    assert {name: set(pod.vaults) for name, pod in found.items()} == {
        "databases-a": {"databases", "databases-a", "offsite-a"},  # the first one has the job's times
        "external-databases-drkit": {"databases", "offsite-external-databases"},
        "everything-drkit": set(urls),
        **{
            f"{job}-drkit": {*urls, "databases-a", "offsite-a", "offsite-external-databases"}
            for job in ("prune", "verify", "verify-deep")
        },
    }
    assert found["everything-drkit"].volumes == full_config.volumes
    assert found["everything-drkit"].cluster.vaults == ["cluster", "far"]
    assert [database.vaults for database in found["everything-drkit"].databases] == [
        ["databases", "offsite"],
        ["offsite"],
    ]
    assert found["databases-a"].volumes == []


def test_pods_read_archives_as_often_as_configured() -> None:
    """``read_every`` reaches the pods that verify."""
    document = config_document(cronjobs={})
    document["vaults"] = {name: {**vault, "read_every": "7d"} for name, vault in document["vaults"].items()}
    files = render_tree(Config.model_validate(document), "x").files
    for job in ("verify", "verify-deep"):
        pod = Config.model_validate(yaml.safe_load(files[f"overlays/x/{job}-drkit/drkit.yaml"]))
        assert {vault.read_every for vault in pod.vaults.values()} == {7 * 86400}

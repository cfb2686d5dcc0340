"""Tests for the configuration and secrets of each CronJob pod."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest
import yaml

from drkit.config.load import load
from drkit.config.model import Config
from drkit.cronjobs.settings import SECRETS
from drkit.cronjobs.tree import render
from drkit.schedule.jobs import jobs, one
from tests.unit.cronjobs_tree import (
    COMMITTED,
    EVERYTHING_KNOWN,
    OVERLAYS,
    config,
    of_kind,
    written,
)

if TYPE_CHECKING:
    from pathlib import Path


def test_no_secret_is_rendered_and_no_place_of_one(tmp_path: Path) -> None:
    (tmp_path / "passphrase").write_text("very-secret")
    text = json.dumps(written(**EVERYTHING_KNOWN, cronjobs={}))
    file = tmp_path / "drkit.yaml"
    file.write_text(text.replace("/root/keys/passphrase", "passphrase"))
    rendered = render(load(file), "x", {}, {})
    output = "".join(rendered.files.values())
    for sensitive in ("very-secret", str(tmp_path), "/root/", "BILLING_DSN"):
        assert sensitive not in output
    assert not of_kind(rendered, "Secret")


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_a_pod_s_configuration_is_one(overlay: str, tmp_path: Path) -> None:
    rendered = render(load(COMMITTED / f"{overlay}.drkit.yaml"), overlay, {}, {})
    keys = {job.place: set(secret.keys) for job, secret in zip(rendered.jobs, rendered.secrets, strict=True)}
    checked = 0
    for path, text in rendered.files.items():
        if not path.rpartition("/")[2].startswith("drkit"):
            continue
        (tmp_path / "drkit.yaml").write_text(text)
        found = load(tmp_path / "drkit.yaml")
        place = path.split("/")[2]
        referenced = {word.removeprefix(f"{SECRETS}/") for word in text.split() if word.startswith(SECRETS)}
        if place.startswith("prune"):
            referenced = {f"{key}.pub" if key == "signing.key" else key for key in referenced}
        assert referenced <= keys[place]
        uses_api = place.startswith(("databases", "everything", "drills")) and found.sealing != "together"
        assert (found.cluster.kubeconfig == "in-cluster") is uses_api
        assert all(vault.ssh.known_hosts and vault.ssh.key for vault in found.vaults.values())
        checked += 1
        [job] = {scheduled.name for scheduled in jobs(found, tmp_path / "drkit.yaml")}
        assert one(found, tmp_path / "drkit.yaml", job if not place.startswith("everything") else "backup") is not None
    assert checked == (5 if overlay == "reference" else 11)


def test_each_pod_tells_those_who_are_told_of_its_job() -> None:
    notify = {
        "urls": [{"env": "URL"}],
        "on": ["failure"],
        "ping": {"backup/databases": {"env": "A"}, "verify-deep": {"env": "B"}},
    }
    rendered = render(config(notify=notify, cronjobs={"ports": [8443]}), "x", {}, {})
    secrets = {secret.name: set(secret.keys) for secret in rendered.secrets}
    assert secrets["drkit-databases"] >= {"notify-url-0", "notify-ping-backup_2f_databases"}
    assert secrets["drkit-verify-deep"] >= {"notify-url-0", "notify-ping-verify-deep"}
    assert not any(key.startswith("notify-ping") for key in secrets["drkit-prune"])
    assert yaml.safe_load(rendered.files["overlays/x/prune-drkit/drkit.yaml"])["notify"]["on"] == ["failure"]
    for policy in of_kind(rendered, "NetworkPolicy").values():
        assert 8443 in {port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]}


def test_each_pod_pushes_what_it_knows_and_reaches_the_gateway() -> None:
    metrics = {"push": "http://pushgateway.monitoring:9091", "textfile": "/var/lib/drkit.prom"}
    rendered = render(config(metrics=metrics), "x", {}, {})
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


def test_of_pods_that_share_databases_the_one_that_seals_pushes() -> None:
    databases = [{"cnpg": "postgres/main-db", "databases": ["a", "b"]}]
    shared = config(metrics={"push": "https://gateway.example"}, databases=databases, cronjobs={"shares": 2})
    files = render(shared, "x", {}, {}).files
    pods = [yaml.safe_load(files[f"overlays/x/databases-postgres/drkit-{index}.yaml"]) for index in range(3)]
    assert [pod.get("metrics", {}).get("part", {}).get("vaults") for pod in pods] == [
        None,
        None,
        ["databases-0", "databases-1"],
    ]


def test_who_seals_nothing_has_no_key_that_signs() -> None:
    keys = {secret.name: set(secret.keys) for secret in render(config(), "x", {}, {}).secrets}
    assert "signing.key" not in keys["drkit-prune"]
    assert "signing.key.pub" in keys["drkit-prune"]
    assert "signing.key" in keys["drkit-verify"]


def test_only_the_pod_that_prunes_has_the_key_that_removes() -> None:
    ssh = {"key": "/root/.ssh/append", "prune_key": "/root/.ssh/full"}
    vaults = {
        name: {"url": f"ssh://u1@{name}.example:23/./x", "passphrase": {"file": f"/root/{name}"}, "ssh": ssh}
        for name in ("cluster", "databases", "far-a", "far-b")
    }
    vaults["cluster"]["schedule"] = "0 3 * * *"
    full_config = config(vaults=vaults, cluster={"vaults": list(vaults)}, databases=[])
    rendered = render(full_config, "x", {}, {})
    keys = {secret.name: set(secret.keys) for secret in rendered.secrets}
    for name in vaults:
        assert {f"{name}-prune-key", f"{name}-passphrase"} <= keys["drkit-prune"]
        assert f"{name}-ssh-key" not in keys["drkit-prune"]
        assert f"{name}-prune-key" not in keys["drkit-everything"]
    pod = Config.model_validate(yaml.safe_load(rendered.files["overlays/x/prune-drkit/drkit.yaml"]))
    assert str(pod.vaults["far-b"].ssh.key).endswith("/far-b-prune-key")


def test_a_key_that_is_not_in_the_repository_goes_along() -> None:
    vaults = written()["vaults"]
    vaults["databases"]["key_file"] = "/root/keys/borg"
    rendered = render(config(vaults=vaults, databases=[{"cnpg": "a/x"}, {"cnpg": "b/y"}]), "x", {}, {})
    for job in ("everything", "prune", "verify"):
        text = rendered.files[f"overlays/x/{job}-drkit/drkit.yaml"]
        found = Config.model_validate(yaml.safe_load(text)).vaults
        keys = {name: str(vault.key_file) for name, vault in found.items() if vault.key_file}
        assert keys == {"databases": f"{SECRETS}/databases-borg-key"}
    assert "databases-borg-key" in next(secret.keys for secret in rendered.secrets if secret.name == "drkit-prune")


def test_a_job_has_all_vaults_that_its_sources_go_to_and_no_other() -> None:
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
        for path, text in render(full_config, "x", {}, {}).files.items()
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
    assert [database.vaults for database in found["everything-drkit"].databases] == [["databases", "offsite"], ["offsite"]]
    assert found["databases-a"].volumes == []


def test_pods_read_archives_as_often_as_configured() -> None:
    """``read_every`` reaches the pods that verify."""
    document = written(cronjobs={})
    document["vaults"] = {name: {**vault, "read_every": "7d"} for name, vault in document["vaults"].items()}
    files = render(Config.model_validate(document), "x", {}, {}).files
    for job in ("verify", "verify-deep"):
        pod = Config.model_validate(yaml.safe_load(files[f"overlays/x/{job}-drkit/drkit.yaml"]))
        assert {vault.read_every for vault in pod.vaults.values()} == {7 * 86400}

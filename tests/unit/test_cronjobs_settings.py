"""The configuration of each CronJob's pod: what it needs, and no secret in it."""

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
    """What the configuration's files and variables hold, and where they are, is in no rendered file."""
    (tmp_path / "passphrase").write_text("very-secret")
    text = json.dumps(written(**EVERYTHING_KNOWN, cronjobs={}))
    file = tmp_path / "drkit.yaml"
    file.write_text(text.replace("/root/keys/passphrase", "passphrase"))
    rendered = render(load(file), "x", {}, {})
    whole = "".join(rendered.files.values())
    for gone in ("very-secret", str(tmp_path), "/root/", "BILLING_DSN"):
        assert gone not in whole
    assert not of_kind(rendered, "Secret")


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_a_pod_s_configuration_is_one(overlay: str, tmp_path: Path) -> None:
    """Every drkit.yaml of a pod is accepted, and each file in it is a key of the Secret that is asked for."""
    rendered = render(load(COMMITTED / f"{overlay}.drkit.yaml"), overlay, {}, {})
    keys = {job.place: set(secret.keys) for job, secret in zip(rendered.jobs, rendered.secrets, strict=True)}
    seen = 0
    for path, text in rendered.files.items():
        if not path.rpartition("/")[2].startswith("drkit"):
            continue
        (tmp_path / "drkit.yaml").write_text(text)
        found = load(tmp_path / "drkit.yaml")
        place = path.split("/")[2]
        named = {word.removeprefix(f"{SECRETS}/") for word in text.split() if word.startswith(SECRETS)}
        if place.startswith("prune"):
            named = {f"{each}.pub" if each == "signing.key" else each for each in named}
        assert named <= keys[place]
        asks = place.startswith(("databases", "everything", "drills")) and found.sealing != "together"
        assert (found.cluster.kubeconfig == "in-cluster") is asks
        assert all(vault.ssh.known_hosts and vault.ssh.key for vault in found.vaults.values())
        seen += 1
        [job] = {each.name for each in jobs(found, tmp_path / "drkit.yaml")}
        assert one(found, tmp_path / "drkit.yaml", job if not place.startswith("everything") else "backup") is not None
    assert seen == (5 if overlay == "reference" else 11)


def test_each_pod_tells_those_who_are_told_of_its_job() -> None:
    """Messages and dead man's switches are in each pod's configuration as files, and their ports are open."""
    notify = {
        "urls": [{"env": "URL"}],
        "on": ["failure"],
        "ping": {"backup/databases": {"env": "A"}, "verify-deep": {"env": "B"}},
    }
    rendered = render(config(notify=notify, cronjobs={"ports": [8443]}), "x", {}, {})
    secrets = {each.name: set(each.keys) for each in rendered.secrets}
    assert secrets["drkit-databases"] >= {"notify-url-0", "notify-ping-backup_2f_databases"}
    assert secrets["drkit-verify-deep"] >= {"notify-url-0", "notify-ping-verify-deep"}
    assert not any(each.startswith("notify-ping") for each in secrets["drkit-prune"])
    assert yaml.safe_load(rendered.files["overlays/x/prune-drkit/drkit.yaml"])["notify"]["on"] == ["failure"]
    for each in of_kind(rendered, "NetworkPolicy").values():
        assert 8443 in {port["port"] for rule in each["spec"]["egress"] for port in rule["ports"]}


def test_each_pod_pushes_what_it_knows_and_reaches_the_gateway() -> None:
    """Each vault is told of by the one job that has its time, and no pod writes a file for a host's collector."""
    metrics = {"push": "http://pushgateway.monitoring:9091", "textfile": "/var/lib/drkit.prom"}
    rendered = render(config(metrics=metrics), "x", {}, {})
    told = {
        path.split("/")[2]: Config.model_validate(yaml.safe_load(text)).metrics
        for path, text in rendered.files.items()
        if path.endswith("/drkit.yaml")
    }
    assert {(each.push, each.textfile) for each in told.values()} == {(metrics["push"], None)}
    parts = {each.part.name: each.part.vaults for each in told.values() if each.part}
    assert parts.keys() == told.keys()
    assert parts == {
        "databases-postgres": ["databases"],
        "everything-drkit": ["cluster"],
        "prune-drkit": [],
        "verify-drkit": [],
        "verify-deep-drkit": [],
    }
    for each in of_kind(rendered, "NetworkPolicy").values():
        assert 9091 in {port["port"] for rule in each["spec"]["egress"] for port in rule["ports"]}


def test_of_pods_that_share_databases_the_one_that_seals_pushes() -> None:
    """The others' runs are no recovery point yet; it knows the repositories of all."""
    databases = [{"cnpg": "postgres/main-db", "databases": ["a", "b"]}]
    shared = config(metrics={"push": "https://gateway.example"}, databases=databases, cronjobs={"shares": 2})
    files = render(shared, "x", {}, {}).files
    pods = [yaml.safe_load(files[f"overlays/x/databases-postgres/drkit-{index}.yaml"]) for index in range(3)]
    assert [each.get("metrics", {}).get("part", {}).get("vaults") for each in pods] == [
        None,
        None,
        ["databases-0", "databases-1"],
    ]


def test_who_seals_nothing_has_no_key_that_signs() -> None:
    """The pod that prunes has the public half alone."""
    keys = {each.name: set(each.keys) for each in render(config(), "x", {}, {}).secrets}
    assert "signing.key" not in keys["drkit-prune"]
    assert "signing.key.pub" in keys["drkit-prune"]
    assert "signing.key" in keys["drkit-verify"]


def test_only_the_pod_that_prunes_has_the_key_that_removes() -> None:
    """Where a box has two keys, each pod has one; vaults whose names begin alike have passphrases of their own."""
    ssh = {"key": "/root/.ssh/append", "prune_key": "/root/.ssh/full"}
    vaults = {
        name: {"url": f"ssh://u1@{name}.example:23/./x", "passphrase": {"file": f"/root/{name}"}, "ssh": ssh}
        for name in ("cluster", "databases", "far-a", "far-b")
    }
    vaults["cluster"]["schedule"] = "0 3 * * *"
    whole = config(vaults=vaults, cluster={"vaults": list(vaults)}, databases=[])
    rendered = render(whole, "x", {}, {})
    keys = {each.name: set(each.keys) for each in rendered.secrets}
    for name in vaults:
        assert {f"{name}-prune-key", f"{name}-passphrase"} <= keys["drkit-prune"]
        assert f"{name}-ssh-key" not in keys["drkit-prune"]
        assert f"{name}-prune-key" not in keys["drkit-everything"]
    pod = Config.model_validate(yaml.safe_load(rendered.files["overlays/x/prune-drkit/drkit.yaml"]))
    assert str(pod.vaults["far-b"].ssh.key).endswith("/far-b-prune-key")


def test_a_key_that_is_not_in_the_repository_goes_along() -> None:
    """Without it no pod opens the vault; the repositories that pods have for themselves hold theirs."""
    vaults = written()["vaults"]
    vaults["databases"]["key_file"] = "/root/keys/borg"
    rendered = render(config(vaults=vaults, databases=[{"cnpg": "a/x"}, {"cnpg": "b/y"}]), "x", {}, {})
    for job in ("everything", "prune", "verify"):
        text = rendered.files[f"overlays/x/{job}-drkit/drkit.yaml"]
        found = Config.model_validate(yaml.safe_load(text)).vaults
        keys = {name: str(vault.key_file) for name, vault in found.items() if vault.key_file}
        assert keys == {"databases": f"{SECRETS}/databases-borg-key"}
    assert "databases-borg-key" in next(each.keys for each in rendered.secrets if each.name == "drkit-prune")


def test_a_job_has_all_vaults_that_its_sources_go_to_and_no_other() -> None:
    """A second vault, and the volumes that are chosen, are in the configurations of the pods that write to it."""
    vault = {"passphrase": {"file": "/root/keys/passphrase"}, "ssh": {"key": "/root/.ssh/box"}}
    urls = {name: f"ssh://u1@{name}.example:23/./x" for name in ("cluster", "databases", "offsite", "far")}
    times = {"cluster": {"schedule": "0 3 * * *"}, "databases": {"schedule": "0 */6 * * *"}}
    whole = config(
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
        for path, text in render(whole, "x", {}, {}).files.items()
        if path.endswith("/drkit.yaml")
    }
    assert {name: set(each.vaults) for name, each in found.items()} == {
        "databases-a": {"databases", "databases-a", "offsite-a"},  # the first one has the job's times
        "external-databases-drkit": {"databases", "offsite-external-databases"},
        "everything-drkit": set(urls),
        **{
            f"{each}-drkit": {*urls, "databases-a", "offsite-a", "offsite-external-databases"}
            for each in ("prune", "verify", "verify-deep")
        },
    }
    assert found["everything-drkit"].volumes == whole.volumes
    assert found["everything-drkit"].cluster.vaults == ["cluster", "far"]
    assert [each.vaults for each in found["everything-drkit"].databases] == [["databases", "offsite"], ["offsite"]]
    assert found["databases-a"].volumes == []


def test_pods_read_archives_as_often_as_configured() -> None:
    """``read_every`` reaches the pods that verify."""
    document = written(cronjobs={})
    document["vaults"] = {name: {**vault, "read_every": "7d"} for name, vault in document["vaults"].items()}
    files = render(Config.model_validate(document), "x", {}, {}).files
    for job in ("verify", "verify-deep"):
        pod = Config.model_validate(yaml.safe_load(files[f"overlays/x/{job}-drkit/drkit.yaml"]))
        assert {vault.read_every for vault in pod.vaults.values()} == {7 * 86400}

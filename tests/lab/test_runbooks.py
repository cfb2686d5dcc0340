"""Run each recovery runbook in the situation that it describes.

The tests share one cluster and depend on their order. The cluster starts healthy, is destroyed, and is then restored in
several ways.
"""

from __future__ import annotations

import json
import shutil
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import pyrage
import pytest

from drkit.lab import inside, machines
from drkit.lab.files import HCLOUD_TOKEN, TARGET, files_of
from drkit.lab.hcloud.seed import serving_lab
from drkit.lab.workload import images
from drkit.observe.progress import PlainReporter
from tests.lab.labs import COLD_SECONDS
from tests.lab.rebuilds import SPARES
from tests.lab.scene import Scene, finish
from tests.lab.waiting import until
from tests.old_cluster import power_off

if TYPE_CHECKING:
    from collections.abc import Iterator

    from docker import DockerClient

    from tests.lab.labs import LabUser

pytestmark = [pytest.mark.lab, pytest.mark.disaster, pytest.mark.timeout(COLD_SECONDS)]

DATABASE = "postgres/main-db"


@pytest.fixture(scope="module")
def scene(lab_user: LabUser, docker_engine: DockerClient) -> Iterator[Scene]:
    """Start a two-node lab with the workload, serve it as a Hetzner project, and back it up twice."""
    name = f"{lab_user.prefix}-runbooks"
    options = ("--servers", "1", "--agents", "1", "--workload", "--json")
    lab = lab_user.run("up", *options, name=name).json()
    files = lab_user.home / "state/drkit/labs" / name
    archive = images.archive(sorted(images.ensure_all(docker_engine, PlainReporter()).values()))
    token = (files / HCLOUD_TOKEN).read_text().strip()
    with (
        pytest.MonkeyPatch.context() as patch,
        serving_lab(docker_engine, name, token, PlainReporter(), images=archive) as api,
    ):
        patch.setenv("XDG_STATE_HOME", str(lab_user.home / "state"))
        assert files_of(name).directory == files
        runbook_lab = Scene(lab_user, lab, machines.lab_of(docker_engine, name), docker_engine, api, files)
        runbook_lab.equip()
        runbook_lab.write(10)
        runbook_lab.backup()
        runbook_lab.well = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        runbook_lab.kubectl("-n", "docfast", "create", "configmap", "later", "--from-literal=day=two")
        runbook_lab.backup()
        yield runbook_lab
    lab_user.run("down", name=name)


def follow(scene: Scene, page: str) -> list[str]:
    """Run all commands of a runbook and return the output of each block."""
    return [done.out for done in scene.follow(page)]


def test_an_object_is_gone(scene: Scene) -> None:
    before = json.loads(scene.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    scene.kubectl("-n", "docfast", "delete", "configmap", "settings")
    differences, written, _, manifest = follow(scene, "deleted-object")
    assert "later" in differences
    assert "recovered" in written
    assert "name: settings" in manifest
    after = json.loads(scene.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    assert after["data"] == before["data"]


def test_something_is_wanted_beside_what_lives(scene: Scene) -> None:
    before = json.loads(scene.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    _, listing, _ = follow(scene, "restore-to-namespace")
    assert "configmap/settings" in listing
    after = json.loads(scene.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    assert after["metadata"]["resourceVersion"] == before["metadata"]["resourceVersion"]


def test_a_restore_is_tried_while_all_is_well(scene: Scene) -> None:
    _, listing, _ = follow(scene, "rehearse")
    assert "deployment.apps/docfast" in listing
    assert scene.serves()


def test_all_is_there_and_nothing_answers(scene: Scene) -> None:
    pods, routes = follow(scene, "sites-down-after-restore")
    assert "docfast" in pods
    assert scene.host in routes


def test_a_database_is_damaged(scene: Scene) -> None:
    primary = json.loads(scene.kubectl("-n", "postgres", "get", "clusters.postgresql.cnpg.io", "main-db", "-o", "json"))
    pod = primary["status"]["currentPrimary"]
    in_pod = ("-n", "postgres", "exec", pod, "-c", "postgres", "--", "psql", "-XqtA", "-d")
    scene.kubectl(*in_pod, "docfast", "-c", "delete from web_document")
    assert not scene.serves()
    follow(scene, "damaged-database")
    until(scene.serves, 60, 0.5)
    listing = scene.kubectl(*in_pod, "postgres", "-c", "select datname from pg_database").split()
    assert {"docfast", "docfast_damaged"} <= set(listing)


def test_the_target_is_not_empty(scene: Scene) -> None:
    follow(scene, "target-not-empty")
    assert scene.serves()


def test_the_old_cluster_is_alive(scene: Scene) -> None:
    with scene.spare():
        follow(scene, "old-cluster-alive")
    assert scene.serves()


def test_the_vault_does_not_open(scene: Scene) -> None:
    follow(scene, "vault-does-not-open")


def test_the_machine_that_drkit_ran_on_is_gone(scene: Scene) -> None:
    original = scene.config.read_text()
    key = pyrage.x25519.Identity.generate()
    (scene.directory / "identity").write_text(f"{key}\n")
    scene.config.write_text(f'{original}\nescrow: {{recipients: ["{key.to_public()}"]}}\n')
    exported = finish(scene.shell("drkit keys export --to escrow.age"))
    assert exported.status in {0, 3}, exported
    assert "NOT INCLUDED: k3s-token" not in exported.out
    scene.config.unlink()
    try:
        checked, _, points = follow(scene, "drkit-machine-lost")
        assert "descriptor is intact and signed" in checked
        assert scene.point in points
        assert Path("/dev/shm/escrow/keys/k3s-token").read_text().strip()
    finally:
        scene.config.write_text(original)
        shutil.rmtree("/dev/shm/escrow", ignore_errors=True)


def test_the_point_is_incomplete(scene: Scene) -> None:
    original = scene.config.read_text()
    (scene.directory / "nowhere").write_text("postgresql://nobody@127.0.0.1:1/nothing\n")
    scene.config.write_text(f"{original}\ndatabases: [{{name: nothing, dsn: {{file: nowhere}}}}]\n")
    scene.point = scene.backup(status=3)["id"]
    scene.config.write_text(original)
    refused = finish(scene.shell(f"drkit restore --to {TARGET} --point {scene.point} --plan"))
    assert refused.status == 16, refused
    follow(scene, "incomplete-point")


def test_volumes_that_no_source_has(scene: Scene) -> None:
    """The last test in this file restores this backup."""
    original = scene.config.read_text()
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "cache", "namespace": "docfast"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}},
    }
    web = json.loads(scene.kubectl("-n", "docfast", "get", "deployment", "docfast", "-o", "json"))
    container = {
        **{key: web["spec"]["template"]["spec"]["containers"][0][key] for key in ("name", "image")},
        "command": ["sleep", "infinity"],
        "volumeMounts": [{"name": "cache", "mountPath": "/cache"}],
    }
    pod = {
        "containers": [container],
        "tolerations": web["spec"]["template"]["spec"].get("tolerations", []),
        "volumes": [{"name": "cache", "persistentVolumeClaim": {"claimName": "cache"}}],
        "terminationGracePeriodSeconds": 0,
    }
    labels = {"app": "cache"}
    deployment = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "cache", "namespace": "docfast"},
        "spec": {
            "replicas": 1,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
    for obj in (claim, deployment):
        scene.kubectl("apply", "-f", "-", stdin=json.dumps(obj))
    scene.kubectl("-n", "docfast", "rollout", "status", "deployment", "cache", "--timeout=120s")
    # Use separate vaults, so that the other restores do not have to accept an empty volume.
    lines = [line for line in original.splitlines() if not line.startswith(("  cluster: {url", "  databases: {url"))]
    vaults = [f"  {name}: {{url: with-{name}, passphrase: {{file: passphrase}}}}" for name in ("cluster", "databases")]
    lines[lines.index("vaults:") + 1 : lines.index("vaults:") + 1] = vaults
    (scene.directory / "with-volume.yaml").write_text("\n".join([*lines, ""]))
    result = finish(scene.shell("drkit backup --config with-volume.yaml --json"))
    assert result.status == 0, f"{result.out}\n{result.err}"
    for obj in (deployment, claim):
        scene.kubectl("delete", "-f", "-", stdin=json.dumps(obj))


def test_every_server_is_lost(scene: Scene) -> None:
    scene.lose()
    before = scene.names()
    status, plan, done = follow(scene, "every-server-lost")
    assert "datastore" in status
    assert "server-1" in plan
    assert "all fingerprints match" in done
    until(scene.serves, 120, 1)
    refused = finish(scene.shell(scene.blocks("revert-cutover")[0].text))
    assert refused.status == 14, refused
    power_off(scene.api)
    assert follow(scene, "revert-cutover")
    assert scene.names() == before


def test_a_server_is_not_to_be_had_and_the_restore_is_cut_short(scene: Scene) -> None:
    scene.api.project.trouble.limits = {"servers": 1}
    plan_block, restore_block = scene.blocks("earlier-time")[1:]
    points = scene.give(scene.blocks("earlier-time")[0]).out
    assert scene.point in points
    scene.give(plan_block)
    stopped = finish(scene.shell(restore_block.text))
    assert (stopped.status, "server limit exceeded" in stopped.err) == (1, True), stopped
    scene.api.project.trouble.limits = {}
    scene.kill_in(scene.blocks("server-unavailable")[0], f"postgres {DATABASE}")
    follow(scene, "restore-interrupted")
    until(scene.serves, 120, 1)


def test_start_again(scene: Scene) -> None:
    power_off(scene.api)
    removed, _ = follow(scene, "start-again")
    assert "server-1" in removed
    assert not scene.serves()


def test_a_fresh_identity(scene: Scene) -> None:
    follow(scene, "fresh-identity")
    until(scene.serves, 120, 1)
    power_off(scene.api)
    scene.give(scene.blocks("start-again")[0])


def test_hosts_of_your_own(scene: Scene) -> None:
    with scene.spare() as addresses:
        follow(scene, "existing-servers")
        until(lambda: scene.serves(addresses[SPARES[1]]), 120, 1)


def test_a_private_cluster(scene: Scene) -> None:
    with scene.spare(through="bastion") as addresses:
        follow(scene, "private-cluster")
        until(lambda: scene.serves(addresses[SPARES[1]]), 120, 1)
        bastion = machines.find(scene.engine, scene.topology, "bastion")
        assert bastion is not None
        _, ssh_log = inside.run_in(bastion, "journalctl", "-u", "ssh", "--no-pager")
        assert "Accepted publickey for root" in ssh_log


def test_what_uses_an_empty_volume_starts_where_that_is_accepted(scene: Scene) -> None:
    original = scene.config.read_text()
    shutil.copy(scene.directory / "with-volume.yaml", scene.config)
    refused = finish(scene.shell(f"drkit restore --to {TARGET}"))
    assert refused.status == 16, refused
    assert "docfast/cache" in refused.err
    output, _ = follow(scene, "volumes-without-backup")
    assert "docfast/cache" in output
    until(scene.serves, 120, 1)
    scene.config.write_text(original)

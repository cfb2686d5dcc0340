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

from drkit.common.progress import PlainReporter
from drkit.lab import docker_engine, extra_nodes
from drkit.lab.hetzner_api.container_backend import serve_lab_api
from drkit.lab.local_files import HCLOUD_TOKEN, TARGET, locate_lab_files
from drkit.lab.workload import pod_images
from tests.lab.lab_commands import COLD_START_SECONDS
from tests.lab.lost_cluster import SPARES
from tests.lab.runbook_environment import RunbookLab, finish
from tests.lab.waiting import until
from tests.old_cluster import power_off

if TYPE_CHECKING:
    from collections.abc import Iterator

    from docker import DockerClient

    from tests.lab.lab_commands import LabUser


pytestmark = [pytest.mark.lab, pytest.mark.disaster, pytest.mark.timeout(COLD_START_SECONDS)]

DATABASE = "postgres/main-db"


@pytest.fixture(scope="module")
def scene(lab_user: LabUser, docker_engine: DockerClient) -> Iterator[RunbookLab]:
    """Start a two-node lab with the workload, serve it as a Hetzner project, and back it up twice."""
    name = f"{lab_user.prefix}-runbooks"
    options = ("--servers", "1", "--agents", "1", "--workload", "--json")
    lab = lab_user.run("up", *options, name=name).json()
    files = lab_user.home / "state/drkit/labs" / name
    archive = pod_images.save_archive(sorted(pod_images.ensure_all(docker_engine, PlainReporter()).values()))
    token = (files / HCLOUD_TOKEN).read_text().strip()
    with (
        pytest.MonkeyPatch.context() as patch,
        serve_lab_api(docker_engine, name, token, PlainReporter(), images=archive) as api,
    ):
        patch.setenv("XDG_STATE_HOME", str(lab_user.home / "state"))
        assert locate_lab_files(name).directory == files
        runbook_lab = RunbookLab(lab_user, lab, extra_nodes.require_lab(docker_engine, name), docker_engine, api, files)
        runbook_lab.prepare()
        runbook_lab.write_documents(10)
        runbook_lab.backup()
        runbook_lab.last_good_time = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        runbook_lab.kubectl("-n", "docfast", "create", "configmap", "later", "--from-literal=day=two")
        runbook_lab.point = runbook_lab.backup()["id"]
        yield runbook_lab
    lab_user.run("down", name=name)


def run_runbook(scene: RunbookLab, page: str) -> list[str]:
    """Run all commands of a runbook and return the output of each block."""
    return [done.out for done in scene.run_runbook(page)]


def test_deleted_object_is_restored(scene: RunbookLab) -> None:
    before = json.loads(scene.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    scene.kubectl("-n", "docfast", "delete", "configmap", "settings")
    differences, written, _, manifest = run_runbook(scene, "deleted-object")
    assert "later" in differences
    assert "recovered" in written
    assert "name: settings" in manifest
    after = json.loads(scene.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    assert after["data"] == before["data"]


def test_restore_into_another_namespace_leaves_live_objects_unchanged(scene: RunbookLab) -> None:
    before = json.loads(scene.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    _, listing, _ = run_runbook(scene, "restore-to-namespace")
    assert "configmap/settings" in listing
    after = json.loads(scene.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    assert after["metadata"]["resourceVersion"] == before["metadata"]["resourceVersion"]


def test_rehearsal_does_not_disturb_the_live_application(scene: RunbookLab) -> None:
    _, listing, _ = run_runbook(scene, "rehearse")
    assert "deployment.apps/docfast" in listing
    assert scene.serves_all_documents()


def test_unresponsive_application_runbook_shows_pods_and_ingress(scene: RunbookLab) -> None:
    pods, routes = run_runbook(scene, "sites-down-after-restore")
    assert "docfast" in pods
    assert scene.host in routes


def test_damaged_database_is_restored_and_the_damaged_copy_is_kept(scene: RunbookLab) -> None:
    primary = json.loads(scene.kubectl("-n", "postgres", "get", "clusters.postgresql.cnpg.io", "main-db", "-o", "json"))
    pod = primary["status"]["currentPrimary"]
    in_pod = ("-n", "postgres", "exec", pod, "-c", "postgres", "--", "psql", "-XqtA", "-d")
    scene.kubectl(*in_pod, "docfast", "-c", "delete from web_document")
    assert not scene.serves_all_documents()
    run_runbook(scene, "damaged-database")
    until(scene.serves_all_documents, 60, 0.5)
    listing = scene.kubectl(*in_pod, "postgres", "-c", "select datname from pg_database").split()
    assert {"docfast", "docfast_damaged"} <= set(listing)


def test_restore_onto_the_live_cluster_is_refused(scene: RunbookLab) -> None:
    run_runbook(scene, "target-not-empty")
    assert scene.serves_all_documents()


def test_restore_elsewhere_needs_confirmation_while_the_old_cluster_is_alive(scene: RunbookLab) -> None:
    with scene.spare_target():
        run_runbook(scene, "old-cluster-alive")
    assert scene.serves_all_documents()


def test_vault_diagnostics_succeed_on_a_healthy_vault(scene: RunbookLab) -> None:
    run_runbook(scene, "vault-does-not-open")


def test_points_are_recovered_from_the_bundle_after_losing_the_drkit_machine(scene: RunbookLab) -> None:
    original = scene.config.read_text()
    key = pyrage.x25519.Identity.generate()
    (scene.directory / "identity").write_text(f"{key}\n")
    scene.config.write_text(f'{original}\nescrow: {{recipients: ["{key.to_public()}"]}}\n')
    exported = finish(scene.shell("drkit keys export --to escrow.age"))
    assert exported.status in {0, 3}, exported
    assert "NOT INCLUDED: k3s-token" not in exported.out
    known = {point["id"] for point in finish(scene.shell("drkit points --json")).json()["points"]}
    assert known
    scene.config.unlink()
    try:
        checked, _, points = run_runbook(scene, "drkit-machine-lost")
        assert "descriptor is intact and signed" in checked
        assert {point for point in known if point in points} == known
        assert Path("/dev/shm/escrow/keys/k3s-token").read_text().strip()
    finally:
        scene.config.write_text(original)
        shutil.rmtree("/dev/shm/escrow", ignore_errors=True)


def test_incomplete_point_is_used_only_when_accepted(scene: RunbookLab) -> None:
    original = scene.config.read_text()
    (scene.directory / "nowhere").write_text("postgresql://nobody@127.0.0.1:1/nothing\n")
    scene.config.write_text(f"{original}\ndatabases: [{{name: nothing, dsn: {{file: nowhere}}}}]\n")
    scene.point = scene.backup(status=3)["id"]
    scene.config.write_text(original)
    refused = finish(scene.shell(f"drkit restore --to {TARGET} --point {scene.point} --plan"))
    assert refused.status == 16, refused
    run_runbook(scene, "incomplete-point")


def test_backup_succeeds_with_a_volume_that_no_source_covers(scene: RunbookLab) -> None:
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


def test_lost_cluster_is_restored_and_dns_can_be_reverted(scene: RunbookLab) -> None:
    scene.destroy_nodes()
    before = scene.dns_records()
    status, plan, done = run_runbook(scene, "every-server-lost")
    assert "datastore" in status
    assert "server-1" in plan
    assert "all fingerprints match" in done
    until(scene.serves_all_documents, 120, 1)
    refused = finish(scene.shell(scene.blocks("revert-cutover")[0].text))
    assert refused.status == 14, refused
    power_off(scene.api)
    assert run_runbook(scene, "revert-cutover")
    assert scene.dns_records() == before


def test_restore_resumes_after_a_server_limit_and_a_kill(scene: RunbookLab) -> None:
    scene.api.project.injected.limits = {"servers": 1}
    plan_block, restore_block = scene.blocks("earlier-time")[1:]
    points = scene.run_block(scene.blocks("earlier-time")[0]).out
    assert scene.point in points
    scene.run_block(plan_block)
    stopped = finish(scene.shell(restore_block.text))
    assert (stopped.status, "server limit exceeded" in stopped.err) == (1, True), stopped
    scene.api.project.injected.limits = {}
    scene.kill_during_step(scene.blocks("server-unavailable")[0], f"postgres {DATABASE}")
    run_runbook(scene, "restore-interrupted")
    until(scene.serves_all_documents, 120, 1)


def test_starting_again_removes_what_the_restore_created(scene: RunbookLab) -> None:
    power_off(scene.api)
    removed, _ = run_runbook(scene, "start-again")
    assert "server-1" in removed
    assert not scene.serves_all_documents()


def test_cluster_is_restored_with_a_fresh_identity(scene: RunbookLab) -> None:
    run_runbook(scene, "fresh-identity")
    until(scene.serves_all_documents, 120, 1)
    power_off(scene.api)
    scene.run_block(scene.blocks("start-again")[0])


def test_cluster_is_restored_on_existing_hosts(scene: RunbookLab) -> None:
    with scene.spare_target() as addresses:
        run_runbook(scene, "existing-servers")
        until(lambda: scene.serves_all_documents(addresses[SPARES[1]]), 120, 1)


def test_cluster_is_restored_through_a_jump_host(scene: RunbookLab) -> None:
    with scene.spare_target(jump_host="bastion") as addresses:
        run_runbook(scene, "private-cluster")
        until(lambda: scene.serves_all_documents(addresses[SPARES[1]]), 120, 1)
        bastion = extra_nodes.find_member(scene.engine, scene.topology, "bastion")
        assert bastion is not None
        _, ssh_log = docker_engine.exec_in(bastion, "journalctl", "-u", "ssh", "--no-pager")
        assert "Accepted publickey for root" in ssh_log


def test_workload_starts_with_an_empty_volume_only_when_accepted(scene: RunbookLab) -> None:
    original = scene.config.read_text()
    shutil.copy(scene.directory / "with-volume.yaml", scene.config)
    refused = finish(scene.shell(f"drkit restore --to {TARGET}"))
    assert refused.status == 16, refused
    assert "docfast/cache" in refused.err
    output, _ = run_runbook(scene, "volumes-without-backup")
    assert "docfast/cache" in output
    until(scene.serves_all_documents, 120, 1)
    scene.config.write_text(original)

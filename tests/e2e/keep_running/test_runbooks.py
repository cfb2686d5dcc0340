"""Run the main recovery runbooks in the situations that they describe.

The tests share one cluster and depend on their order. The cluster starts healthy, is destroyed, and is then restored.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from docker import DockerClient

from drkit_lab import docker_engine, running
from drkit_lab.generated_files import TARGET
from drkit_lab.rehearse import declare_coredns_patch
from tests.support.guide_reader import fill_in
from tests.support.hetzner.old_cluster import power_off
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, StartLab
from tests.support.lab.lost_cluster import workload_images
from tests.support.lab.recovery_login import authorize_recovery_login_in_lab
from tests.support.lab.runbook_environment import RunbookLab, finish, open_runbook_lab
from tests.support.recovery_key import take_recovery_key
from tests.support.runbooks import guide, pages
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.ordered, pytest.mark.timeout(COLD_START_SECONDS)]

DATABASE = "postgres/main-db"
UNCOVERED_VOLUME = "docfast/hostpath_srv_cache"


@pytest.fixture(scope="module")
def runbook_lab(start_lab: StartLab, lab_user: LabUser, docker_engine: DockerClient) -> Iterator[RunbookLab]:
    """Start a two-node lab with the workload, serve it as a Hetzner project, and back it up twice."""
    lab = start_lab("runbooks", "--servers", "1", "--agents", "1", "--workload")

    with open_runbook_lab(lab_user, docker_engine, lab, workload_images(docker_engine, lab)) as runbook_lab:
        declare_coredns_patch(runbook_lab.config)
        runbook_lab.write_documents(10)
        runbook_lab.backup()

        runbook_lab.last_good_time = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        runbook_lab.kubectl("-n", "docfast", "create", "configmap", "later", "--from-literal=day=two")
        runbook_lab.point = runbook_lab.backup()["id"]

        yield runbook_lab


def run_runbook(runbook_lab: RunbookLab, page: str) -> list[str]:
    """Run all commands of a runbook and return the output of each block."""
    return [result.out for result in runbook_lab.run_runbook(page)]


def test_deleted_object_is_restored(runbook_lab: RunbookLab) -> None:
    before = json.loads(runbook_lab.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    runbook_lab.kubectl("-n", "docfast", "delete", "configmap", "settings")
    _, manifest = run_runbook(runbook_lab, "deleted-object")
    assert "name: settings" in manifest
    after = json.loads(runbook_lab.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    assert after["data"] == before["data"]


def test_restore_into_another_namespace_leaves_live_objects_unchanged(runbook_lab: RunbookLab) -> None:
    before = json.loads(runbook_lab.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    _, listing, _ = run_runbook(runbook_lab, "restore-to-namespace")
    assert "configmap/settings" in listing
    after = json.loads(runbook_lab.kubectl("-n", "docfast", "get", "configmap", "settings", "-o", "json"))
    assert after["metadata"]["resourceVersion"] == before["metadata"]["resourceVersion"]


def test_unresponsive_application_runbook_shows_pods_and_ingress(runbook_lab: RunbookLab) -> None:
    pods, routes = run_runbook(runbook_lab, "sites-down-after-restore")
    assert "docfast" in pods
    assert runbook_lab.host in routes


def test_damaged_database_is_restored_and_the_damaged_copy_is_kept(runbook_lab: RunbookLab) -> None:
    primary = json.loads(
        runbook_lab.kubectl("-n", "postgres", "get", "clusters.postgresql.cnpg.io", "main-db", "-o", "json")
    )
    pod = primary["status"]["currentPrimary"]
    in_pod = ("-n", "postgres", "exec", pod, "-c", "postgres", "--", "psql", "-XqtA", "-d")
    runbook_lab.kubectl(*in_pod, "docfast", "-c", "delete from web_document")
    assert not runbook_lab.serves_all_documents()
    run_runbook(runbook_lab, "damaged-database")
    until(runbook_lab.serves_all_documents, 60, 0.5)
    listing = runbook_lab.kubectl(*in_pod, "postgres", "-c", "select datname from pg_database").split()
    assert any(name.startswith("drkit_before_") and name.endswith("_docfast") for name in listing)


def test_restore_onto_the_live_cluster_is_refused(runbook_lab: RunbookLab) -> None:
    run_runbook(runbook_lab, "target-not-empty")
    assert runbook_lab.serves_all_documents()


def test_points_are_recovered_with_the_key_after_losing_the_drkit_machine(runbook_lab: RunbookLab) -> None:
    original = runbook_lab.config.read_text()
    create = "drkit setup keys rotate recovery-key"
    assert "refused the login" in finish(runbook_lab.shell(create)).err
    authorize_recovery_login_in_lab(runbook_lab.lab["name"], runbook_lab.config)
    assert finish(runbook_lab.shell(create)).status == 0

    key = take_recovery_key(runbook_lab.config.parent, runbook_lab.directory)
    pasted = {command: f"{command} --recovery-key {key}" for command in ("setup keys open", "setup keys check")}
    page = fill_in(pages()["drkit-machine-lost"], pasted | {"~/.config": "$XDG_CONFIG_HOME"})
    existing_ids = {point["id"] for point in finish(runbook_lab.shell("drkit backups --json")).json()["points"]}
    assert existing_ids

    runbook_lab.config.unlink()
    try:
        _, points = (runbook_lab.run_block(block).out for block in page.blocks)
        assert "opens every vault" in points
        assert {point for point in existing_ids if point in points} == existing_ids
    finally:
        runbook_lab.config.write_text(original)
        shutil.rmtree(runbook_lab.user.home / "config", ignore_errors=True)


def test_incomplete_point_is_used_only_when_accepted(runbook_lab: RunbookLab) -> None:
    original = runbook_lab.config.read_text()
    (runbook_lab.directory / "nowhere").write_text("postgresql://nobody@127.0.0.1:1/nothing\n")
    runbook_lab.config.write_text(f"{original}\ndatabases: [{{name: nothing, dsn: {{file: nowhere}}}}]\n")
    runbook_lab.point = runbook_lab.backup(status=3)["id"]
    runbook_lab.config.write_text(original)
    refused = finish(runbook_lab.shell(f"drkit restore --to {TARGET} --point {runbook_lab.point} --plan"))
    assert refused.status == 16, refused
    run_runbook(runbook_lab, "incomplete-point")


def test_backup_succeeds_with_a_volume_that_no_source_covers(runbook_lab: RunbookLab) -> None:
    """A ``hostPath`` that is a single file gets no backup. The last test in this file plans its restore."""
    original = runbook_lab.config.read_text()
    web = json.loads(runbook_lab.kubectl("-n", "docfast", "get", "deployment", "docfast", "-o", "json"))
    container = {
        **{key: web["spec"]["template"]["spec"]["containers"][0][key] for key in ("name", "image")},
        "command": ["sleep", "infinity"],
        "volumeMounts": [{"name": "cache", "mountPath": "/cache"}],
    }
    pod = {
        "containers": [container],
        "tolerations": web["spec"]["template"]["spec"].get("tolerations", []),
        "volumes": [{"name": "cache", "hostPath": {"path": "/srv/cache", "type": "FileOrCreate"}}],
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

    runbook_lab.kubectl("apply", "-f", "-", stdin=json.dumps(deployment))
    runbook_lab.kubectl("-n", "docfast", "rollout", "status", "deployment", "cache", "--timeout=120s")

    # Use separate vaults, so that the other restores do not have to accept an empty volume.
    lines = [line for line in original.splitlines() if not line.startswith(("  cluster: {url", "  databases: {url"))]
    vaults = [f"  {name}: {{url: with-{name}, passphrase: {{file: passphrase}}}}" for name in ("cluster", "databases")]
    lines[lines.index("vaults:") + 1 : lines.index("vaults:") + 1] = vaults
    (runbook_lab.directory / "with-volume.yaml").write_text("\n".join([*lines, ""]))

    result = finish(runbook_lab.shell("XDG_STATE_HOME=$PWD/with-volume drkit backup --config with-volume.yaml --json"))
    assert result.status == 0, f"{result.out}\n{result.err}"

    runbook_lab.kubectl("delete", "-f", "-", stdin=json.dumps(deployment))


def test_pages_for_a_lost_cluster_have_the_commands_of_the_whole_life(runbook_lab: RunbookLab) -> None:
    """``test_whole_life.py`` and ``test_chart_life.py`` run these rebuilds, so only the guide's plan runs here."""
    (rebuild,) = (block.text.strip() for block in pages()["every-node-lost"].blocks)
    (fresh_identity,) = (block.text.strip() for block in pages()["fresh-identity"].blocks)
    plan, restore = guide("restore").blocks[0].text.splitlines()
    assert fresh_identity == f"{rebuild} --mode manifests"
    assert restore == rebuild

    result = finish(runbook_lab.shell(plan))
    assert result.status == 0, result


def test_lost_cluster_is_restored_despite_a_limit_and_a_kill_and_then_removed(runbook_lab: RunbookLab) -> None:
    runbook_lab.destroy_nodes()
    records = runbook_lab.dns_records()

    stop_at_the_server_limit(runbook_lab)
    runbook_lab.kill_during_step(runbook_lab.blocks("machine-unavailable")[0], f"postgres {DATABASE}")
    run_runbook(runbook_lab, "restore-interrupted")
    until(runbook_lab.serves_all_documents, 120, 1)

    tear_down(runbook_lab)
    assert not runbook_lab.serves_all_documents()
    assert runbook_lab.dns_records() == records


def stop_at_the_server_limit(runbook_lab: RunbookLab) -> None:
    points, plan, restore = runbook_lab.blocks("earlier-time")
    runbook_lab.api.project.injected.limits = {"servers": 1}

    assert runbook_lab.point in runbook_lab.run_block(points).out
    runbook_lab.run_block(plan)
    stopped = finish(runbook_lab.shell(restore.text))
    assert stopped.status == 1, stopped
    assert "server limit exceeded" in stopped.err

    runbook_lab.api.project.injected.limits = {}


def tear_down(runbook_lab: RunbookLab) -> None:
    """Run the teardown that reverts a cutover, and that precedes a new start."""
    (teardown,) = runbook_lab.blocks("revert-cutover")
    assert runbook_lab.blocks("start-again")[0].text == teardown.text

    refused = finish(runbook_lab.shell(teardown.text))
    assert refused.status == 14, refused

    power_off(runbook_lab.api)
    removed, _ = run_runbook(runbook_lab, "start-again")
    assert "server-1" in removed


def test_restore_behind_a_jump_host_is_planned_once_an_empty_volume_is_accepted(runbook_lab: RunbookLab) -> None:
    """The two runbooks for existing machines differ only in their configuration."""
    assert runbook_lab.blocks("existing-machines") == runbook_lab.blocks("private-cluster")
    (restore,) = runbook_lab.blocks("private-cluster")
    status, accept = runbook_lab.blocks("volumes-without-backup")
    plan_on_spares = replace(accept, text=accept.text.replace(f"--to {TARGET}", "--to spare --old-is-dead --plan"))
    shutil.copy(runbook_lab.directory / "with-volume.yaml", runbook_lab.config)

    with runbook_lab.spare_target(jump_host="bastion"):
        refused = finish(runbook_lab.shell(restore.text))
        assert refused.status == 16, refused
        assert UNCOVERED_VOLUME in refused.err
        assert UNCOVERED_VOLUME in runbook_lab.run_block(status).out

        runbook_lab.run_block(plan_on_spares)

        bastion = running.find_member(runbook_lab.engine, runbook_lab.topology, "bastion")
        assert bastion is not None
        _, ssh_log = docker_engine.exec_in(bastion, "journalctl", "-u", "ssh", "--no-pager")
        assert "Accepted publickey for root" in ssh_log

"""The first example of each guide works when it is copied. Only sample names and addresses are replaced."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.common.errors import NOT_SAFE
from drkit_lab.image_recipes import POSTGRES, read_recipe
from drkit_lab.packages import install_postgresql
from drkit_lab.postgres import LabPostgres
from drkit_lab.short_scenarios import shorten_scenario
from drkit_lab.workload import artifacts
from tests.support.guide_reader import Reader, fill_in
from tests.support.lab.cluster_queries import cluster_status
from tests.support.lab.drill_runner import EXCEEDED, DrillRunner, Lab
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl
from tests.support.lab.runbook_environment import finish
from tests.support.lab.volume_image import build_image
from tests.support.runbooks import guide
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

AUDIT_FINDINGS = 23
_SECONDS = 300
_STREAMING = "select slot_name from pg_replication_slots where active"
_SYSTEMD = """
sudo() { "$@"; }
systemctl() {
    if [ "$1" = daemon-reload ]; then systemd-analyze verify "$HOME/$(ls "$HOME" | grep '[.]service$')"; return; fi
    [ "$1 $2" = 'enable --now' ] || return
    eval "exec $(sed -n 's/^ExecStart=//p' "$HOME/$3.service")" >service.log 2>&1 &
    service=$!
    trap 'kill $service; wait $service' EXIT
    until [ -s service.log ]; do kill -0 $service || return; sleep 0.1; done
}"""
"""A stand-in that checks the unit and runs its command, but not in its sandbox."""


@pytest.fixture
def reader(tmp_path: Path) -> Reader:
    return Reader(tmp_path)


@pytest.fixture
def database_owner(reader: Reader, postgres: LabPostgres, small_database: str) -> Reader:
    """Return a reader who has set up backups of one database."""
    reader.environment["DATABASE_URL"] = postgres.address(small_database)
    reader.run("drkit init --database shop --config drkit.yaml --config-only")
    return reader


@pytest.fixture
def cluster_owner(reader: Reader, workload: Lab, lab_user: LabUser) -> Reader:
    """Return a reader with access to the shared lab, and without a configuration."""
    DrillRunner(workload, lab_user).wait_until_healthy()
    reader.use_lab(workload)
    return reader


@pytest.fixture
def lab_owner(reader: Reader, lab_user: LabUser) -> Reader:
    """Return a reader who shares the state of the test's labs."""
    reader.environment |= {name: value for name, value in lab_user.env().items() if name.startswith("XDG_")}
    return reader


def address(lab: Lab, node: str) -> str:
    return str(next(entry["address"] for entry in lab["nodes"] if entry["name"] == node))


def cluster_section(lab: Lab, **settings: Any) -> dict[str, Any]:
    servers = [{"name": "server-1", "address": address(lab, "server-1")}]
    access = {"kubeconfig": "~/.kube/config", "ssh": {"key": "~/.ssh/id_ed25519"}}
    return {"cluster": {"name": "production", "servers": servers, **access, **settings}}


def test_databases(
    reader: Reader, postgres: LabPostgres, small_database: str, absent_database: Callable[..., str]
) -> None:
    page = guide("databases")
    target = absent_database()
    reader.configure(page.settings[0])
    reader.environment |= {"SHOP_DSN": postgres.address(small_database), "SPARE_DSN": postgres.address(target)}
    reader.run_example(page)
    with postgres.dsn(target).connect() as connection:
        assert connection.execute("select count(*) from purchase").fetchone() == (2000,)


def test_troubleshooting_and_monitoring(database_owner: Reader) -> None:
    assert "pg_dump exited with 0" in database_owner.run_example(guide("troubleshooting"))
    assert "shop" in (database_owner.home / "drkit-support.txt").read_text()
    database_owner.run_example(guide("monitoring"), may_exit_with=NOT_SAFE)
    assert "no scheduler is running" in (database_owner.home / "status.html").read_text()


def test_scheduling(database_owner: Reader) -> None:
    database_owner.functions = _SYSTEMD
    output = database_owner.run_example(fill_in(guide("scheduling"), {"/etc/systemd/system/": "~/"}))
    assert "backup" in output.rpartition("WantedBy")[2]
    assert "no scheduler" not in output


def test_backup_and_objects(cluster_owner: Reader) -> None:
    # The default image for scratch servers would be pulled from a registry.
    setting = f"echo 'postgresql: {{scratch_image: {read_recipe(POSTGRES).tag}}}' >> ~/.config/drkit/drkit.yaml"
    output = cluster_owner.run_example(
        fill_in(guide("backup"), {"~/backups\n": f"~/backups --config-only\n{setting}\ndrkit init\n"})
    )
    assert "database/postgres/main-db/docfast" in cluster_owner.run("drkit backups show latest")
    assert "its dumps were restored in a test" in output
    cluster_owner.run_example(guide("objects"))
    assert "name: settings" in next((cluster_owner.home / "out").rglob("docfast/**/settings.yaml")).read_text()


def test_node_access(cluster_owner: Reader, workload: Lab) -> None:
    values = {"/etc/drkit/": "~/.ssh/", "k3s-1": "server-1", "10.0.0.2": address(workload, "server-1")}
    page = fill_in(guide("node-access"), values | {"admin@bastion.example.com": f"root@{address(workload, 'agent-1')}"})
    (cluster_owner.home / ".kube/config").unlink()
    cluster_owner.configure(page.settings[0])
    assert re.search(r"(?m)^ok .*agent-2", cluster_owner.run_example(page))


def test_audit(lab_owner: Reader, workload: Lab) -> None:
    lab_owner.run(f"ln -s {workload['config']}")
    output = lab_owner.run_example(guide("audit"), may_exit_with=AUDIT_FINDINGS)
    assert len(re.findall(r"level \d of 4", output)) >= 2


@contextmanager
def application(lab: Lab, image: str, name: str, script: str, *, claim: bool = False) -> Iterator[None]:
    """Run the Deployment ``NAMESPACE/NAME``. It is ready once ``script`` has created ``/tmp/ready``."""
    namespace, name = name.split("/")
    container = {"name": name, "image": image, "imagePullPolicy": "Never", "command": ["sh", "-ec", script]}
    probe = {"readinessProbe": {"exec": {"command": ["ls", "/tmp/ready"]}, "periodSeconds": 1}}
    mount = {"volumeMounts": [{"name": "data", "mountPath": "/config"}]}
    volume = {"persistentVolumeClaim": {"claimName": name}} if claim else {"emptyDir": {}}
    pod = {"containers": [container | probe | mount], "volumes": [{"name": "data", **volume}]}
    pod_settings = {"nodeSelector": {"kubernetes.io/hostname": "agent-1"}, "terminationGracePeriodSeconds": 0}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod | pod_settings}

    metadata = {"namespace": namespace, "name": name}
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template}
    objects = [{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec}]
    if claim:
        request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        objects += [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": request}]
    if kubectl(lab, "get", "namespace", namespace).status:
        objects.insert(0, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
    manifests = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})

    try:
        created = kubectl(lab, "create", "-f", "-", stdin=manifests)
        assert created.status == 0, created.err
        assert kubectl(lab, "-n", namespace, "rollout", "status", f"deployment/{name}", "--timeout=100s").status == 0
        yield
    finally:
        kubectl(lab, "delete", "-f", "-", stdin=manifests)


@pytest.fixture(scope="module")
def image(workload: Lab, docker_engine: DockerClient, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return an image with MariaDB that the node agent-1 has."""
    name = build_image(docker_engine)
    archive = tmp_path_factory.mktemp("image") / "image.tar"
    subprocess.run(["docker", "save", "--output", archive, name], check=True)
    artifacts._import_archive(
        next(node["container"] for node in workload["nodes"] if node["name"] == "agent-1"), archive
    )
    archive.unlink()
    return name


def test_volumes(cluster_owner: Reader, workload: Lab, image: str) -> None:
    page = guide("volumes")
    script = "echo a >/config/photo.jpg; touch /tmp/ready; sleep infinity"
    cluster_owner.configure(cluster_section(workload), page.settings[0])
    with (
        application(workload, image, "docfast/uploads", script, claim=True),
        application(workload, image, "media/albums", script, claim=True),
    ):
        output = cluster_owner.run_example(page)
    assert "volumes/media/albums" in output
    assert "photo.jpg" in output


def test_other_databases(cluster_owner: Reader, workload: Lab, image: str) -> None:
    page = guide("other-databases")
    cluster_owner.configure(cluster_section(workload), page.settings[0])
    options = "--no-defaults --user=root --datadir=/config --innodb-log-file-size=4M --skip-name-resolve"
    mariadb = f"""mariadb-install-db {options} --skip-test-db; mariadbd {options} &
        until mariadb -e 'create database shop; create table shop.orders as select 7'; do sleep 1; done"""
    with application(workload, image, "shop/mariadb", f"{mariadb}; touch /tmp/ready; wait", claim=True):
        cluster_owner.run_example(page)
    point = json.loads(cluster_owner.run("drkit backups --json 2>/dev/null"))["points"][0]
    assert point["complete"]
    assert "command/shop/mariadb" in {source["name"] for source in point["sources"]}


def test_point_in_time_recovery(cluster_owner: Reader, workload: Lab) -> None:
    page = guide("point-in-time-recovery")
    database = ("-n", "postgres", "clusters.postgresql.cnpg.io/main-db")
    sections = cluster_section(workload)
    cluster_owner.configure(sections)
    cluster_owner.run("drkit backup cluster")
    cluster_owner.configure(sections, page.settings[0])
    (clients := cluster_owner.home / "bin").mkdir()
    for program in ("pg_receivewal", "pg_basebackup"):
        (clients / program).symlink_to(install_postgresql() / program)
    cluster_owner.functions += f"\nPATH={clients}:$PATH"
    # The lab has the guide's limit already, so the example also reverts this change.
    other_limit = json.dumps({"spec": {"postgresql": {"parameters": {"max_slot_wal_keep_size": "1GB"}}}})
    assert kubectl(workload, "patch", *database, "--type=merge", "-p", other_limit).status == 0

    def psql(query: str) -> str:
        primary = cluster_status(workload, "main-db", "postgres")["currentPrimary"]
        return kubectl(workload, "-n", "postgres", "exec", primary, "-c", "postgres", "--", "psql", "-XAtc", query).out

    cluster_owner.run_example(page)
    assert "max_slot_wal_keep_size: 2GB" in kubectl(workload, "get", *database, "-o", "yaml").out
    until(lambda: psql("show max_slot_wal_keep_size") == "2GB\n", _SECONDS, 1)
    scheduler = cluster_owner.start(page.blocks[1].text)
    observer = Reader(cluster_owner.home, cluster_owner.environment)
    try:
        until(
            lambda: scheduler.poll() is not None or "scheduler: " in observer.run("drkit setup schedule show"),
            _SECONDS,
            2,
        )
        assert cluster_owner.failures() == []
        until(lambda: "drkit" in psql(_STREAMING), _SECONDS, 1)
        assert "recoverable to any second" in observer.run("drkit backups")
    finally:
        os.killpg(scheduler.pid, signal.SIGTERM)
        sys.stderr.write(str(finish(scheduler)))  # shown if the test fails
        psql("select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name like 'drkit%'")


def test_drills(lab_owner: Reader, workload: Lab, lab_user: LabUser) -> None:
    """The page's YAML is for Hetzner, so the lab's own settings apply. The verdict depends on the machine's speed."""
    runner = DrillRunner(workload, lab_user)
    runner.wait_until_healthy()
    lab_owner.run(f"ln -s {workload['config']}")
    shorten_scenario(Path(workload["config"]), "worker-down", 10)

    try:
        output = lab_owner.run_example(guide("drills"), may_exit_with=EXCEEDED)
    finally:
        runner.remove_scenarios()

    assert "A worker loses power" in output
    runner.wait_until_healthy()

"""The life of a cluster that has no machine beside it: drkit runs from the Helm chart, installed as the README says.

The owner's machine has no service. It only types commands, and is lost together with the cluster.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urljoin

import pytest
import yaml
from docker import DockerClient

from drkit.common.bundled_files import bundled_dir
from drkit.common.errors import NOT_SAFE
from drkit.config.references import KeyPath
from drkit.vault.points.archive_names import parse_archive_name
from drkit_lab.image_build import concurrently
from drkit_lab.packages import ensure_helm
from drkit_lab.storage_box_server import BACKUP_ACCOUNT
from drkit_lab.topology import ContainerRole, docker_name
from tests.support import ROOT
from tests.support.lab.admin_machine import AdminMachine
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.photo_album import CLAIM, DESCRIBE_FILES, PhotoAlbum, StorageBoxLink
from tests.support.lab.world import CONFIG, World, documented, edit, open_world, restore_on_blank_machine
from tests.support.rehearsal_records import LEDGER_OF_AN_OLD_JOB
from tests.support.runbooks import document
from tests.support.vault.paused_storage_box import PausableRepository
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.slow, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]

JOBS = ("backup-cluster", "backup-databases", "verify-deep", "prune")
DRILLS = ("worker-down", "worker-with-primary-down", "control-plane-down")
MAX_IDLE_BYTES = 150e6
PHOTOS_BYTES = 300_000_000
_PATCH = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "wiki", "namespace": "wiki"},
    "spec": {"revisionHistoryLimit": 3},
    "take_over": True,
}
_SLOTS = "select count(*) from pg_replication_slots where slot_name like 'drkit%'"
_JOB_SECONDS = 900
_RECOVERY_SECONDS = 300
_DATABASES_JOB = "backup-databases"
_WORKERS = ("agent-1", "agent-2")
_PRIMARY = ("-n", "postgres", "exec", "service/main-db-rw", "-c", "postgres", "--")
_FILL = """
drop table if exists bulky;
create table bulky as select (select string_agg(md5(random()::text || g || h), '') from generate_series(1, 200) h)
  from generate_series(1, 6000) g;
"""
"""About 40 MB. The rows are random because Borg does not upload data that it already has."""
_LIST_ARCHIVES = """
keys=/etc/drkit/keys/vaults.databases
export BORG_BASE_DIR=/tmp/borg BORG_PASSCOMMAND="cat $keys.passphrase"
borg list --short --rsh "ssh -i $keys.ssh.key -o UserKnownHostsFile=$keys.ssh.known_hosts" """


@pytest.mark.parametrize("world", [1], ids=["one worker"], indirect=True)
def test_life_in_the_cluster(world: World) -> None:
    machine = install_from_the_readme(world)
    archive_the_wal(world, machine)

    world.write("before the disaster")  # after the last dump, so only the WAL has the row
    written = time.monotonic()
    machine.type("drkit schedule once backup/cluster")
    until(lambda: time.monotonic() - written > wal_lag(world), 300, 5)

    machine = survive_a_disaster(world, machine)
    continue_after_the_restore(world, machine)
    uninstall(world, machine)


@pytest.mark.hours
def test_failing_pods_drills_patches_the_console_and_a_large_volume(world: World) -> None:
    machine = install_from_the_readme(world)
    rehearse_in_a_pod(world, machine)
    recover_from_a_kill_and_an_eviction(world, machine)

    album = PhotoAlbum(world)
    album.deploy()
    turn_everything_on(world, machine)
    await_scheduled_jobs(world)
    await_drills(world, machine)
    lose_a_patch(world)
    read_status_with_only_a_kubeconfig(world, machine)

    album.add_photos(PHOTOS_BYTES)
    files = album.run(DESCRIBE_FILES)
    back_up_with_an_interruption(world, machine)
    verify_from_the_console(world, machine)
    assert restore_with_borg_alone(machine) == files
    restore_a_photo(album, machine)

    uninstall(world, machine)


def survive_a_disaster(world: World, old_machine: AdminMachine) -> AdminMachine:
    """Lose everything but the recovery key, and return the machine that has restored the cluster."""
    machine = restore_on_blank_machine(world, old_machine)
    world.assert_nothing_is_lost()

    return machine


def install_from_the_readme(world: World) -> AdminMachine:
    machine = world.boot_machine()
    world.hand_out_credentials(machine)
    install_helm(machine)
    block = next(block.text for block in document("README.md").blocks if "helm install" in block.text)
    before, _, after = block.partition("make push-image")
    machine.type(before, world.init_answers(for_chart=True))
    assert "helm install" in machine.type("drkit status", expect=NOT_SAFE)

    endpoints = dict.fromkeys(("HCLOUD_ENDPOINT", "HETZNER_ENDPOINT"), world.api.endpoint)
    edit(machine, {("kubernetes", "env"): endpoints})  # for Hetzner's stand-in
    world.move_to_a_quiet_hour(machine)
    machine.make_with_docker("push-image")
    world.inbox.sent.clear()
    assert "k3s: BACKED UP, REBUILD NOT REHEARSED" in machine.type(after)
    assert {"/message", "/ping"} <= {request.path for request in world.inbox.sent}
    assert "no check failed" in machine.type(documented("cronjobs/README.md", "helm test"))
    return machine


def rehearse_in_a_pod(world: World, machine: AdminMachine) -> None:
    job = "drkit schedule once rehearsal"
    assert "first rehearsal waits" in machine.type(job)

    in_service(world, f"echo '{LEDGER_OF_AN_OLD_JOB}' >$XDG_STATE_HOME/drkit/rehearsals/k3s.job.json")
    assert "rehearsal passed" in machine.type(job)
    assert "k3s: SAFE" in machine.type("drkit status")

    machine.type("drkit rehearsals report --output report.html")
    assert b"wiki" in machine.read("~/report.html")


def list_points(machine: AdminMachine) -> dict[str, Any]:
    return {point["id"]: point for point in json.loads(machine.type("drkit points list --json"))["points"]}


def recover_from_a_kill_and_an_eviction(world: World, machine: AdminMachine) -> None:
    """Fail a backup's pod in the middle of a write. The next pod cleans up and completes the backup."""
    box = PausableRepository(world.topology.first(ContainerRole.BOX).name, f"{BACKUP_ACCOUNT.home}/k3s/databases")
    psql(world, "create database bulky")

    for fail in (kill, evict):
        before = list_points(machine)
        world.kubectl(*_PRIMARY, "psql", "--dbname=bulky", "--command", _FILL)
        world.kubectl("-n", "drkit", "create", "job", "manual", f"--from=cronjob/drkit-{_DATABASES_JOB}")
        with box.paused_mid_write():
            (pod,) = running_backups(world)
            fail(world, pod)
            until(lambda: pod["metadata"]["uid"] not in str(running_backups(world)), _RECOVERY_SECONDS, 1)  # noqa: B023 - called at once
        until(lambda: job_outcome(world, _DATABASES_JOB), _RECOVERY_SECONDS, 1)
        assert job_outcome(world, _DATABASES_JOB) == "Complete", logs(world, _DATABASES_JOB)

        after = list_points(machine)
        (point,) = (after[name] for name in after.keys() - before.keys())
        assert point["complete"]
        assert "database/postgres/main-db/bulky" in {source["name"] for source in point["sources"]}
        machine.type(f"drkit verify {point['id']}")
        assert not box.lock_holder
        archives = in_service(world, f"{_LIST_ARCHIVES} {world.lab['box']['url']}k3s/databases").split()
        assert {name.point for name in map(parse_archive_name, archives) if name} <= after.keys()
        assert "pg_dump" not in world.kubectl(*_PRIMARY, "ps", "-eo", "comm").split()
        world.kubectl("-n", "drkit", "delete", "job", "manual", "--cascade=foreground")


def running_backups(world: World) -> list[Any]:
    running = (pod for pod in pods(world) if pod["status"]["phase"] == "Running")
    return [pod for pod in running if pod["metadata"]["labels"]["app.kubernetes.io/component"] == _DATABASES_JOB]


def kill(world: World, pod: Any) -> None:
    """Send SIGKILL to all processes in the pod's container."""
    container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
    ctr = ["docker", "exec", docker_name(world.lab["name"], pod["spec"]["nodeName"]), "k3s", "ctr"]
    subprocess.run(
        [*ctr, "tasks", "kill", "--all", "--signal", "SIGKILL", container], check=True, timeout=_RECOVERY_SECONDS
    )


def evict(world: World, pod: Any) -> None:
    name = pod["metadata"]["name"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": "drkit"}}
    path = f"/api/v1/namespaces/drkit/pods/{name}/eviction"
    world.kubectl("create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))


def archive_the_wal(world: World, machine: AdminMachine) -> None:
    """Turn on WAL archiving, and let a CronJob make the last dump."""
    now = this_minute(world)
    archived = {"cnpg": "postgres/main-db", "continuous": True}
    edit(machine, {("vaults", "databases", "schedule"): now, ("databases",): [archived]})
    upgrade(machine)

    make_due(world, "backup-databases")
    assert await_job(world, "backup-databases") == "Complete", logs(world, "backup-databases")
    until(lambda: wal_lag(world) < float("inf"), 300, 5)


def turn_everything_on(world: World, machine: AdminMachine) -> None:
    """Add WAL archiving, a patch and drills, and let the CronJobs become due."""
    for name in DRILLS:
        scenario = yaml.safe_load((bundled_dir("chaos") / f"{name}.yaml").read_text().replace(" on:", ' "on":'))
        scenario["faults"][0]["duration"] = 5
        machine.write(
            f".config/drkit/chaos/{name}.yaml", json.dumps(scenario | {"steady": {"for": 5}, "expect": []}).encode()
        )

    now = this_minute(world)
    drills = {"allow": list(DRILLS), "watchdog": "server-1"}
    drills["address"] = world.lab["load_balancer"]["address"]
    changes: dict[KeyPath, Any] = {("vaults", name, "schedule"): now for name in ("cluster", "databases")}
    changes |= {("drills", key): value for key, value in drills.items()}
    changes[("databases",)] = [{"cnpg": "postgres/main-db", "continuous": True}]
    changes[("patches",)] = [_PATCH]
    changes[("health",)] = [{"url": f"http://docfast.{world.topology.zone}/health"}]
    changes |= {("schedule", job): now for job in ("prune", "verify_deep", "drills")}
    changes["schedule", "harden"] = "* * * * *"

    edit(machine, changes)
    upgrade(machine)
    world.inbox.sent.clear()
    for name in JOBS:
        make_due(world, name)


def this_minute(world: World) -> str:
    return f"{datetime.now(world.time_zone):%-M %-H} * * *"


def make_due(world: World, name: str) -> None:
    """Start a CronJob whose time has passed. Kubernetes catches up on a run that was due after the last one."""
    last_run = json.dumps({"status": {"lastScheduleTime": f"{datetime.now(UTC) - timedelta(hours=12):%FT%TZ}"}})

    world.kubectl(
        "-n", "drkit", "patch", f"cronjob/drkit-{name}", "--subresource=status", "--type=merge", "-p", last_run
    )


def await_scheduled_jobs(world: World) -> None:
    for name in JOBS:
        assert await_job(world, name) == "Complete", logs(world, name)

    def pings() -> list[str]:
        return [request.body for request in world.inbox.sent if request.path == "/ping"]

    until(lambda: sum(body != "heartbeat" for body in pings()) >= 2, _JOB_SECONDS, 1)
    until(lambda: "heartbeat" in pings(), _JOB_SECONDS, 1)


def lose_a_patch(world: World) -> None:
    def limit() -> str:
        return world.kubectl("-n", "wiki", "get", "deployment/wiki", "-o", "jsonpath={.spec.revisionHistoryLimit}")

    world.kubectl("-n", "wiki", "patch", "deployment/wiki", "-p", '{"spec": {"revisionHistoryLimit": 9}}')
    until(lambda: limit() == "3", _JOB_SECONDS, 2)


def await_drills(world: World, machine: AdminMachine) -> None:
    # A drill needs a verified backup of the new volume, and the jobs have run in the order in which their pods started.
    machine.type("drkit schedule once verify")

    # Unlike the other jobs, drills catch up for only ten minutes, which the steps before may have taken.
    schedule = json.dumps({"spec": {"schedule": this_minute(world)}})
    world.kubectl("-n", "drkit", "patch", "cronjob/drkit-drills", "-p", schedule)
    make_due(world, "drills")

    await_job(world, "drills")
    second_job = world.kubectl("-n", "drkit", "get", "jobs", _selecting("drills-away"), "-o", "name")
    assert second_job, logs(world, "drills")
    await_job(world, "drills-away")

    nodes = {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod["spec"]["nodeName"] for pod in pods(world)}
    assert nodes.pop("drills-away").startswith("agent-")
    assert set(nodes.values()) == {"server-1"}
    history = "cat /var/lib/drkit/shared/state/drkit/drills/*.jsonl | grep '\"injections\"' || true"
    drills = [json.loads(line)["drill"] for line in in_service(world, history).splitlines()]
    targets = sorted(drill["injections"][0]["target"] for drill in drills)
    assert targets == ["agent-1", "agent-2", "server-1"], logs(world, "drills") + logs(world, "drills-away")
    assert "worker-with-primary-down" in machine.type("drkit drill list")


def read_status_with_only_a_kubeconfig(world: World, machine: AdminMachine) -> None:
    laptop = "XDG_CONFIG_HOME=/nowhere XDG_STATE_HOME=/tmp/laptop drkit"
    with writing(world):
        until(lambda: wal_lag(world) < 60, 180, 2)
        status = json.loads(machine.type(f"{laptop} status --json"))
        assert wal_lag(world) < 60
    assert status["verdict"] == "safe"
    assert {drill["scenario"] for drill in status["drills"]} == set(DRILLS)
    succeeded = {job["name"] for job in status["jobs"] if job["succeeded"]}
    assert succeeded >= {"backup/cluster", "backup/databases", "verify-deep", "prune", "drills", "harden"}
    until(lambda: "drkit_wal_lag_seconds" in in_service(world, _SCRAPE), 120, 3)
    until(lambda: service_bytes(world) < MAX_IDLE_BYTES, 90, 2)


_SCRAPE = """python3 -c 'import urllib.request as r; print(r.urlopen("http://127.0.0.1:9090/metrics").read())'"""


def verify_from_the_console(world: World, machine: AdminMachine) -> None:
    """Use the console from inside its pod, where a port forward would arrive."""
    link = json.loads(machine.type("drkit web --json"))
    assert "port-forward" in link["tunnel"]
    hidden = "ls -A /etc/drkit /var/lib/drkit/shared /var/run/secrets/kubernetes.io/serviceaccount 2>/dev/null | cat"
    listed = world.kubectl("-n", "drkit", "exec", "deployment/drkit", "-c", "console", "--", "sh", "-c", hidden)
    assert [line for line in listed.split() if not line.endswith(":")] == []

    def browse(path: str, form: str = "") -> str:
        return in_service(world, shlex.join(["python3", "-c", _BROWSE, urljoin(link["url"], path), form]))

    browse(link["url"])
    until(lambda: "database/postgres/main-db/docfast" in browse("/"), 120, 1)
    until(lambda: "Deployment/" in browse("/browse?source=manifests&folder=wiki/"), 120, 1)
    until(lambda: "worker-with-primary-down" in browse("/drills"), 120, 1)
    world.kubectl("-n", "drkit", "delete", "jobs", _selecting("verify-deep"))
    browse("/jobs", "kind=verify-deep")
    assert await_job(world, "verify-deep") == "Complete", logs(world, "verify-deep")


_BROWSE = """
import contextlib, http.cookiejar, sys, urllib.request as request
jar, url, form = http.cookiejar.LWPCookieJar("/tmp/cookies"), sys.argv[1], sys.argv[2].encode() or None
with contextlib.suppress(FileNotFoundError):
    jar.load()
opener = request.build_opener(request.HTTPCookieProcessor(jar))
print(opener.open(request.Request(url, form, {"Origin": "http://127.0.0.1:8470"})).read().decode())
jar.save()
"""


def back_up_with_an_interruption(world: World, machine: AdminMachine) -> None:
    """Stop the agent when two thirds of the photos have arrived. drkit starts another for the rest."""
    link = StorageBoxLink(world)
    start = link.received_bytes()
    with ThreadPoolExecutor() as pool:
        backup = pool.submit(machine.type, "drkit schedule once backup/cluster")
        with link.frozen_at(start + PHOTOS_BYTES * 2 // 3):
            assert link.received_bytes() - start < PHOTOS_BYTES
            stop_volume_agents(world)
        (point_id,) = re.findall(r"recovery point ([\w-]+)", backup.result())
    assert link.received_bytes() - start < 1.1 * PHOTOS_BYTES
    point = json.loads(machine.type(f"drkit points show {point_id} --json"))
    volumes = [source["details"] for source in point["sources"] if source["kind"] == "volumes"]
    assert sorted(volume["node"] for volume in volumes) == ["agent-1", "agent-2"]
    assert [volume["warnings"] for volume in volumes] == [[], []]


def stop_volume_agents(world: World) -> None:
    """Send SIGTERM to the agents on the workers. Each has its code in a file in memory."""
    script = "kill $(find /proc/[0-9]*/fd -lname '/memfd:drkit *' 2>/dev/null | cut -d/ -f3)"
    commands = (["docker", "exec", docker_name(world.lab["name"], node), "sh", "-c", script] for node in _WORKERS)
    statuses = [subprocess.run(command, check=False, timeout=_RECOVERY_SECONDS).returncode for command in commands]
    assert 0 in statuses


def restore_with_borg_alone(machine: AdminMachine) -> str:
    """Run the guide's commands with the owner's SSH key, and describe the files."""
    guide = next(block.text for block in document("docs/guides/volumes.md").blocks if "borg extract" in block.text)
    vault = read_config(machine)["vaults"]["cluster"]["url"]
    guide = re.sub(r"(?m)^VAULT=.*", f"VAULT={vault}", guide).replace("docfast/uploads", CLAIM)
    machine.write("by-hand", f"{guide}\nexec >~/files\n{DESCRIBE_FILES}".encode())
    machine.type("sudo cp -r .ssh /root; mkdir photos; cd photos; sudo HOME=$HOME bash -e ~/by-hand")
    return machine.read("~/files").decode()


def restore_a_photo(album: PhotoAlbum, machine: AdminMachine) -> None:
    before = album.run("sha256sum photo-aa; rm photo-aa")
    assert "warning" not in machine.type(f"drkit restore --only volumes/{CLAIM} --path photo-aa --to here")
    assert album.run("sha256sum photo-aa") == before


def continue_after_the_restore(world: World, machine: AdminMachine) -> None:
    machine.type("drkit schedule once backup/cluster\ndrkit schedule once backup/databases")
    assert "k3s: SAFE" in machine.type("drkit status")
    assert psql(world, _SLOTS) == "1"

    install_helm(machine)
    machine.write(".kube/config", machine.read("~/.config/drkit/adopted/*/kubeconfig"))
    machine.type(f"helm upgrade drkit ./cronjobs -n drkit -f ~/{CONFIG} --wait")


def uninstall(world: World, machine: AdminMachine) -> None:
    points = set(list_points(machine))

    machine.type(documented("cronjobs/README.md", "helm uninstall"))
    assert psql(world, _SLOTS) == "0"
    until(lambda: not pods(world), 60, 2)
    assert "nothing to revert" in machine.type("drkit drill revert")
    assert points <= set(list_points(machine))


def install_helm(machine: AdminMachine) -> None:
    subprocess.run(["docker", "cp", ensure_helm(), f"{machine.container.name}:/usr/local/bin/"], check=True)
    machine.type("ln -s /clone/cronjobs .")


def upgrade(machine: AdminMachine) -> None:
    """Bring a changed configuration into the cluster, as the chart's README says."""
    commands = next(block.text for block in document("cronjobs/README.md").blocks if "helm upgrade" in block.text)
    machine.type(commands.replace("drkit init", "drkit init --no-input"))


def read_config(machine: AdminMachine) -> Any:
    return yaml.safe_load(machine.read(f"~/{CONFIG}"))


def pods(world: World) -> list[Any]:
    return list(json.loads(world.kubectl("-n", "drkit", "get", "pods", "-o", "json"))["items"])


def in_service(world: World, script: str) -> str:
    return world.kubectl("-n", "drkit", "exec", "deployment/drkit", "-c", "drkit", "--", "sh", "-c", script)


def job_outcome(world: World, component: str) -> str:
    """Return how a component's Job has ended, or an empty string. A drill may have stopped the API."""
    conditions = "jsonpath={.items[*].status.conditions[*].type}"
    try:
        types = world.kubectl("-n", "drkit", "get", "jobs", _selecting(component), "-o", conditions).split()
    except subprocess.CalledProcessError:
        return ""
    return next((outcome for outcome in ("Failed", "Complete") if outcome in types), "")


def await_job(world: World, component: str) -> str:
    until(lambda: job_outcome(world, component), 2 * _JOB_SECONDS, 8)
    return job_outcome(world, component)


def logs(world: World, component: str) -> str:
    return world.kubectl("-n", "drkit", "logs", _selecting(component), "--tail=50")


def _selecting(component: str) -> str:
    return f"--selector=app.kubernetes.io/component={component}"


def psql(world: World, query: str) -> str:
    return world.kubectl(*_PRIMARY, "psql", "-At", "--command", query).strip()


def wal_lag(world: World) -> float:
    report = json.loads(in_service(world, "drkit schedule wal-lag --json || true"))
    return min((entry["lag_seconds"] for entry in report.get("continuous", ())), default=float("inf"))


def service_bytes(world: World) -> int:
    """Return the memory of the Deployment's processes. Pages that several share count once."""
    kilobytes = in_service(world, "cat /proc/[0-9]*/smaps_rollup 2>/dev/null | grep ^Pss: || true").split()[1::3]
    return sum(map(int, kilobytes)) * 1024


@contextmanager
def writing(world: World) -> Iterator[None]:
    """Commit a transaction every few seconds, because an idle server is archived less often."""
    done = threading.Event()

    def write() -> None:
        while not done.wait(3):
            psql(world, "select txid_current()")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        done.set()
        writer.join()


@pytest.fixture
def world(
    request: pytest.FixtureRequest, lab_user: LabUser, docker_engine: DockerClient, admin_image: Callable[[], str]
) -> Iterator[World]:
    """Yield a cluster with two workers, or with as many as the test's parameter says."""
    workers = getattr(request, "param", 2)

    def build_images() -> str:
        return concurrently(admin_image, lambda: subprocess.check_output([ROOT / "tools/image"], text=True))[0]

    with open_world(lab_user, docker_engine, build_images, agents=workers) as opened:
        yield opened

"""CronJob backups in a real cluster recover when their pod fails mid-backup."""

from __future__ import annotations

import base64
import json
import secrets
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import urllib3
import yaml
from docker import DockerClient

from drkit.common.config.loader import load_config
from drkit.vault.borg import open_vaults
from drkit.vault.points import archive_names
from tests.support.lab.cluster_queries import cluster_status, get_object, is_healthy, list_objects
from tests.support.lab.cronjobs import (
    NAMESPACE,
    applied,
    build_secrets,
    import_image,
    job_outcome,
    kustomize_tree,
    psql,
    render_lab_tree,
    run_drkit,
    suspend_cronjobs,
)
from tests.support.lab.lab_commands import COLD_START_SECONDS, kubectl
from tests.support.vault.paused_storage_box import PausableRepository
from tests.support.waiting import until

Record = Callable[[str, object], None]


pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]
DATABASE_NAMESPACE, JOB, DATABASE = "postgres", "drkit-databases", "bulky"
_PODS = "app.kubernetes.io/component=databases"
_TIMEOUT_SECONDS = 300
"""A generous limit for operations that take one minute on an idle machine."""
# The rows are random because Borg does not upload data that it already has.
_FILL = """
create table if not exists bulky (id int, content text);
truncate bulky;
insert into bulky select g, (select string_agg(md5(random()::text || g || h), '') from generate_series(1, 200) h)
  from generate_series(1, 6000) g;
"""
"""About 40 MB, half of which compresses away."""


@dataclass(frozen=True)
class BackupCronJob:
    """The suspended database CronJob and its repository on the Storage Box."""

    lab: Lab
    config: str
    box: PausableRepository
    manifest: str

    def points(self) -> dict[str, dict[str, Any]]:
        """Return the recovery points by id."""
        listing = json.loads(run_drkit(self.lab, "points", "list", "--json", config=self.config))["points"]
        return {point["id"]: point for point in listing}

    def start_with_new_data(self) -> str:
        psql(self.lab, f"\\c {DATABASE}\n{_FILL}")
        return self.start_job()

    def start_job(self) -> str:
        """Create a Job from the CronJob, without waiting for its schedule, and return its name."""
        name = f"{JOB}-{secrets.token_hex(4)}"
        result = kubectl(self.lab, "create", "job", f"--from=cronjob/{JOB}", name, "-n", NAMESPACE)
        assert result.status == 0, result.err
        return name

    def pod(self, job: str) -> dict[str, Any]:
        """Return the Job's newest pod that is not being deleted."""
        pods: list[dict[str, Any]] = []

        def has_pod() -> bool:
            pods[:] = self._pods(job)  # saved because the pod may disappear before a second query
            return bool(pods)

        until(has_pod, _TIMEOUT_SECONDS, 1)
        return pods[-1]

    def _pods(self, job: str) -> list[dict[str, Any]]:
        pods = list_objects(self.lab, "pods", NAMESPACE, f"batch.kubernetes.io/job-name={job}")
        active = [pod for pod in pods if not pod["metadata"].get("deletionTimestamp")]
        return sorted(active, key=lambda pod: str(pod["metadata"]["creationTimestamp"]))

    def logs(self, job: str) -> str:
        result = kubectl(self.lab, "logs", "-n", NAMESPACE, "-l", f"batch.kubernetes.io/job-name={job}", "--tail=-1")
        return result.out + result.err

    def assert_completes(self, job: str, seconds: float = _TIMEOUT_SECONDS) -> None:
        until(lambda: job_outcome(self.lab, job, NAMESPACE), seconds, 1)
        assert job_outcome(self.lab, job, NAMESPACE) == "Complete", self.logs(job)


@pytest.fixture(scope="module")
def prepared_lab(workload: Lab) -> Iterator[Lab]:
    """Prepare the lab with the drkit image, a repository and an additional empty database."""
    import_image(workload)
    psql(workload, f"drop database if exists {DATABASE};\ncreate database {DATABASE};\n")
    try:
        run_drkit(workload, "backup", "databases")  # creates the repository and the signing key, which pods only read
        yield workload
    finally:
        psql(workload, f"drop database if exists {DATABASE} with (force);\n")


@pytest.fixture(scope="module")
def jobs(
    prepared_lab: Lab, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[BackupCronJob]:
    """Apply the suspended database CronJob, with the fixture parameter as its ``cronjobs`` settings."""
    directory = tmp_path_factory.mktemp("jobs")
    databases = [DATABASE, "docfast", "docfast_staging"]
    tree = render_lab_tree(prepared_lab, directory, database_names=databases, storage="256Mi", **request.param)
    manifest = suspend_cronjobs(kustomize_tree(prepared_lab, tree, directory))
    box = PausableRepository(
        prepared_lab["nodes"][0]["container"].removesuffix("server-1") + "box", "/home/u1-sub1/k3s-db"
    )
    with applied(prepared_lab, manifest), applied(prepared_lab, yaml.safe_dump_all(build_secrets(prepared_lab, tree))):
        yield BackupCronJob(prepared_lab, str(directory / "drkit.yaml"), box, manifest)


WITH_CLAIM = pytest.mark.parametrize("jobs", [{}], indirect=True, ids=["claim"])
"""The default: state is kept on a claim, which ties the pods to one node."""
STATELESS = pytest.mark.parametrize("jobs", [{"stateless": True}], indirect=True, ids=["stateless"])


@contextmanager
def expect_new_points(jobs: BackupCronJob, points: int = 1) -> Iterator[None]:
    """Assert that the block adds ``points`` complete points and leaves no stray archive, lock or dump."""
    before = jobs.points()
    yield
    after = jobs.points()
    new = [point for name, point in after.items() if name not in before]
    assert len(new) == points
    for point in new:
        assert point["complete"]
        assert f"database/postgres/main-db/{DATABASE}" in {source["name"] for source in point["sources"]}
        run_drkit(jobs.lab, "verify", point["id"], config=jobs.config)
    assert not jobs.box.lock_holder
    vault = open_vaults(load_config(Path(jobs.config)))["databases"]
    stored = {parts.point for archive in vault.archives() if (parts := archive_names.parse_archive_name(archive.name))}
    assert stored <= set(after)
    primary = cluster_status(jobs.lab, "main-db", DATABASE_NAMESPACE)["currentPrimary"]
    result = kubectl(jobs.lab, "exec", "-n", DATABASE_NAMESPACE, primary, "-c", "postgres", "--", "ps", "-eo", "comm")
    assert result.status == 0, result.err
    assert "pg_dump" not in result.out.split()


@STATELESS
def test_job_completes_on_another_node_when_its_node_dies(
    jobs: BackupCronJob, docker_engine: DockerClient, record_testsuite_property: Record
) -> None:
    lab = jobs.lab
    dead = _node_without_the_primary(lab)
    machine = docker_engine.containers.get(next(node["container"] for node in lab["nodes"] if node["name"] == dead))
    with expect_new_points(jobs, 2):
        with _cordon_all_except(lab, dead):
            job = jobs.start_with_new_data()
            until(lambda: _node(jobs.pod(job)) == dead, _TIMEOUT_SECONDS, 1)
        with jobs.box.paused_mid_write():
            machine.kill()
        try:
            seconds = until(lambda: _phase(lab, jobs.pod(job)) and _node(jobs.pod(job)) not in {"", dead}, 1800, 1)
            record_testsuite_property("seconds from a node's death to the pod elsewhere", round(seconds))
            jobs.assert_completes(job)
            jobs.assert_completes(jobs.start_job())
            assert not _is_ready(lab, dead)
        finally:
            machine.start()
            until(lambda: _is_ready(lab, dead) and is_healthy(lab, "main-db", DATABASE_NAMESPACE), _TIMEOUT_SECONDS, 1)


def _node_without_the_primary(lab: Lab) -> str:
    primary = get_object(
        lab, "pod", cluster_status(lab, "main-db", DATABASE_NAMESPACE)["currentPrimary"], DATABASE_NAMESPACE
    )
    assert primary is not None
    agents = [str(node["name"]) for node in lab["nodes"] if node["role"] == "agent"]
    return next(agent for agent in agents if agent != _node(primary))


def _node(pod: dict[str, Any]) -> str:
    return str(pod["spec"].get("nodeName", ""))


def _is_ready(lab: Lab, node: str) -> bool:
    jsonpath = 'jsonpath={.status.conditions[?(@.type=="Ready")].status}'
    return kubectl(lab, "get", "node", node, "-o", jsonpath).out.strip() == "True"


@contextmanager
def _cordon_all_except(lab: Lab, node: str) -> Iterator[None]:
    others = [entry["name"] for entry in lab["nodes"] if entry["name"] != node]
    try:
        result = kubectl(lab, "cordon", *others)
        assert result.status == 0, result.err
        yield
    finally:
        kubectl(lab, "uncordon", *others)


@WITH_CLAIM
def test_next_pod_cleans_up_and_completes_after_a_killed_container(jobs: BackupCronJob) -> None:
    with expect_new_points(jobs):
        job = jobs.start_with_new_data()
        with jobs.box.paused_mid_write():
            dead = jobs.pod(job)
            _kill(jobs.lab, dead)
            until(lambda: _phase(jobs.lab, dead) == "Failed", _TIMEOUT_SECONDS, 1)
        jobs.assert_completes(job)
    assert jobs.pod(job)["metadata"]["name"] != dead["metadata"]["name"]


def _phase(lab: Lab, pod: dict[str, Any]) -> str:
    current = get_object(lab, "pod", pod["metadata"]["name"], NAMESPACE)
    return "" if current is None else str(current["status"]["phase"])


@WITH_CLAIM
def test_next_pod_completes_after_an_eviction(jobs: BackupCronJob) -> None:
    with expect_new_points(jobs):
        job = jobs.start_with_new_data()
        with jobs.box.paused_mid_write():
            evicted = jobs.pod(job)
            metadata = {"name": evicted["metadata"]["name"], "namespace": NAMESPACE}
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}
            path = f"/api/v1/namespaces/{NAMESPACE}/pods/{metadata['name']}/eviction"
            result = kubectl(jobs.lab, "create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))
            assert result.status == 0, result.err
            until(lambda: not _is_running(jobs.lab, evicted), _TIMEOUT_SECONDS, 1)
        jobs.assert_completes(job)
    assert jobs.pod(job)["metadata"]["name"] != metadata["name"]


@WITH_CLAIM
def test_second_job_waits_for_the_lock_of_a_running_pod(jobs: BackupCronJob) -> None:
    with expect_new_points(jobs, 2):
        job = jobs.start_with_new_data()
        with jobs.box.paused_mid_write():
            second = jobs.start_job()
            until(lambda: "waiting for vault databases, which is in use by" in jobs.logs(second), _TIMEOUT_SECONDS, 1)
        jobs.assert_completes(job)
        jobs.assert_completes(second)


@WITH_CLAIM
def test_deleted_service_account_fails_the_backup_until_it_is_recreated(jobs: BackupCronJob) -> None:
    """A sealed partial backup completes its Job, so that Kubernetes does not repeat it."""
    before = jobs.points()
    job = jobs.start_with_new_data()
    with jobs.box.paused_mid_write():
        pod = jobs.pod(job)
        token = _exec(jobs.lab, pod, "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token")
        assert _api_status(jobs.lab, token) != 401
        result = kubectl(jobs.lab, "delete", "serviceaccount", JOB, "-n", NAMESPACE)
        assert result.status == 0, result.err
        until(lambda: _api_status(jobs.lab, token) == 401, _TIMEOUT_SECONDS, 1)
    try:
        jobs.assert_completes(job)
        output = jobs.logs(job)
        assert "failure: partial failure" in output
        assert "401" in output
        assert "ServiceAccount" in output
        assert token not in output
        assert not any(point["complete"] for name, point in jobs.points().items() if name not in before)
    finally:
        accounts = [obj for obj in yaml.safe_load_all(jobs.manifest) if obj["kind"] == "ServiceAccount"]
        recreated = kubectl(jobs.lab, "apply", "--server-side", "-f", "-", stdin=yaml.safe_dump_all(accounts))
        assert recreated.status == 0, recreated.err
    jobs.assert_completes(jobs.start_job())
    assert max(jobs.points().values(), key=lambda point: point["created"])["complete"]


def _api_status(lab: Lab, token: str) -> int:
    """Return the HTTP status of an API request with ``token``."""
    [cluster] = yaml.safe_load(Path(lab["kubeconfig"]).read_text())["clusters"]
    authority = base64.b64decode(cluster["cluster"]["certificate-authority-data"]).decode()
    response = urllib3.PoolManager(ca_cert_data=authority).request(
        "GET", f"{cluster['cluster']['server']}/version", headers={"Authorization": f"Bearer {token}"}, timeout=30
    )
    return int(response.status)


def _exec(lab: Lab, pod: dict[str, Any], *argv: str) -> str:
    result = kubectl(lab, "exec", "-n", NAMESPACE, pod["metadata"]["name"], "--", *argv)
    assert result.status == 0, result.err
    return result.out


def _is_running(lab: Lab, pod: dict[str, Any]) -> bool:
    """Return whether containerd still runs the pod's container, regardless of the API's view."""
    name = _container(pod)
    listing = _ctr(lab, pod, "tasks", "ls")
    return any(line.split()[0] == name and "RUNNING" in line for line in listing.splitlines())


def _container(pod: dict[str, Any]) -> str:
    [container] = pod["status"]["containerStatuses"]
    return str(container["containerID"]).removeprefix("containerd://")


def _ctr(lab: Lab, pod: dict[str, Any], *argv: str) -> str:
    """Run ``ctr`` on the pod's node and return its output."""
    node = next(node["container"] for node in lab["nodes"] if node["name"] == _node(pod))
    command = ["docker", "exec", node, "k3s", "ctr", *argv]
    return subprocess.run(command, check=True, timeout=120, capture_output=True, text=True).stdout


def _kill(lab: Lab, pod: dict[str, Any]) -> None:
    """Send SIGKILL to all processes in the pod's container."""
    _ctr(lab, pod, "tasks", "kill", "--all", "--signal", "SIGKILL", _container(pod))

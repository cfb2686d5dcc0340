"""CronJob backups in a real cluster recover when their pod fails mid-backup."""

from __future__ import annotations

import base64
import json
import subprocess
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import urllib3
import yaml

from drkit.config.load import load
from drkit.points import names
from drkit.vault.configured import vaults
from tests.lab.clusters import get, is_healthy, items, state
from tests.lab.cronjobs import (
    IMAGE,
    MISSING,
    NAMESPACE,
    applied,
    built,
    change,
    ended,
    psql,
    put_image,
    rendered,
    run,
    secrets,
    without_times,
)
from tests.lab.held_box import HeldBox
from tests.lab.labs import COLD_SECONDS, kubectl
from tests.lab.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from docker import DockerClient

    Record = Callable[[str, object], None]


pytestmark = [
    pytest.mark.lab,
    pytest.mark.disaster,
    pytest.mark.timeout(COLD_SECONDS),
    pytest.mark.skipif(not IMAGE, reason=MISSING),
]

Lab = dict[str, Any]
DATABASE_NAMESPACE, JOB, DATABASE = "postgres", "drkit-databases", "bulky"
_PODS = "app.kubernetes.io/component=databases"
_PATIENCE = 900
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
class Jobs:
    """The suspended database CronJob and its repository on the Storage Box."""

    lab: Lab
    config: str
    box: HeldBox
    manifest: str

    def points(self) -> dict[str, dict[str, Any]]:
        """Return the recovery points by id."""
        listing = json.loads(run(self.lab, "points", "list", "--json", config=self.config))["points"]
        return {point["id"]: point for point in listing}

    def begin(self) -> str:
        psql(self.lab, f"\\c {DATABASE}\n{_FILL}")
        return self.next()

    def next(self) -> str:
        """Let the CronJob controller create another Job and return its name."""
        before = {job["metadata"]["name"] for job in items(self.lab, "jobs", NAMESPACE)}
        change(self.lab, JOB, NAMESPACE, schedule="* * * * *", suspend=False)
        new_jobs: list[str] = []

        def has_new_job() -> bool:
            new_jobs[:] = [name for job in items(self.lab, "jobs", NAMESPACE) if (name := _of_ours(job)) not in before]
            return bool([name for name in new_jobs if name])

        until(has_new_job, _PATIENCE, 1)
        change(self.lab, JOB, NAMESPACE, suspend=True)
        return next(name for name in new_jobs if name)

    def pod(self, job: str) -> dict[str, Any]:
        """Return the Job's newest pod that is not being deleted."""
        pods: list[dict[str, Any]] = []

        def has_pod() -> bool:
            pods[:] = self._pods(job)  # saved because the pod may disappear before a second query
            return bool(pods)

        until(has_pod, _PATIENCE, 1)
        return pods[-1]

    def _pods(self, job: str) -> list[dict[str, Any]]:
        pods = items(self.lab, "pods", NAMESPACE, f"batch.kubernetes.io/job-name={job}")
        active = [pod for pod in pods if not pod["metadata"].get("deletionTimestamp")]
        return sorted(active, key=lambda pod: str(pod["metadata"]["creationTimestamp"]))

    def logs(self, job: str) -> str:
        result = kubectl(self.lab, "logs", "-n", NAMESPACE, "-l", f"batch.kubernetes.io/job-name={job}", "--tail=-1")
        return result.out + result.err

    def completed(self, job: str, seconds: float = _PATIENCE) -> None:
        until(lambda: ended(self.lab, job, NAMESPACE), seconds, 1)
        assert ended(self.lab, job, NAMESPACE) == "Complete", self.logs(job)


def _of_ours(job: dict[str, Any]) -> str:
    owners = job["metadata"].get("ownerReferences") or []
    owned = any((owner["kind"], owner["name"]) == ("CronJob", JOB) for owner in owners)
    return str(job["metadata"]["name"]) if owned else ""


@pytest.fixture(scope="module")
def ready(workload: Lab) -> Iterator[Lab]:
    """Prepare the lab with the drkit image, a repository and an additional empty database."""
    put_image(workload)
    psql(workload, f"drop database if exists {DATABASE};\ncreate database {DATABASE};\n")
    try:
        run(workload, "backup", "databases")  # creates the repository and the signing key, which pods only read
        yield workload
    finally:
        psql(workload, f"drop database if exists {DATABASE} with (force);\n")


@pytest.fixture(scope="module")
def jobs(ready: Lab, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Jobs]:
    """Apply the suspended database CronJob, with the fixture parameter as its ``cronjobs`` settings."""
    directory = tmp_path_factory.mktemp("jobs")
    databases = [DATABASE, "docfast", "docfast_staging"]
    tree = rendered(ready, directory, named=databases, storage="256Mi", **request.param)
    manifest = without_times(built(ready, tree, directory))
    box = HeldBox(ready["nodes"][0]["container"].removesuffix("server-1") + "box", "/home/u1-sub1/k3s-db")
    with applied(ready, manifest), applied(ready, yaml.safe_dump_all(secrets(ready, tree))):
        yield Jobs(ready, str(directory / "drkit.yaml"), box, manifest)


BY_DEFAULT = pytest.mark.parametrize("jobs", [{}], indirect=True, ids=["claim"])
"""The default: state is kept on a claim, which ties the pods to one node."""
ROAMING = pytest.mark.parametrize("jobs", [{"roam": True}], indirect=True, ids=["roam"])


@contextmanager
def more_points(jobs: Jobs, points: int = 1) -> Iterator[None]:
    """Assert that the block adds ``points`` complete points and leaves no stray archive, lock or dump."""
    before = jobs.points()
    yield
    after = jobs.points()
    new = [point for name, point in after.items() if name not in before]
    assert len(new) == points
    for point in new:
        assert point["complete"]
        assert f"database/postgres/main-db/{DATABASE}" in {source["name"] for source in point["sources"]}
        run(jobs.lab, "verify", point["id"], config=jobs.config)
    assert not jobs.box.holder
    vault = vaults(load(Path(jobs.config)))["databases"]
    stored = {parts.point for archive in vault.archives() if (parts := names.parse(archive.name))}
    assert stored <= set(after)
    primary = state(jobs.lab, "main-db", DATABASE_NAMESPACE)["currentPrimary"]
    result = kubectl(jobs.lab, "exec", "-n", DATABASE_NAMESPACE, primary, "-c", "postgres", "--", "ps", "-eo", "comm")
    assert result.status == 0, result.err
    assert "pg_dump" not in result.out.split()


@ROAMING
def test_the_node_of_a_job_dies_in_mid_backup(
    jobs: Jobs, docker_engine: DockerClient, record_testsuite_property: Record
) -> None:
    lab = jobs.lab
    dead = _node_without_the_primary(lab)
    machine = docker_engine.containers.get(next(node["container"] for node in lab["nodes"] if node["name"] == dead))
    with more_points(jobs, 2):
        with _only_on(lab, dead):
            job = jobs.begin()
            until(lambda: _node(jobs.pod(job)) == dead, _PATIENCE, 1)
        with jobs.box.in_mid_write():
            machine.kill()
        try:
            seconds = until(lambda: _phase(lab, jobs.pod(job)) and _node(jobs.pod(job)) not in {"", dead}, 1800, 1)
            record_testsuite_property("seconds from a node's death to the pod elsewhere", round(seconds))
            jobs.completed(job)
            jobs.completed(jobs.next())
            assert not _is_ready(lab, dead)
        finally:
            machine.start()
            until(lambda: _is_ready(lab, dead) and is_healthy(lab, "main-db", DATABASE_NAMESPACE), _PATIENCE, 1)


def _node_without_the_primary(lab: Lab) -> str:
    primary = get(lab, "pod", state(lab, "main-db", DATABASE_NAMESPACE)["currentPrimary"], DATABASE_NAMESPACE)
    assert primary is not None
    agents = [str(node["name"]) for node in lab["nodes"] if node["role"] == "agent"]
    return next(agent for agent in agents if agent != _node(primary))


def _node(pod: dict[str, Any]) -> str:
    return str(pod["spec"].get("nodeName", ""))


def _is_ready(lab: Lab, node: str) -> bool:
    jsonpath = 'jsonpath={.status.conditions[?(@.type=="Ready")].status}'
    return kubectl(lab, "get", "node", node, "-o", jsonpath).out.strip() == "True"


@contextmanager
def _only_on(lab: Lab, node: str) -> Iterator[None]:
    others = [entry["name"] for entry in lab["nodes"] if entry["name"] != node]
    try:
        result = kubectl(lab, "cordon", *others)
        assert result.status == 0, result.err
        yield
    finally:
        kubectl(lab, "uncordon", *others)


@BY_DEFAULT
def test_a_container_that_was_killed_in_mid_backup(jobs: Jobs) -> None:
    with more_points(jobs):
        job = jobs.begin()
        with jobs.box.in_mid_write():
            dead = jobs.pod(job)
            _kill(jobs.lab, dead)
            until(lambda: _phase(jobs.lab, dead) == "Failed", _PATIENCE, 1)
        jobs.completed(job)
    assert jobs.pod(job)["metadata"]["name"] != dead["metadata"]["name"]


def _phase(lab: Lab, pod: dict[str, Any]) -> str:
    current = get(lab, "pod", pod["metadata"]["name"], NAMESPACE)
    return "" if current is None else str(current["status"]["phase"])


@BY_DEFAULT
def test_a_pod_that_is_evicted_in_mid_backup(jobs: Jobs) -> None:
    with more_points(jobs):
        job = jobs.begin()
        with jobs.box.in_mid_write():
            evicted = jobs.pod(job)
            metadata = {"name": evicted["metadata"]["name"], "namespace": NAMESPACE}
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}
            path = f"/api/v1/namespaces/{NAMESPACE}/pods/{metadata['name']}/eviction"
            result = kubectl(jobs.lab, "create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))
            assert result.status == 0, result.err
            until(lambda: not _runs(jobs.lab, evicted), _PATIENCE, 1)
        jobs.completed(job)
    assert jobs.pod(job)["metadata"]["name"] != metadata["name"]


@BY_DEFAULT
def test_a_live_pod_keeps_its_locks(jobs: Jobs) -> None:
    with more_points(jobs, 2):
        job = jobs.begin()
        with jobs.box.in_mid_write():
            second = f"{JOB}-second"
            result = kubectl(jobs.lab, "create", "job", f"--from=cronjob/{JOB}", second, "-n", NAMESPACE)
            assert result.status == 0, result.err
            until(lambda: "waiting for vault databases, which is in use by" in jobs.logs(second), _PATIENCE, 1)
        jobs.completed(job)
        jobs.completed(second)


@BY_DEFAULT
def test_an_account_that_is_gone_in_mid_backup(jobs: Jobs) -> None:
    before = jobs.points()
    job = jobs.begin()
    with jobs.box.in_mid_write():
        pod = jobs.pod(job)
        token = _in(jobs.lab, pod, "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token")
        assert _answers(jobs.lab, token) != 401
        result = kubectl(jobs.lab, "delete", "serviceaccount", JOB, "-n", NAMESPACE)
        assert result.status == 0, result.err
        until(lambda: _answers(jobs.lab, token) == 401, _PATIENCE, 1)
    try:
        until(lambda: _phase(jobs.lab, pod) == "Failed", _PATIENCE, 1)
        output = jobs.logs(job)
        assert _exit_code(jobs.lab, pod) == 3, output
        assert "401" in output
        assert "ServiceAccount" in output
        assert token not in output
        assert not any(point["complete"] for name, point in jobs.points().items() if name not in before)
    finally:
        accounts = [obj for obj in yaml.safe_load_all(jobs.manifest) if obj["kind"] == "ServiceAccount"]
        recreated = kubectl(jobs.lab, "apply", "--server-side", "-f", "-", stdin=yaml.safe_dump_all(accounts))
        assert recreated.status == 0, recreated.err
    jobs.completed(job)
    assert max(jobs.points().values(), key=lambda point: point["created"])["complete"]


def _answers(lab: Lab, token: str) -> int:
    """Return the HTTP status of an API request with ``token``."""
    [cluster] = yaml.safe_load(Path(lab["kubeconfig"]).read_text())["clusters"]
    authority = base64.b64decode(cluster["cluster"]["certificate-authority-data"]).decode()
    response = urllib3.PoolManager(ca_cert_data=authority).request(
        "GET", f"{cluster['cluster']['server']}/version", headers={"Authorization": f"Bearer {token}"}, timeout=30
    )
    return int(response.status)


def _in(lab: Lab, pod: dict[str, Any], *argv: str) -> str:
    result = kubectl(lab, "exec", "-n", NAMESPACE, pod["metadata"]["name"], "--", *argv)
    assert result.status == 0, result.err
    return result.out


def _exit_code(lab: Lab, pod: dict[str, Any]) -> int:
    current = get(lab, "pod", pod["metadata"]["name"], NAMESPACE)
    assert current is not None
    [container] = current["status"]["containerStatuses"]
    return int(container["state"]["terminated"]["exitCode"])


def _runs(lab: Lab, pod: dict[str, Any]) -> bool:
    """Return whether containerd still runs the pod's container, regardless of the API's view."""
    name = _container(pod)
    listing = _runtime(lab, pod, "tasks", "ls")
    return any(line.split()[0] == name and "RUNNING" in line for line in listing.splitlines())


def _container(pod: dict[str, Any]) -> str:
    [container] = pod["status"]["containerStatuses"]
    return str(container["containerID"]).removeprefix("containerd://")


def _runtime(lab: Lab, pod: dict[str, Any], *argv: str) -> str:
    """Run ``ctr`` on the pod's node and return its output."""
    node = next(node["container"] for node in lab["nodes"] if node["name"] == _node(pod))
    command = ["docker", "exec", node, "k3s", "ctr", *argv]
    return subprocess.run(command, check=True, timeout=120, capture_output=True, text=True).stdout


def _kill(lab: Lab, pod: dict[str, Any]) -> None:
    """Send SIGKILL to all processes in the pod's container."""
    _runtime(lab, pod, "tasks", "kill", "--all", "--signal", "SIGKILL", _container(pod))

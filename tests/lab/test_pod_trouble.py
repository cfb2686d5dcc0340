"""Pods of the rendered CronJobs that come to harm in mid-backup, in a real cluster: the backups go on by themselves."""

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
"""Seconds for what takes one minute on an idle machine."""
# New rows each time: what a repository has already is not sent again.
_FILL = """
create table if not exists bulky (id int, content text);
truncate bulky;
insert into bulky select g, (select string_agg(md5(random()::text || g || h), '') from generate_series(1, 200) h)
  from generate_series(1, 6000) g;
"""
"""About 40 MB, half of which compresses away."""


@dataclass(frozen=True)
class Jobs:
    """The databases' CronJob in the lab's cluster, suspended, and what its runs leave in the box."""

    lab: Lab
    config: str
    box: HeldBox
    manifest: str

    def points(self) -> dict[str, dict[str, Any]]:
        """The recovery points by their ids."""
        listed = json.loads(run(self.lab, "points", "list", "--json", config=self.config))["points"]
        return {each["id"]: each for each in listed}

    def begin(self) -> str:
        """New data, and a Job that the CronJob controller has made with the next minute; its name."""
        psql(self.lab, f"\\c {DATABASE}\n{_FILL}")
        return self.next()

    def next(self) -> str:
        """A Job more, which the CronJob controller makes."""
        before = {each["metadata"]["name"] for each in items(self.lab, "jobs", NAMESPACE)}
        change(self.lab, JOB, NAMESPACE, schedule="* * * * *", suspend=False)
        made: list[str] = []

        def there() -> bool:
            made[:] = [name for each in items(self.lab, "jobs", NAMESPACE) if (name := _of_ours(each)) not in before]
            return bool([name for name in made if name])

        until(there, _PATIENCE, 1)
        change(self.lab, JOB, NAMESPACE, suspend=True)
        return next(name for name in made if name)

    def pod(self, job: str) -> dict[str, Any]:
        """The newest pod of a Job that is not being deleted."""
        found: list[dict[str, Any]] = []

        def there() -> bool:
            found[:] = self._pods(job)  # the last one may be gone by the next look
            return bool(found)

        until(there, _PATIENCE, 1)
        return found[-1]

    def _pods(self, job: str) -> list[dict[str, Any]]:
        found = items(self.lab, "pods", NAMESPACE, f"batch.kubernetes.io/job-name={job}")
        living = [each for each in found if not each["metadata"].get("deletionTimestamp")]
        return sorted(living, key=lambda each: str(each["metadata"]["creationTimestamp"]))

    def logs(self, job: str) -> str:
        """What all pods of a Job have said that are there."""
        said = kubectl(self.lab, "logs", "-n", NAMESPACE, "-l", f"batch.kubernetes.io/job-name={job}", "--tail=-1")
        return said.out + said.err

    def completed(self, job: str, seconds: float = _PATIENCE) -> None:
        """See a Job to its good end."""
        until(lambda: ended(self.lab, job, NAMESPACE), seconds, 1)
        assert ended(self.lab, job, NAMESPACE) == "Complete", self.logs(job)


def _of_ours(job: dict[str, Any]) -> str:
    owners = job["metadata"].get("ownerReferences") or []
    ours = any((each["kind"], each["name"]) == ("CronJob", JOB) for each in owners)
    return str(job["metadata"]["name"]) if ours else ""


@pytest.fixture(scope="module")
def ready(workload: Lab) -> Iterator[Lab]:
    """The lab with drkit's image on its nodes, a repository, and an empty database more."""
    put_image(workload)
    psql(workload, f"drop database if exists {DATABASE};\ncreate database {DATABASE};\n")
    try:
        run(workload, "backup", "databases")  # it makes the repository and the signing key: a pod only reads that one
        yield workload
    finally:
        psql(workload, f"drop database if exists {DATABASE} with (force);\n")


@pytest.fixture(scope="module")
def jobs(ready: Lab, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Jobs]:
    """The databases' job, with what ``cronjobs:`` says for it, suspended."""
    directory = tmp_path_factory.mktemp("jobs")
    three = [DATABASE, "docfast", "docfast_staging"]
    tree = rendered(ready, directory, named=three, storage="256Mi", **request.param)
    manifest = without_times(built(ready, tree, directory))
    box = HeldBox(ready["nodes"][0]["container"].removesuffix("server-1") + "box", "/home/u1-sub1/k3s-db")
    with applied(ready, manifest), applied(ready, yaml.safe_dump_all(secrets(ready, tree))):
        yield Jobs(ready, str(directory / "drkit.yaml"), box, manifest)


BY_DEFAULT = pytest.mark.parametrize("jobs", [{}], indirect=True, ids=["claim"])
"""What a run remembers is on a claim, which keeps the pods on one node."""
ROAMING = pytest.mark.parametrize("jobs", [{"roam": True}], indirect=True, ids=["roam"])


@contextmanager
def more_points(jobs: Jobs, points: int = 1) -> Iterator[None]:
    """The body ends with so many recovery points more, all whole; nothing else is left: no archive, lock or dump."""
    before = jobs.points()
    yield
    after = jobs.points()
    new = [point for name, point in after.items() if name not in before]
    assert len(new) == points
    for each in new:
        assert each["complete"]
        assert f"database/postgres/main-db/{DATABASE}" in {source["name"] for source in each["sources"]}
        run(jobs.lab, "verify", each["id"], config=jobs.config)
    assert not jobs.box.holder
    vault = vaults(load(Path(jobs.config)))["databases"]
    stored = {parts.point for each in vault.archives() if (parts := names.parse(each.name))}
    assert stored <= set(after)
    primary = state(jobs.lab, "main-db", DATABASE_NAMESPACE)["currentPrimary"]
    asked = kubectl(jobs.lab, "exec", "-n", DATABASE_NAMESPACE, primary, "-c", "postgres", "--", "ps", "-eo", "comm")
    assert asked.status == 0, asked.err
    assert "pg_dump" not in asked.out.split()


@ROAMING
def test_the_node_of_a_job_dies_in_mid_backup(
    jobs: Jobs, docker_engine: DockerClient, record_testsuite_property: Record
) -> None:
    """Another node ends the same Job with a whole point, and the next Job begins, while the first node stays dead."""
    lab = jobs.lab
    dead = _node_without_the_primary(lab)
    machine = docker_engine.containers.get(next(each["container"] for each in lab["nodes"] if each["name"] == dead))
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
    agents = [str(each["name"]) for each in lab["nodes"] if each["role"] == "agent"]
    return next(each for each in agents if each != _node(primary))


def _node(pod: dict[str, Any]) -> str:
    return str(pod["spec"].get("nodeName", ""))


def _is_ready(lab: Lab, node: str) -> bool:
    jsonpath = 'jsonpath={.status.conditions[?(@.type=="Ready")].status}'
    return kubectl(lab, "get", "node", node, "-o", jsonpath).out.strip() == "True"


@contextmanager
def _only_on(lab: Lab, node: str) -> Iterator[None]:
    """No other node takes pods for the body."""
    others = [each["name"] for each in lab["nodes"] if each["name"] != node]
    try:
        done = kubectl(lab, "cordon", *others)
        assert done.status == 0, done.err
        yield
    finally:
        kubectl(lab, "uncordon", *others)


@BY_DEFAULT
def test_a_container_that_was_killed_in_mid_backup(jobs: Jobs) -> None:
    """The Job's next pod clears what the dead one left, locks included, and seals a whole point."""
    with more_points(jobs):
        job = jobs.begin()
        with jobs.box.in_mid_write():
            dead = jobs.pod(job)
            _kill(jobs.lab, dead)
            until(lambda: _phase(jobs.lab, dead) == "Failed", _PATIENCE, 1)
        jobs.completed(job)
    assert jobs.pod(job)["metadata"]["name"] != dead["metadata"]["name"]


def _phase(lab: Lab, pod: dict[str, Any]) -> str:
    found = get(lab, "pod", pod["metadata"]["name"], NAMESPACE)
    return "" if found is None else str(found["status"]["phase"])


@BY_DEFAULT
def test_a_pod_that_is_evicted_in_mid_backup(jobs: Jobs) -> None:
    """As by ``kubectl drain``: the Job's next pod seals a whole point."""
    with more_points(jobs):
        job = jobs.begin()
        with jobs.box.in_mid_write():
            evicted = jobs.pod(job)
            meant = {"name": evicted["metadata"]["name"], "namespace": NAMESPACE}
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": meant}
            path = f"/api/v1/namespaces/{NAMESPACE}/pods/{meant['name']}/eviction"
            done = kubectl(jobs.lab, "create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))
            assert done.status == 0, done.err
            until(lambda: not _runs(jobs.lab, evicted), _PATIENCE, 1)
        jobs.completed(job)
    assert jobs.pod(job)["metadata"]["name"] != meant["name"]


@BY_DEFAULT
def test_a_live_pod_keeps_its_locks(jobs: Jobs) -> None:
    """Started by hand beside it, a second one waits, and says for whom; both end with whole points."""
    with more_points(jobs, 2):
        job = jobs.begin()
        with jobs.box.in_mid_write():
            second = f"{JOB}-second"
            made = kubectl(jobs.lab, "create", "job", f"--from=cronjob/{JOB}", second, "-n", NAMESPACE)
            assert made.status == 0, made.err
            until(lambda: "waiting for vault databases, which is in use by" in jobs.logs(second), _PATIENCE, 1)
        jobs.completed(job)
        jobs.completed(second)


@BY_DEFAULT
def test_an_account_that_is_gone_in_mid_backup(jobs: Jobs) -> None:
    """The pod says what to do, and seals nothing as whole; with the account there again the Job ends well."""
    before = jobs.points()
    job = jobs.begin()
    with jobs.box.in_mid_write():
        pod = jobs.pod(job)
        token = _in(jobs.lab, pod, "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token")
        assert _answers(jobs.lab, token) != 401
        done = kubectl(jobs.lab, "delete", "serviceaccount", JOB, "-n", NAMESPACE)
        assert done.status == 0, done.err
        until(lambda: _answers(jobs.lab, token) == 401, _PATIENCE, 1)
    try:
        until(lambda: _phase(jobs.lab, pod) == "Failed", _PATIENCE, 1)
        said = jobs.logs(job)
        assert _exit_code(jobs.lab, pod) == 3, said
        assert "401" in said
        assert "ServiceAccount" in said
        assert token not in said
        assert not any(point["complete"] for name, point in jobs.points().items() if name not in before)
    finally:
        accounts = [each for each in yaml.safe_load_all(jobs.manifest) if each["kind"] == "ServiceAccount"]
        made = kubectl(jobs.lab, "apply", "--server-side", "-f", "-", stdin=yaml.safe_dump_all(accounts))
        assert made.status == 0, made.err
    jobs.completed(job)
    assert max(jobs.points().values(), key=lambda point: point["created"])["complete"]


def _answers(lab: Lab, token: str) -> int:
    """The status with which the API answers to whoever has this token."""
    [cluster] = yaml.safe_load(Path(lab["kubeconfig"]).read_text())["clusters"]
    authority = base64.b64decode(cluster["cluster"]["certificate-authority-data"]).decode()
    asked = urllib3.PoolManager(ca_cert_data=authority).request(
        "GET", f"{cluster['cluster']['server']}/version", headers={"Authorization": f"Bearer {token}"}, timeout=30
    )
    return int(asked.status)


def _in(lab: Lab, pod: dict[str, Any], *argv: str) -> str:
    done = kubectl(lab, "exec", "-n", NAMESPACE, pod["metadata"]["name"], "--", *argv)
    assert done.status == 0, done.err
    return done.out


def _exit_code(lab: Lab, pod: dict[str, Any]) -> int:
    found = get(lab, "pod", pod["metadata"]["name"], NAMESPACE)
    assert found is not None
    [container] = found["status"]["containerStatuses"]
    return int(container["state"]["terminated"]["exitCode"])


def _runs(lab: Lab, pod: dict[str, Any]) -> bool:
    """Whether a pod's container still does, whatever the API knows of it."""
    name = _container(pod)
    listed = _runtime(lab, pod, "tasks", "ls")
    return any(line.split()[0] == name and "RUNNING" in line for line in listed.splitlines())


def _container(pod: dict[str, Any]) -> str:
    [container] = pod["status"]["containerStatuses"]
    return str(container["containerID"]).removeprefix("containerd://")


def _runtime(lab: Lab, pod: dict[str, Any], *argv: str) -> str:
    """What the runtime of a pod's node says."""
    node = next(each["container"] for each in lab["nodes"] if each["name"] == _node(pod))
    asked = ["docker", "exec", node, "k3s", "ctr", *argv]
    return subprocess.run(asked, check=True, timeout=120, capture_output=True, text=True).stdout


def _kill(lab: Lab, pod: dict[str, Any]) -> None:
    """Kill all processes of a pod's container, at once and without a word."""
    _runtime(lab, pod, "tasks", "kill", "--all", "--signal", "SIGKILL", _container(pod))

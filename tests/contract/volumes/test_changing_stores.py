"""A store that is rewritten while it is read counts as "copied while running", unless its pods may be stopped."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from drkit.common.clock import SystemClock
from drkit.common.findings import Severity
from drkit.common.progress import PlainReporter
from drkit.service.status.assess import assess_status
from drkit.service.status.gather import gather_facts
from drkit.service.status.run import accept_risks, revoke_risks
from drkit.sources.volumes import stop_pods
from drkit.sources.volumes.agent.changes import find_changes
from drkit.sources.volumes.agent.scan import Listing, Walk
from tests.support.busy_applications import writing
from tests.support.kube.command_pod import PODS
from tests.support.volume_site import NAME, SOURCE, VolumeSite
from tests.support.waiting import until

CONTROLLER = cast("Any", SimpleNamespace(steps=0))
OPEN_STORE = """
os.mkdir('store')
files = [os.open(f'store/{name}', os.O_RDWR | os.O_CREAT) for name in ('data', 'index')]
"""
REWRITE = "for file in files: os.pwrite(file, b'%020d' % rounds, 0)"


@pytest.mark.parametrize(
    ("change", "torn"),
    [
        pytest.param("echo more >>a/log; echo new >a/new", [], id="appended and added"),
        pytest.param("echo more >>a/log; chmod 600 a/one", [], id="metadata"),
        pytest.param("echo more >>a/log; echo x >>a/one; mv a/one a/done", [], id="an upload is finished"),
        pytest.param("echo more >>a/log; rm a/one; echo new >a/one", ["a/one"], id="replaced, perhaps with its inode"),
        pytest.param("echo more >>a/log; rm b/one", ["b/one"], id="removed elsewhere"),
        pytest.param("echo more >>a/log; echo ONE >b/one", [], id="the list of queries beside Prometheus's log"),
        pytest.param("echo more >>a/log; echo ONE >a/one", ["a/one"], id="pages and their log"),
        pytest.param("echo ONE >a/one; : >b/one", ["a/one", "b/one"], id="two files"),
        pytest.param("echo more >>a/log; rm a/one; echo merged >a/two", ["a/one"], id="a compaction"),
    ],
)
def test_what_happened_to_a_file_decides(monkeypatch: pytest.MonkeyPatch, change: str, torn: list[str]) -> None:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as volume, tempfile.TemporaryFile() as spool:
        monkeypatch.chdir(volume)
        subprocess.run(["sh", "-c", "mkdir a b; echo one | tee a/one a/log >b/one; sleep 0.02"], check=True)

        started = time.time_ns()
        before = Listing(Walk(CONTROLLER), since=started, spool=spool)
        subprocess.run(["sh", "-c", change], check=True)
        changes = find_changes(before, Listing(Walk(CONTROLLER), since=started))

    assert changes.torn_files(changed_during_own_read=()) == torn
    assert changes.rewritten <= set(changes.torn_files(changed_during_own_read={"b/one"}))


def status_of_running(site: VolumeSite) -> list[Severity]:
    findings = assess_status(gather_facts(site.site, SystemClock(), PlainReporter())).findings
    return [finding.severity for finding in findings if "copied while running" in finding.message]


@pytest.mark.hours
def test_growing_log_and_new_files_are_read_once_but_a_growing_store_is_noticed(site: VolumeSite) -> None:
    setup = "log = open('data.db', 'ab', 0); store = os.open('app.log', os.O_RDWR | os.O_CREAT)"
    with writing(site.root, setup, "log.write(b'line'); open(f'upload{rounds}', 'w').close()", rate=50):
        assert site.back_up().details["copied_while_running"] == []
    assert len(site.repository.archives()) == 1

    with writing(site.root, setup, "log.write(b'line'); os.pwrite(store, b'%9d' % rounds * (rounds + 1), 0)"):
        assert site.back_up().details["copied_while_running"] == ["app.log"]


@pytest.mark.hours
def test_replaced_reference_and_its_log_find_their_data(site: VolumeSite) -> None:
    names = [str(number) for number in range(8)]  # Borg reads some references after their data, whatever its order
    setup = f"stores = {names}; [os.makedirs(f'{{store}}/{{part}}') for store in stores for part in ('data', 'refs')]"
    commit = (
        "for store in stores:"
        " open(f'{store}/data/{rounds}', 'w').close(); print(rounds, file=open(f'{store}/refs/new', 'w'));"
        " print(rounds, file=open(f'{store}/refs/log', 'a'));"
        " os.rename(f'{store}/refs/new', f'{store}/refs/head')"
    )

    with writing(site.root, setup, commit, rate=100):
        until((site.root / names[-1] / "refs/head").exists)
        site.back_up()

    restored = site.extract()
    for name in names:
        data = {file.name for file in (restored / name / "data").iterdir()}
        assert (restored / name / "refs/head").read_text().strip() in data
        assert set() < set((restored / name / "refs/log").read_text().split()) <= data


@pytest.mark.hours
def test_rewritten_store_is_a_risk_until_it_is_stopped_accepted_or_dumped(site: VolumeSite) -> None:
    with writing(site.root, OPEN_STORE, REWRITE) as application, running_pod(site, application["pid"]):
        details = site.back_up().details
        assert details["copied_while_running"] == ["store/data", "store/index"]
        assert "stop: true" in site.descriptor.warnings[0]
        assert [finding.severity for finding in site.verify()] == [Severity.SKIPPED]
        assert status_of_running(site) == [Severity.ERROR]

        risks = [f"risk/source/{SOURCE}/running"]
        accept_risks(site.site, risks, PlainReporter())
        assert Severity.ERROR not in status_of_running(site)
        revoke_risks(site.site, risks, PlainReporter())

        details = site.back_up(dumps={"command/docfast/db": ["store"]}).details
        assert (details["copied_while_running"], details["dumped_while_running"], details["warnings"]) == ([], True, [])

        details = site.back_up(stop=True).details
        assert (details["copied_while_running"], details["warnings"]) == ([], [])
        assert status_of_running(site) == []
        until(is_written(site.root / "store/data"))

    data, index = (int((site.extract() / "store" / name).read_text()) for name in ("data", "index"))
    assert data - index in {0, 1}


def is_written(path: Path) -> Callable[[], bool]:
    content = path.read_bytes()
    return lambda: path.read_bytes() != content


@contextmanager
def running_pod(site: VolumeSite, pid: int) -> Iterator[None]:
    with control_group(Path("/sys/fs/cgroup"), pid) as uid:
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": NAME.name}}]
        pod = {
            "metadata": {"namespace": NAME.namespace, "name": "store", "uid": uid},
            "spec": {"nodeName": site.node.name, "volumes": volumes},
            "status": {"phase": "Running"},
        }
        site.cluster.api.resources.append(PODS)
        site.cluster.api.add(PODS, pod)
        yield


@contextmanager
def control_group(root: Path, pid: int) -> Iterator[str]:
    """Move a process into groups that are named as the kubelet names those of a container. Yield the pod's id."""
    uid = str(uuid.uuid4())
    if (root / "freezer").exists():
        root /= "freezer"
        pod = root / f"pod{uid}"
    else:
        pod = root / f"kubepods-besteffort-pod{uid.replace('-', '_')}.slice"

    (pod / "container").mkdir(parents=True)
    try:
        (pod / "container/cgroup.procs").write_text(str(pid))
        yield uid
    finally:
        with suppress(ProcessLookupError):
            (root / "cgroup.procs").write_text(str(pid))
        (pod / "container").rmdir()
        pod.rmdir()


@pytest.mark.hours
@pytest.mark.parametrize("end", ["killed", "forgotten"])
def test_pods_run_again_whatever_happens_to_drkit(tmp_path: Path, end: str) -> None:
    """The node has version 2 of control groups here, whichever this machine has."""
    mount = 'mount -t tmpfs none /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup && exec "$@"'
    unified = Path("/sys/fs/cgroup/unified")
    root = unified if unified.exists() else unified.parent

    with writing(tmp_path, OPEN_STORE, REWRITE) as application, control_group(root, application["pid"]) as uid:
        freezer = stop_pods._freezer_command([uid], seconds=600 if end == "killed" else 2)
        argv = ["unshare", "-m", "sh", "-c", mount, "sh", *freezer]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as shell:
            assert shell.stdout
            assert shell.stdout.readline() == b"stopped\n"
            has_continued = is_written(tmp_path / "store/data")
            (events,) = root.glob(f"*{uid.replace('-', '_')}.slice/container/cgroup.events")
            assert "frozen 1" in events.read_text()

            if end == "killed":
                os.killpg(shell.pid, signal.SIGKILL)
            until(has_continued)

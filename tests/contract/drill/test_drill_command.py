"""``drkit drill run`` end to end, on an in-memory cluster with one application."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.cluster.kube.resources import PODS
from drkit.common.errors import Interrupted
from drkit.config.loader import load_config
from tests.support.kube.api_server import NAMESPACES, MemoryApi, memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.site import CommandResult, finish
from tests.support.user_tests import start_pytest
from tests.support.waiting import until

pytestmark = pytest.mark.hours


LEASES = resource("leases", "Lease", "coordination.k8s.io")
WITHIN_BUDGET = 0
REFUSED = 16
EXCEEDED = 20
INVALID = 22
INTERRUPTED = 130
# A busy machine sends probe requests late, which would make the drill invalid. Lateness has its own tests.
_TOLERANT_DRKIT = (
    "from drkit.availability.drill.judge import validity; validity.LATE_SECONDS = 60;"
    " from drkit.cli.main import main; main()"
)
_USERS_TEST = f"""
import sys
from datetime import timedelta

def test_plugin_imports_nothing():
    assert {{name for name in sys.modules if name.startswith("drkit.")}} == {{"drkit.pytest_plugin"}}

def test_page(drill, monkeypatch):
    monkeypatch.setattr("drkit.api.child_process.DRKIT_ARGV", [sys.executable, "-c", {_TOLERANT_DRKIT!r}])
    result = drill("page-lost", force=["backup-age"])
    assert timedelta(0) < result.longest_outage == result.outages["page"] < timedelta.max
    assert result.reports[0].exists()
"""
SCENARIO = """
title: The only pod of an application is deleted
steady: {{for: {steady}}}
probes:
  - {{kind: http, name: page, url: "{url}", every: 50ms, timeout: 5s, window: {window}, session: false}}
faults:
  - {{fault: delete-pod, on: {{pod: any, labels: {{app: web}}}}, duration: {duration}}}
needed: 3
settle: 10m
"""


@dataclass
class DrillCluster:
    """A cluster with one pod that serves a page, and a controller that replaces the pod.

    Attributes:
        replace_after: seconds until a deleted pod is replaced; None for never.
        statuses: the HTTP status of each response of the page.
    """

    kube: MemoryApi
    directory: Path
    url: str = ""
    replace_after: float | None = 0.0
    statuses: list[int] = field(default_factory=list)
    stopped: threading.Event = field(default_factory=threading.Event)

    def make_pod(self, number: int) -> None:
        owner = {"kind": "ReplicaSet", "name": "web", "uid": "o", "controller": True}
        metadata = {"namespace": "web", "name": f"web-{number}", "uid": f"u{number}", "labels": {"app": "web"}}
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        self.kube.put(PODS, {"metadata": {**metadata, "ownerReferences": [owner]}, "spec": {}, "status": status})

    def run_controller(self) -> None:
        """Replace the pod whenever it is deleted."""
        number = 0
        while not self.stopped.wait(0.01):
            if not self.kube.objects[PODS.path] and self.replace_after is not None:
                self.stopped.wait(self.replace_after)
                number += 1
                self.make_pod(number)

    def write_scenario(self, **times: str) -> None:
        durations = {"steady": "500ms", "duration": "1s", "window": "1s", **times}
        (self.directory / "chaos").mkdir(exist_ok=True)
        (self.directory / "chaos/page-lost.yaml").write_text(SCENARIO.format(url=self.url, **durations))

    def start(self, **times: str) -> subprocess.Popen[str]:
        """Start the drill in a child process."""
        self.write_scenario(**times)

        config = ["--config", str(self.directory / "drkit.yaml"), "--force", "backup-age", "--json"]
        return subprocess.Popen(
            [
                "env",
                "--default-signal=INT",
                sys.executable,
                "-c",
                _TOLERANT_DRKIT,
                "drill",
                "run",
                "page-lost",
                *config,
            ],
            env={**os.environ, "XDG_STATE_HOME": str(self.directory / "state")},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def start_pytest(self, *options: str, **times: str) -> subprocess.Popen[str]:
        """Start the drill from a test of the user."""
        self.write_scenario(**times)

        env = {**os.environ, "XDG_STATE_HOME": str(self.directory / "state")}
        return start_pytest(self.directory, _USERS_TEST, "--drkit-config=drkit.yaml", *options, env=env)

    def recorded(self) -> str:
        """Return the drill record written so far."""
        return "".join(path.read_text() for path in (self.directory / "state").glob("drkit/drills/*.jsonl"))

    def holder(self) -> str:
        """Return the holder of the cluster's Lease."""
        return "".join(lease["spec"].get("holderIdentity", "") for lease in self.kube.objects.get(LEASES.path, ()))


@contextmanager
def page(cluster: DrillCluster) -> Iterator[str]:
    """Yield the URL of a page that is available while the pod exists."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status = 200 if cluster.kube.objects[PODS.path] else 503
            cluster.statuses.append(status)
            self.send_response(status)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}/"
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[DrillCluster]:
    with memory_api() as kube:
        kube.resources = [*kube.resources, resource("nodes", "Node", namespaced=False), resource("pods", "Pod"), LEASES]
        kube.put(NAMESPACES, {"metadata": {"name": "kube-system"}})
        (tmp_path / "drkit.yaml").write_text(
            f"cluster: {{name: of-the-test, kubeconfig: {kubeconfig(tmp_path, kube.url)}}}\n"
            "drills: {allow: [page-lost]}\n"
            f"vaults: {{cluster: {{url: {tmp_path / 'vault'}, passphrase: {{file: {tmp_path / 'passphrase'}}}}}}}\n"
        )

        cluster = DrillCluster(kube, tmp_path)
        cluster.make_pod(0)
        owner = threading.Thread(target=cluster.run_controller)
        owner.start()

        with page(cluster) as cluster.url:
            yield cluster

        cluster.stopped.set()
        owner.join()


def parse_verdict(result: CommandResult) -> dict[str, Any]:
    assert result.status in {WITHIN_BUDGET, EXCEEDED, INVALID}, result.err
    (verdict,) = result.json()["verdicts"]
    assert verdict["exit_code"] == result.status
    document: dict[str, Any] = verdict
    return document


@pytest.mark.parametrize(("out", "window", "status"), [(1.0, "30s", WITHIN_BUDGET), (2.0, "1s", EXCEEDED)])
def test_drill_measures_the_outage_and_releases_the_lease(
    cluster: DrillCluster, out: float, window: str, status: int
) -> None:
    cluster.replace_after = out
    result = finish(cluster.start(window=window))
    verdict = parse_verdict(result)
    assert result.status == status, verdict["reasons"]
    (series,) = (item for item in verdict["series"] if item["probe"] == "page")
    entries = [entry for entry in map(json.loads, cluster.recorded().splitlines()) if "due" in entry]
    requests = sorted((entry for entry in entries if entry["probe"] == "page"), key=itemgetter("due"))
    runs = [len(list(run)) for outcome, run in groupby(requests, itemgetter("outcome")) if outcome != "ok"]
    assert sum(runs) == cluster.statuses.count(503), "exactly the refused requests are failures"
    assert round(series["longest"] / 0.05, 1) >= max(runs), "each failure counts for its interval"
    delay = max(entry["at"] - entry["due"] for entry in requests)
    assert out - 0.1 - delay < series["longest"] < out + 1.0 + delay
    assert not cluster.holder()


@pytest.mark.parametrize(
    ("moment", "times"),
    [
        ('"probe":"page"', {"steady": "10m"}),
        ('"phase":"confirmed"', {"duration": "10m"}),
        ('"phase":"reverted"', {}),
    ],
    ids=["steady state", "fault", "settling"],
)
def test_a_drill_can_be_interrupted_at_any_time(cluster: DrillCluster, moment: str, times: dict[str, str]) -> None:
    """Ctrl-C exits with 130, is recorded, and releases the Lease."""
    cluster.replace_after = None
    child = cluster.start(**times)
    until(lambda: moment in cluster.recorded() or child.poll() is not None, 60.0, every=0.05)
    assert cluster.holder()
    child.send_signal(signal.SIGINT)
    result = finish(child)
    assert result.status == INTERRUPTED, result.err
    assert result.json()["error"]["code"] == INTERRUPTED
    assert '"outcome":"interrupted"' in cluster.recorded()
    assert not cluster.holder()


def test_allow_adds_each_known_scenario_once(cluster: DrillCluster) -> None:
    config = cluster.directory / "drkit.yaml"

    def allow(*arguments: str) -> int:
        return CliRunner().invoke(app, ["drill", "allow", *arguments, "--config", str(config)]).exit_code

    assert allow("worker-down", "--watchdog", "local") == 0
    assert allow("worker-down", "primary-pod-killed") == 0
    assert allow("control-plane-down", "no-such-scenario") == 2
    assert allow("database-disk-full") == 2

    drills = load_config(config).drills
    assert drills.allow == ["page-lost", "worker-down", "primary-pod-killed"]
    assert drills.watchdog == "local"


def test_fixture_drills_a_real_cluster_only_with_the_option(cluster: DrillCluster) -> None:
    refused = finish(cluster.start_pytest("--drkit-production=backups"))
    assert "1 failed, 1 passed" in refused.out
    assert "--drkit-production=drills" in refused.out
    assert not cluster.recorded()

    cluster.replace_after = 2.0
    allowed = finish(cluster.start_pytest("--drkit-production=drills"))
    assert allowed.status == 0, allowed.out


def test_fixture_keeps_the_refusals_of_the_command(cluster: DrillCluster) -> None:
    config = cluster.directory / "drkit.yaml"
    config.write_text(config.read_text().replace("[page-lost]", "[]"))

    refused = finish(cluster.start_pytest("--drkit-production=drills"))
    assert "drills.allow" in refused.out.partition("CommandFailed: ")[2]
    assert not cluster.recorded()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_fault_is_reverted_when_pytest_ends(cluster: DrillCluster, number: signal.Signals) -> None:
    cluster.replace_after = None
    tests = cluster.start_pytest("--drkit-production=drills", duration="10m")
    until(lambda: '"phase":"confirmed"' in cluster.recorded() or tests.poll() is not None, 300.0, every=0.05)
    assert cluster.holder()

    tests.send_signal(number)
    assert finish(tests).status != 0
    if number == signal.SIGKILL:  # otherwise pytest has waited for drkit
        until(lambda: not cluster.holder(), 300.0)

    assert '"phase":"reverted"' in cluster.recorded()
    assert not cluster.holder()


def test_concurrent_drill_is_refused_and_the_first_continues(cluster: DrillCluster) -> None:
    first = cluster.start(steady="10m")
    until(lambda: '"probe":"page"' in cluster.recorded() or first.poll() is not None, 60.0, every=0.05)
    second = finish(cluster.start())
    assert second.status == REFUSED, second.err
    assert "drill run" in second.json()["error"]["message"]
    assert first.poll() is None
    first.send_signal(signal.SIGTERM)
    assert finish(first).status == INTERRUPTED


@pytest.mark.parametrize("force", ["backup-age", "all"])
def test_plan_of_a_refused_drill_is_not_ready_unless_forced(cluster: DrillCluster, force: str) -> None:
    cluster.write_scenario()
    plan = ["drill", "run", "page-lost", "--plan", "--config", str(cluster.directory / "drkit.yaml")]
    refused = CliRunner().invoke(app, plan)
    lines = refused.stdout.splitlines()
    assert (refused.exit_code, {lines[0], lines[-1]}) == (REFUSED, {"NOT READY: page-lost would be refused"})
    assert "\nrefused, backup-age: " in refused.stdout
    forced = CliRunner().invoke(app, [*plan, "--force", force])
    assert (forced.exit_code, "NOT READY" in forced.stdout, "\nrefused, " in forced.stdout) == (0, False, False)
    assert "\nforced, backup-age: " in forced.stdout


def test_interruption_before_the_first_entry_is_reported_as_such(
    cluster: DrillCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(record: Path, *_: object) -> None:
        record.touch()
        raise Interrupted("interrupted")

    monkeypatch.setattr("drkit.availability.drill.run.run_phases", interrupt)
    cluster.write_scenario()
    options = ["--config", str(cluster.directory / "drkit.yaml"), "--force", "backup-age"]
    result = CliRunner().invoke(app, ["drill", "run", "page-lost", *options])
    assert (result.exit_code, cluster.holder()) == (INTERRUPTED, "")

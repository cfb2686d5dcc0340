"""``drkit rehearse --k3s`` and ``--apply`` beside a running lab. The new k3s is the stand-in's second release."""

from __future__ import annotations

import hashlib
import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit.config.loader import update_config
from drkit_lab import running as running_lab
from drkit_lab.generated_files import HCLOUD_TOKEN, LabFiles
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from drkit_lab.k3s.standin import VERSION
from drkit_lab.lifecycle import NEXT_RELEASE
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, StartLab, kubectl
from tests.support.lab.lost_cluster import wait_for_command, workload_images
from tests.support.site import DRKIT

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

NEXT_VERSION = f"{VERSION}{NEXT_RELEASE}"


@dataclass(frozen=True)
class Production:
    """A lab with a backup."""

    lab: dict[str, Any]
    env: dict[str, str]

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        argv = ["env", "--default-signal=INT", DRKIT, *arguments, "--config", self.lab["config"]]
        return subprocess.Popen(argv, env=self.env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def run(self, *arguments: str, expect: int) -> str:
        result = wait_for_command(self.start(*arguments))
        assert result.status == expect, result.out + result.err
        return result.out or result.err

    def state(self) -> str:
        columns = ".metadata.uid,.metadata.generation,.status.nodeInfo.kubeletVersion"
        output = "custom-columns=" + ",".join(f"A:{column}" for column in columns.split(","))
        return kubectl(self.lab, "get", "nodes,pods,deployments", "-A", "-o", output).out


@contextmanager
def serve_release(binary: Path, directory: Path, host: str) -> Iterator[str]:
    (release := directory / NEXT_VERSION).mkdir()
    for name, architecture in (("k3s", "amd64"), ("k3s-arm64", "arm64")):
        (release / name).write_bytes(binary.read_bytes())
        checksum = hashlib.sha256(binary.read_bytes()).hexdigest()
        (release / f"sha256sum-{architecture}.txt").write_text(f"{'0' * 64}  k3s-airgap.tar\n{checksum}  {name}\n")
    with ThreadingHTTPServer((host, 0), partial(SimpleHTTPRequestHandler, directory=str(directory))) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://{host}:{server.server_port}"
        server.shutdown()


@pytest.fixture(scope="module")
def production(
    start_lab: StartLab, lab_user: LabUser, docker_engine: DockerClient, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Production]:
    lab = start_lab("upgrade", "--agents", "1", "--workload")
    name = lab["name"]
    files = LabFiles(Path(lab["config"]).parent)
    gateway = running_lab.require_lab(docker_engine, name).subnet[1]
    images = workload_images(docker_engine, lab)
    with (
        serve_lab_api(docker_engine, name, files.secret(HCLOUD_TOKEN), PlainReporter(), images) as api,
        serve_release(files.next_k3s, tmp_path_factory.mktemp("mirror"), str(gateway)) as mirror,
    ):
        update_config(files.config, {("targets", "new-cluster", "k3s", "mirror"): mirror})
        running = Production(lab, lab_user.env() | {"HCLOUD_ENDPOINT": api.endpoint})
        running.run("backup", expect=0)
        yield running


@pytest.fixture(autouse=True)
def _leaves_production_alone_and_no_server(production: Production, docker_engine: DockerClient) -> Iterator[None]:
    before = production.state()
    assert VERSION.partition("+")[0] in before
    yield
    assert production.state() == before
    topology = running_lab.require_lab(docker_engine, production.lab["name"])
    assert running_lab.list_restored_nodes(docker_engine, topology) == {}


def test_k3s_upgrade_loses_the_coredns_patch(production: Production) -> None:
    assert "cannot be upgraded" in production.run("rehearse", "--k3s", "v1.99.0+k3s1", expect=16)
    report = json.loads(production.run("rehearse", "--k3s", NEXT_VERSION, "--json", expect=20))
    findings = report["findings"]
    verdict = report["verdict"]
    problems = [(item["code"], item["subject"]) for item in findings if item["severity"] in {"warning", "error"}]
    assert problems == [("lost patch", "Deployment kube-system/coredns")], findings
    assert "database/postgres/main-db/docfast" in {item["subject"] for item in findings if item["message"] == "equal"}
    outages = {series["kind"]: series["longest"] for series in verdict["series"]}
    assert outages.keys() == {"http", "sql-write", "dns", "kube-api", "control"}
    assert (outages["kube-api"] > 0, verdict["outcome"]) == (True, "passed"), verdict["reasons"]

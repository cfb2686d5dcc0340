"""The scheduled rehearsal on hollow Hetzner servers, with as few rights as the service and the chart's pod have.

bubblewrap stands in for systemd and for the kubelet: it makes the file system read-only, and drops all capabilities.
"""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from drkit.cluster.kube.kubeconfig import SERVICE_ACCOUNT
from drkit.common import process
from drkit.common.errors import NOT_SAFE
from drkit.config.loader import update_config
from drkit.target.providers.naming import CREATED_BY
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.k3s.standin import paths
from drkit_lab.packages import ensure_helm
from drkit_lab.storage_box_server import BorgServer, run_borg_server
from tests.support.chart import Render, render
from tests.support.hetzner.old_cluster import client, project_state
from tests.support.hollow.hetzner_project import hollow_hetzner
from tests.support.hollow.owner import init, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import FIRST_SERVER
from tests.support.k3s.hosts import local_path_storage
from tests.support.kube import gate_objects
from tests.support.recovery_key import authorize_recovery_login
from tests.support.rehearsal_records import LEDGER_OF_AN_OLD_JOB
from tests.support.site import Site, finish
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

JOB = ("setup", "schedule", "once", "rehearsal", "--json")
CONFIG = ".config/drkit/drkit.yaml"
LEDGER = "state/drkit/rehearsals/k3s.job.json"


@dataclass(frozen=True)
class Production:
    api: HetznerStandIn
    server: HollowServer

    def rehearsal_servers(self) -> list[Any]:
        return client(self.api).servers.get_all(label_selector=CREATED_BY)


@pytest.fixture(scope="module", autouse=True)
def _download_helm() -> None:
    """Download it before a test enters the hollow network, which reaches no registry."""
    ensure_helm()


@pytest.fixture
def production(owner: Site, network: HollowNetwork) -> Iterator[Production]:
    with hollow_hetzner(owner, network) as project:
        server = project.order_server("node")
        server.start_k3s(FIRST_SERVER)
        server.apply(
            *local_path_storage("default/data"), gate_objects.workload("default/web", **gate_objects.mounts("data"))
        )
        server.run("k3s kubectl rollout status --timeout=180s deployment/web")

        yield Production(project.api, server)


def test_job_is_killed_cleans_up_and_makes_the_cluster_safe(owner: Site, production: Production) -> None:
    init(owner, production.server, "--no-traffic")
    assert "no job rehearsal is scheduled" in owner.run(*JOB, expect=2).out

    consent = owner.run("init", "--no-input", "--rehearsal-budget=1").out
    assert "costs 0.02 EUR for each started hour" in consent
    assert consent.endswith("next: drkit rehearse\n")
    take_key(owner, owner.path)

    service = as_service(owner)
    before = project_state(production.api)
    assert "the first rehearsal waits" in service.run(*JOB).out
    assert owner.run("status").out.startswith("k3s: BACKED UP, REBUILD NOT REHEARSED (accepted")

    (owner.path / LEDGER).write_text(LEDGER_OF_AN_OLD_JOB)
    job = service.start(*JOB)
    until(lambda: production.rehearsal_servers() or job.poll() is not None, 300, 0.5)
    job.kill()
    killed = finish(job)
    assert production.rehearsal_servers(), killed

    assert re.search("removed what the interrupted rehearsal .* had left; rehearsal passed", service.run(*JOB).out)
    assert project_state(production.api) == before

    status = owner.run("status", "--verbose").out
    assert status.startswith("k3s: SAFE (accepted"), status
    assert re.search(r"RTO of a full restore +\d", status)
    assert re.search("the cluster itself .* ago", status)

    assert "no rehearsal is due" in service.run(*JOB).out
    attempts = json.loads((owner.path / LEDGER).read_text())["attempts"]
    assert [attempt["cost"] for attempt in attempts] == pytest.approx([0.011, 0.011])


def test_pod_of_the_chart_rehearses_with_its_own_secrets_and_roles(owner: Site, production: Production) -> None:
    server = production.server
    (owner.path / "box").mkdir()

    with borg_server_in_this_network(owner.path / "box") as box:
        init(owner, server, "--config-only")
        login = {"key": str(box.key), "known_hosts": str(box.known_hosts)}
        for vault in ("cluster", "databases"):
            update_config(
                owner.path / CONFIG, {("vaults", vault, "url"): box.url(vault), ("vaults", vault, "ssh"): login}
            )
        owner.environment["HCLOUD_READ_TOKEN"] = production.api.read_only_token

        init_for_chart = ("init", "--no-input", "--no-traffic", "--kubernetes", "--rehearsal-budget=1")
        assert "recovery-login.pub" in owner.run(*init_for_chart, expect=3).out
        authorize_recovery_login(box, (owner.path / CONFIG).parent)
        install = f"helm install drkit ./cronjobs -n drkit -f {owner.path / CONFIG}"
        assert f"next: make push-image && {install}" in owner.run(*init_for_chart).out

        release = render(yaml.safe_load((owner.path / CONFIG).read_text()))
        server.apply(*(obj for obj in release.objects if re.search("Namespace|Role|ServiceAccount", obj["kind"])))
        pod = as_pod(owner, production, release, "rehearsal")
        service = as_pod(owner, production, release, "service")
        shutil.rmtree(owner.path / ".config")

        (pod.path / LEDGER).parent.mkdir(parents=True)
        (pod.path / LEDGER).write_text(LEDGER_OF_AN_OLD_JOB)
        before = project_state(production.api)
        pod.run(*release.pods["rehearsal"]["spec"]["containers"][0]["args"])
        assert project_state(production.api) == before

        status = service.run("status", "--json", expect=NOT_SAFE).json()  # the Deployment's scheduler does not run
        assert status["rehearsal"]["outcome"] == "passed"
        assert "applications came back" in service.run("rehearse", "report", "--output=/dev/stdout").out


@contextmanager
def borg_server_in_this_network(directory: Path) -> Iterator[BorgServer]:
    """Drkit starts programs from a thread of its own, which may be in the network of an earlier test."""
    enter = ["nsenter", f"--net=/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"]
    spawn = process.spawn

    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(process, "spawn", lambda argv, **options: spawn([*enter, *argv], **options))
            server = stack.enter_context(run_borg_server(directory))
        yield server


def as_service(owner: Site) -> Site:
    """Return the owner's machine on which only the directories of the systemd unit can be written."""
    (writable,) = re.findall("(?m)^ReadWritePaths=(.*)", owner.run("setup", "schedule", "install", "--print").out)
    mounts = [word for path in writable.split() if not path.startswith("-") for word in ("--bind", path, path)]

    return confined(owner, mounts)


def as_pod(owner: Site, production: Production, release: Render, component: str) -> Site:
    """Return a pod with the chart's configuration, and with the Secrets and the token that the cluster has for it."""
    server = production.server
    account = release.pods[component]["spec"]["serviceAccountName"]
    files = {
        "drkit/drkit.yaml": release.of_kind("ConfigMap")["service"]["data"]["drkit.yaml"].encode(),
        "account/token": server.run(f"k3s kubectl --namespace=drkit create token {account}").strip().encode(),
        "account/ca.crt": server.run(f"cat {paths.TLS}/server-ca.crt").encode(),
    }

    secrets = server.objects("secrets --namespace=drkit")
    for name in release.secrets(component):
        files |= {f"drkit/keys/{key}": base64.b64decode(value) for key, value in secrets[name].get("data", {}).items()}

    home = owner.path / "pods"
    for name, content in files.items():
        write_private(home / component / name, content)

    mounts = ["--tmpfs", "/run", "--ro-bind", f"{home}/{component}/account", str(SERVICE_ACCOUNT.resolve())]
    for shared in (home / "state", home / "cache"):
        shared.mkdir(exist_ok=True)
        mounts += ["--bind", str(shared), str(shared)]

    environment = {
        "DRKIT_COMPONENT": component,
        "XDG_CONFIG_HOME": str(home / component),
        "KUBERNETES_SERVICE_HOST": server.address,
        "KUBERNETES_SERVICE_PORT": "6443",
        **dict.fromkeys(("HCLOUD_ENDPOINT", "HETZNER_ENDPOINT"), production.api.endpoint),
    }
    return confined(replace(owner, path=home, environment=environment), mounts)


def write_private(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(0o600)
    file.write_bytes(content)


def confined(site: Site, mounts: list[str]) -> Site:
    """Return the site in a sandbox. If its first process is killed, the kernel kills all others."""
    system = "--ro-bind / / --dev /dev --proc /proc --tmpfs /var/tmp --unshare-pid --die-with-parent --cap-drop ALL"
    wrapper = ("bwrap", *system.split(), "--ro-bind", str(site.path), str(site.path), *mounts)

    return replace(site, wrapper=wrapper, environment={**site.environment, "TMPDIR": "/var/tmp"})

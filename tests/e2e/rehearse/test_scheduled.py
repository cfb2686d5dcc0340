"""The scheduled rehearsal on hollow Hetzner servers, with as few rights as the service has.

bubblewrap stands in for systemd: it makes the file system read-only, and drops all capabilities.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import pytest

from drkit.target.providers.naming import CREATED_BY
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.packages import ensure_helm
from tests.support.hetzner.old_cluster import client, project_state
from tests.support.hollow.hetzner_project import hollow_hetzner
from tests.support.hollow.owner import init, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import FIRST_SERVER
from tests.support.k3s.hosts import local_path_storage
from tests.support.kube import gate_objects
from tests.support.rehearsal_records import LEDGER_OF_AN_OLD_JOB
from tests.support.site import Site, finish
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

JOB = ("setup", "schedule", "once", "rehearsal", "--json")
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


def as_service(owner: Site) -> Site:
    """Return the owner's machine on which only the directories of the systemd unit can be written."""
    (writable,) = re.findall("(?m)^ReadWritePaths=(.*)", owner.run("setup", "schedule", "install", "--print").out)
    mounts = [word for path in writable.split() if not path.startswith("-") for word in ("--bind", path, path)]

    return confined(owner, mounts)


def confined(site: Site, mounts: list[str]) -> Site:
    """Return the site in a sandbox. If its first process is killed, the kernel kills all others."""
    system = "--ro-bind / / --dev /dev --proc /proc --tmpfs /var/tmp --unshare-pid --die-with-parent --cap-drop ALL"
    wrapper = ("bwrap", *system.split(), "--ro-bind", str(site.path), str(site.path), *mounts)

    return replace(site, wrapper=wrapper, environment={**site.environment, "TMPDIR": "/var/tmp"})

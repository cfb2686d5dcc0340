"""Third-party applications arrive after ``drkit init``, and decide whether the rebuild of their cluster worked.

drkit is not told about them, and their images have names that say nothing. Gitea has SQLite, Miniflux and Synapse
have PostgreSQL in a plain pod, and Prometheus has a store of its own. The nodes have no Python, Borg or apt.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from docker import DockerClient
from docker.models.containers import Container

from drkit.common.progress import PlainReporter
from drkit_lab import running
from drkit_lab.workload.artifacts import copy_to_nodes, save_archive
from tests.support.applications import APPLICATIONS
from tests.support.applications.in_lab import build_image, build_postgres_image, deploy, wait_for_endpoint
from tests.support.applications.judge import Judge
from tests.support.http_sink import sink
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.lost_cluster import SPARES, Lab, spare_machines, wait_for_command
from tests.support.site import Site

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]


def test_applications_deployed_after_init_find_their_data_after_a_rebuild(
    own_lab: Lab, docker_engine: DockerClient, site: Site
) -> None:
    topology = running.require_lab(docker_engine, own_lab["name"])
    (node,) = topology.nodes
    require_bare(docker_engine.containers.get(node.name))

    images = {application: build_image(docker_engine, application) for application in APPLICATIONS}
    postgres_image = build_postgres_image(docker_engine)
    all_images = sorted([*images.values(), postgres_image])

    spare_hosts = site.path / "spare_hosts"
    archive = save_archive(all_images)  # stands in for the registry
    with (
        spare_machines(docker_engine, topology, own_lab, spare_hosts, SPARES[:1], images=archive) as (spare,),
        sink() as inbox,
    ):
        site.environment["NOTIFY_URL"] = f"json://{inbox.address}/message"
        site.environment["PING_URL"] = f"http://{inbox.address}/ping"
        initialize(site, own_lab, spare, spare_hosts)
        config = site.path / ".config/drkit/drkit.yaml"
        as_initialized = config.read_text()

        copy_to_nodes(docker_engine, [node.name], all_images, PlainReporter())
        ports = {each: deploy(own_lab, each, image, postgres_image) for each, image in images.items()}

        judges = {application: Judge(application) for application in APPLICATIONS}
        endpoints = {each: wait_for_endpoint(each, node.address, ports[each]) for each in APPLICATIONS}
        for application, judge in judges.items():
            judge.populate(endpoints[application])

        # A volume and a dump are from different moments, so an application with both would refer to missing files.
        busy = [each for each in APPLICATIONS if not (each.has_volume and each.has_database)]
        with ExitStack() as load:
            for application in busy:
                load.enter_context(judges[application].writing(endpoints[application]))
            run_drkit(site, "backup")  # what the scheduler runs

        run_drkit(site, "verify", "--deep")
        assert config.read_text() == as_initialized

        docker_engine.containers.get(node.name).remove(force=True, v=True)
        run_drkit(site, "restore", "--to", "new-cluster", "--old-is-dead", "--no-adopt")

        for application, judge in judges.items():
            endpoint = wait_for_endpoint(application, spare, ports[application])
            if application in busy:
                judge.accept_state_during_writes(endpoint)
            judge.assert_works(endpoint)


@pytest.fixture
def own_lab(lab_user: LabUser) -> Iterator[Lab]:
    name = f"{lab_user.prefix}-judges"
    yield lab_user.run("up", "--agents", "0", "--json", name=name).json()
    lab_user.run("down", name=name)


def require_bare(node: Container) -> None:
    programs = "( -name python* -o -name borg* -o -name apt* -o -name dpkg ) -type f -executable"
    assert node.exec_run(f"find /usr/bin /usr/sbin /usr/local {programs}").output == b""
    assert b"Read-only file system" in node.exec_run("touch /usr/bin/new").output


def initialize(site: Site, lab: Lab, spare: str, spare_hosts: Path) -> None:
    (site.path / ".ssh").mkdir()
    (site.path / ".ssh/known_hosts").write_text(Path(lab["ssh"]["known_hosts"]).read_text() + spare_hosts.read_text())

    run_drkit(
        site,
        *("init", "--no-input", f"--kubeconfig={lab['kubeconfig']}", f"--ssh-key={lab['ssh']['key']}"),
        *("--external-schedule", f"--vault={site.vault}", "--offsite", f"--spare={spare}", "--no-traffic"),
    )


def run_drkit(site: Site, *arguments: str) -> None:
    result = wait_for_command(site.start(*arguments))
    print(f"$ drkit {arguments[0]}\n{result.err}{result.out}")  # noqa: T201 - shown if a later step fails
    assert result.status == 0

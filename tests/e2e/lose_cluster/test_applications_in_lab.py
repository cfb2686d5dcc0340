"""Third-party applications decide whether the rebuild of their cluster worked."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab import running
from drkit_lab.workload.artifacts import copy_to_nodes, ensure_images, save_archive
from tests.support.applications import APPLICATIONS
from tests.support.applications.in_lab import CLAIM, build_image, deploy, deploy_postgres, wait_for_endpoint
from tests.support.applications.judge import Judge
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser
from tests.support.lab.lost_cluster import SPARES, Lab, render_config, spare_machines, wait_for_command
from tests.support.site import PASSPHRASE, Site

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]


def test_all_applications_work_after_a_rebuild(own_lab: Lab, docker_engine: DockerClient, site: Site) -> None:
    topology = running.require_lab(docker_engine, own_lab["name"])
    (node,) = topology.nodes

    images = {application: build_image(docker_engine, application) for application in APPLICATIONS}
    lab_images = ensure_images(docker_engine, PlainReporter())
    all_images = sorted([*images.values(), *lab_images.values()])
    copy_to_nodes(docker_engine, [node.name], all_images, PlainReporter())

    deploy_postgres(own_lab, lab_images)
    ports = {application: deploy(own_lab, application, image) for application, image in images.items()}

    judges = {application: Judge(application) for application in APPLICATIONS}
    for application, judge in judges.items():
        judge.populate(wait_for_endpoint(application, node.address, ports[application]))

    configure(site, own_lab, spares=[])
    run_drkit(site, "backup")

    docker_engine.containers.get(node.name).remove(force=True, v=True)

    known_hosts = site.path / "spare_hosts"
    archive = save_archive(all_images)
    with spare_machines(docker_engine, topology, own_lab, known_hosts, SPARES[:1], images=archive) as spares:
        configure(site, own_lab, spares)
        run_drkit(site, "restore", "--to", "spare", "--old-is-dead", "--no-adopt")

        for application, judge in judges.items():
            judge.assert_works(wait_for_endpoint(application, spares[0], ports[application]))


@pytest.fixture
def own_lab(lab_user: LabUser) -> Iterator[Lab]:
    name = f"{lab_user.prefix}-judges"
    yield lab_user.run("up", "--agents", "0", "--json", name=name).json()
    lab_user.run("down", name=name)


def configure(site: Site, lab: Lab, spares: list[str]) -> None:
    volumes = [{"claim": f"{application.name}/{CLAIM}"} for application in APPLICATIONS if application.has_volume]
    (site.path / "passphrase").write_text(PASSPHRASE)
    site.config.write_text(f"{render_config(lab, spares)}volumes: {json.dumps(volumes)}\n")


def run_drkit(site: Site, *arguments: str) -> None:
    result = wait_for_command(site.start(*arguments))
    assert result.status == 0, result.out + result.err

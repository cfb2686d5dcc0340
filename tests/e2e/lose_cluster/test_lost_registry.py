"""A cluster whose images come from a registry inside it is restored without that registry.

The registry is Debian's build of Distribution, and containerd has really pulled the images from it.
"""

from __future__ import annotations

import json
import shlex
import tarfile
from pathlib import Path
from typing import Any

import pytest
import urllib3
from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab import containers, packages
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import BASE_IMAGE, DEBIAN_SUITE, ContextFile, ImageRecipe
from drkit_lab.workload.artifacts import save_archive
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl
from tests.support.lab.lost_cluster import wait_for_command
from tests.support.lab.small_clusters import TARGET, RestoredCluster, SmallCluster, on_spares, small_cluster
from tests.support.oci_images import OTHER_ARCHITECTURE, ImageBlobs
from tests.support.site import Site
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

REGISTRY_PORT = 30500
REPOSITORY = f"localhost:{REGISTRY_PORT}/shop"
PORTS = {"site": 30080, "admin": 30081}
_DOCKERFILE = b"""ARG BASE
FROM ${BASE}
RUN apt-get update && apt-get install --yes --no-install-recommends docker-registry && apt-get clean \\
    && echo '{version: 0.1, storage: {inmemory: {}}, http: {addr: ":8080"}}' >/etc/docker/registry/config.yml
CMD ["docker-registry", "serve", "/etc/docker/registry/config.yml"]
"""


def deploy(cluster: SmallCluster, name: str, port: int, **container: object) -> None:
    """Run a Deployment in the namespace ``shop`` behind a node port, and wait until it is ready."""
    metadata = {"name": name, "namespace": "shop"}
    labels = {"app": name}
    probe = {"tcpSocket": {"port": 8080}, "periodSeconds": 1}
    pod = {"terminationGracePeriodSeconds": 0, "containers": [{"name": name, "readinessProbe": probe, **container}]}
    deployment = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    service = {"type": "NodePort", "selector": labels, "ports": [{"port": 8080, "nodePort": port}]}
    items = [
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": deployment},
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
    ]
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    assert kubectl(cluster.lab, "apply", "-f", "-", stdin=text).status == 0
    result = kubectl(cluster.lab, "rollout", "status", "-n", "shop", f"deployment/{name}", "--timeout=50s")
    assert result.status == 0, kubectl(cluster.lab, "events", "-n", "shop").out


def start_registry(cluster: SmallCluster) -> str:
    """Return the URL of the repository."""
    recipe = ImageRecipe("registry", BASE_IMAGE, (ContextFile("Dockerfile", _DOCKERFILE),))
    image = ensure_image(cluster.engine, recipe, PlainReporter())
    agent = cluster.engine.containers.get(cluster.topology.nodes[-1].name)
    containers.upload_file(agent, "/var/tmp/registry.tar", save_archive([image]))
    assert agent.exec_run("k3s ctr images import /var/tmp/registry.tar")[0] == 0
    assert kubectl(cluster.lab, "cordon", "server-1").status == 0
    deploy(cluster, "registry", REGISTRY_PORT, image=image)
    assert kubectl(cluster.lab, "uncordon", "server-1").status == 0
    url = f"http://{cluster.topology.nodes[0].address}:{REGISTRY_PORT}/v2/"
    until(lambda: fetch(url) == "{}", 60, 0.5)
    return f"{url}shop"


def push_images(url: str) -> dict[str, str]:
    """Push two images with a common layer, one of them for two architectures. Return their names by workload."""
    busybox = packages.ensure_debian_files("busybox", ["busybox-static"], DEBIAN_SUITE) / "usr/bin/busybox"
    blobs = ImageBlobs()
    base = {"busybox": busybox.read_bytes()}
    foreign = blobs.add_image({"index.html": b"foreign"}, architecture=OTHER_ARCHITECTURE)
    site = blobs.add_document("index", manifests=[foreign, blobs.add_image(base, {"index.html": b"site"})])
    admin = blobs.add_image(base, {"index.html": b"admin"})
    for digest, content in blobs.contents.items():
        if blobs.types[digest].endswith(("manifest.v1+json", "index.v1+json")):
            target = f"{url}/manifests/{'1' if digest == site['digest'] else digest}"
        else:
            target = f"{urllib3.request('POST', f'{url}/blobs/uploads/').headers['Location']}&digest={digest}"
        response = urllib3.request("PUT", target, body=content, headers={"Content-Type": blobs.types[digest]})
        assert response.status == 201, response.data
    return {"site": f"{REPOSITORY}:1", "admin": f"{REPOSITORY}:2@{admin['digest']}"}


def fetch(url: str) -> str:
    try:
        return urllib3.request("GET", url, retries=False, timeout=3).data.decode()
    except urllib3.exceptions.HTTPError as error:
        return str(error)


def audited_workloads(site: Site) -> set[str]:
    findings = wait_for_command(site.start("drill", "audit", "--json")).json()["findings"]
    return {finding["subject"] for finding in findings if finding["code"] == "image-only-in-cluster"}


def running_digests(pods: list[dict[str, Any]]) -> set[str]:
    return {status["imageID"] for pod in pods for status in pod["status"]["containerStatuses"]}


def assert_archive_has_each_layer_once(site: Site, directory: Path) -> None:
    assert wait_for_command(site.start("extract", "images", "--output", str(directory))).status == 0
    with tarfile.open(next(directory.iterdir())) as archive:
        assert len([member for member in archive if member.size > 100_000]) == 1
        assert len(archive.getnames()) == 2 + 8  # the index, two manifests, two configurations and three layers


def assert_serves(restored: RestoredCluster) -> None:
    for name, port in PORTS.items():
        until(lambda name=name, port=port: fetch(f"http://{restored.address}:{port}/") == name, 90, 0.5)  # type: ignore[misc]


def test_site_serves_although_its_registry_is_gone(lab_user: LabUser, docker_engine: DockerClient, site: Site) -> None:
    with small_cluster(lab_user, docker_engine, site, "--servers", "1", "--agents", "1") as cluster:
        cluster.configure({"provider": "ssh"})
        cluster.populate()
        for name, image in push_images(start_registry(cluster)).items():
            deploy(cluster, name, PORTS[name], image=image, command=shlex.split("/busybox httpd -f -p 8080 -h /"))
        assert kubectl(cluster.lab, "delete", "-n", "shop", "deployment,service", "registry").status == 0
        pods = kubectl(cluster.lab, "get", "pods", "-n", "shop", "-l", "app!=registry", "-o", "json").json()["items"]

        assert audited_workloads(site) == {"Deployment shop/site", "Deployment shop/admin"}
        cluster.backup()
        assert audited_workloads(site) == set()
        shown = wait_for_command(site.start("backups", "show")).out
        assert all(image.partition("@")[2] in shown for image in running_digests(pods))
        assert "drkit-lab/coredns" in shown
        assert wait_for_command(site.start("verify", "--deep")).status == 0
        assert_archive_has_each_layer_once(site, site.path / "extracted")
        cluster.destroy_nodes()

        with on_spares(cluster, ("spare-1",), ("spare-2",)) as restored:
            cluster.restore("--mode", "manifests")
            assert_serves(restored)
            assert running_digests(restored.items("pods", "-n", "shop")) == running_digests(pods)
            assert not [event for event in restored.items("events", "-n", "shop") if event["reason"] == "Failed"]
            assert restored.shell("ls", "/var/lib/rancher/k3s/agent/images").out == ""
            assert_missing_image_is_imported_again(restored)


def assert_missing_image_is_imported_again(restored: RestoredCluster) -> None:
    assert restored.shell("k3s", "ctr", "images", "remove", f"{REPOSITORY}:1").status == 0
    result = wait_for_command(restored.original.site.start("restore", "--to", TARGET, "--only", "images"))
    assert result.status == 0, result
    assert f"{REPOSITORY}:1" in restored.shell("k3s", "ctr", "images", "list", "--quiet").out.split()

"""A lab runs the releases that a registry serves, and falls back to the stand-ins.

The registry is on loopback. It serves the stand-ins under the names of k3s and CloudNativePG, and the real Traefik.
"""

from __future__ import annotations

import platform
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from docker import DockerClient

from drkit.common.errors import DrkitError, PreflightFailed, UsageError
from drkit.common.progress import PlainReporter
from drkit_lab import image_recipes, lifecycle, packages, releases
from drkit_lab import running as running_lab
from drkit_lab.generated_files import locate_lab_files
from drkit_lab.image_build import ensure_base, ensure_image, ensure_lab_node, ensure_layer
from drkit_lab.image_recipes import ContextFile, ImageLayer, ImageRecipe
from drkit_lab.k3s import standin_build
from drkit_lab.stand_in_policy import REAL_VARIABLE
from drkit_lab.status import collect_status
from drkit_lab.topology import LabSpec
from drkit_lab.workload import artifacts
from tests.support.lab.image_mirror import Mirror, serving
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl, ssh

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

REPORTER = PlainReporter()
_MULTICALL = """\
#!/bin/sh
# The stand-in as /bin/k3s of rancher/k3s: one program that is also called as kubectl and ctr.
ln -sT "${0%/*}/root/usr/local/lib/k3s-standin" /usr/local/lib/k3s-standin 2>/dev/null
[ "${0##*/}" = k3s ] || set -- "${0##*/}" "$@"
PATH=/usr/sbin:/usr/bin exec "${0%/*}/root/usr/local/bin/k3s" "$@"
"""


@pytest.fixture
def mirror(docker_engine: DockerClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Mirror]:
    """Return an empty registry that labs pull from."""
    with serving(docker_engine, tmp_path / "mirror") as running:
        monkeypatch.setenv(releases.REGISTRY_VARIABLE, running.address)
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
        monkeypatch.setattr(releases, "MANIFEST_URL", f"http://{running.address}/cnpg.yaml")
        for variable in (releases.MANIFEST_VARIABLE, releases.IMAGE_VARIABLE, REAL_VARIABLE):
            monkeypatch.delenv(variable, raising=False)
        yield running


@pytest.fixture
def spec(mirror: Mirror, lab_user: LabUser, docker_engine: DockerClient) -> Iterator[LabSpec]:
    """Return a lab of one node; remove it afterwards, with the node images that it caused."""
    repository = "drkit-lab/released-k3s-node"
    before = set(docker_engine.images.list(repository))
    lab_spec = LabSpec(f"{lab_user.prefix}-releases", agents=0)
    yield lab_spec
    lifecycle.down(docker_engine, lab_spec.name, REPORTER)
    for image in set(docker_engine.images.list(repository)) - before:
        image.remove(force=True)


def serve_failing_program(mirror: Mirror, release: releases.PublishedImage, directory: Path) -> None:
    """Serve an image whose /bin/k3s exits at once."""
    program = directory / "k3s"
    program.write_text(f"#!/bin/sh\n# {directory}\necho 'failed to find memory cgroup' >&2\nexit 1\n", encoding="utf-8")
    image = image_recipes.StaticImage("unused", (("/bin/k3s", program),), ("/bin/k3s",))
    image_recipes.write_image_archive(image, directory / "image.tar", platform.machine())
    mirror.add_archive(release, directory / "image.tar")


def serve_k3s(mirror: Mirror, engine: DockerClient) -> None:
    """Serve the stand-in with the layout of rancher/k3s: everything is in /bin."""

    def write(root: Path) -> None:
        standin_build.write_kubernetes(root / "bin/root")
        addons = standin_build.compile_module(standin_build.ADDONS_MODULE, print, lambda: ensure_base(engine, REPORTER))
        standin_build.write_addons(addons, root / "bin/root")
        standin_build.write_node_files(root / "bin/root")
        (root / "bin/k3s").write_text(_MULTICALL, encoding="utf-8")
        (root / "bin/k3s").chmod(0o755)
        for name in ("kubectl", "ctr"):
            (root / "bin" / name).symlink_to("k3s")

    image = ensure_layer(engine, ImageLayer("test-k3s", "scratch", mirror.address, write), REPORTER)
    mirror.references.append(image)
    mirror.add_image(releases.K3S, image)


def serve_operator(mirror: Mirror, engine: DockerClient) -> None:
    """Serve the operator's stand-in and its manifest under the release's names."""
    mirror.add_image(releases.CNPG, artifacts.ensure_images(engine, REPORTER)[artifacts.CNPG])
    operator = artifacts.render_operator({artifacts.CNPG: releases.CNPG.reference()})
    manifest = (
        f"{artifacts.read_crds()}\n---\n{operator.replace(releases.STAND_IN_DEPLOYMENT, 'cnpg-controller-manager')}"
    )
    mirror.add_file("/cnpg.yaml", manifest.encode())


def serve_traefik(mirror: Mirror, engine: DockerClient) -> None:
    """Serve conda-forge's build of the pinned Traefik."""
    version = releases.TRAEFIK.tag.removeprefix("v")

    def write(root: Path) -> None:
        programs = packages.ensure_conda_programs(f"traefik-{version}", [f"traefik =={version}"], ["traefik"])
        shutil.copy(programs["traefik"], root)

    base = ensure_layer(engine, ImageLayer("test-traefik", ensure_base(engine, REPORTER), version, write), REPORTER)
    dockerfile = ContextFile("Dockerfile", b'ARG BASE\nFROM ${BASE}\nENTRYPOINT ["/traefik"]\n')
    mirror.add_image(releases.TRAEFIK, ensure_image(engine, ImageRecipe("test-traefik", base, (dockerfile,)), REPORTER))


def test_pull_is_skipped_when_switched_off(
    mirror: Mirror, docker_engine: DockerClient, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """``none`` selects the stand-ins without an attempt, and a URL is refused instead of being tried."""
    monkeypatch.setenv(releases.REGISTRY_VARIABLE, "none")
    assert releases.pull(docker_engine, releases.K3S, REPORTER) is None
    assert not capsys.readouterr().err
    monkeypatch.setenv(releases.REGISTRY_VARIABLE, f"http://{mirror.address}")
    with pytest.raises(UsageError):
        releases.pull(docker_engine, releases.K3S, REPORTER)


def test_pull_failure_is_reported(
    mirror: Mirror, docker_engine: DockerClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A missing image and a download that fails halfway both select the stand-in."""
    assert releases.pull(docker_engine, releases.K3S, REPORTER) is None
    serve_failing_program(mirror, releases.K3S, tmp_path)
    next(file for path, file in mirror.files.items() if "/blobs/" in path).write_bytes(b"corrupt")
    assert releases.pull(docker_engine, releases.K3S, REPORTER) is None
    assert capsys.readouterr().err.count(f"using the stand-in for k3s: cannot pull {mirror.address}/rancher/k3s") == 2


@pytest.mark.parametrize("manifest", [None, b"<html>log in to the proxy</html>"], ids=["missing", "not a manifest"])
def test_pull_of_the_operator_needs_its_manifest(
    mirror: Mirror, docker_engine: DockerClient, tmp_path: Path, manifest: bytes | None
) -> None:
    """Without its manifest the operator falls back to the stand-in, and Traefik is not affected."""
    for release in (releases.CNPG, releases.TRAEFIK):
        serve_failing_program(mirror, release, tmp_path)
    if manifest:
        mirror.add_file("/cnpg.yaml", manifest)
    components = releases.choose_components(docker_engine, locate_lab_files("lab"), REPORTER)
    assert components == releases.WorkloadComponents(operator=None, traefik=releases.TRAEFIK.reference(mirror.address))
    assert "/cnpg.yaml" in mirror.requests


def test_real_lab_refuses_each_stand_in(
    mirror: Mirror, spec: LabSpec, docker_engine: DockerClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(REAL_VARIABLE, "1")
    files = locate_lab_files(spec.name)

    with pytest.raises(PreflightFailed, match="for k3s: cannot pull"):
        lifecycle.up(docker_engine, spec, REPORTER)
    with pytest.raises(PreflightFailed, match="for k3s: the lab was created"):
        ensure_lab_node(docker_engine, spec, None, REPORTER)
    with pytest.raises(PreflightFailed, match="for CloudNativePG: cannot pull"):
        releases.choose_components(docker_engine, files, REPORTER)

    serve_failing_program(mirror, releases.CNPG, tmp_path)
    with pytest.raises(PreflightFailed, match="for CloudNativePG: cannot use its manifest"):
        releases.choose_components(docker_engine, files, REPORTER)

    files.create_missing()
    releases.record_components(files, releases.WorkloadComponents(operator=releases.RealOperator("", ""), traefik=None))
    with pytest.raises(PreflightFailed, match="for Traefik: the lab was created with it"):
        releases.choose_components(docker_engine, files, REPORTER)

    monkeypatch.setenv(releases.REGISTRY_VARIABLE, "none")
    with pytest.raises(PreflightFailed, match="for Traefik: DRKIT_LAB_REGISTRY is none"):
        releases.pull(docker_engine, releases.TRAEFIK, REPORTER)


def test_failing_k3s_is_replaced_by_the_stand_in(
    mirror: Mirror, spec: LabSpec, lab_user: LabUser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user gets k3s's own error and a working lab, and the next ``up`` does not try again."""
    serve_failing_program(mirror, releases.K3S, tmp_path)
    monkeypatch.setenv(REAL_VARIABLE, "1")
    assert "failed to find memory cgroup" in lab_user.run("up", "--agents", "0", name=spec.name, expect=16).err
    monkeypatch.delenv(REAL_VARIABLE)
    result = lab_user.run("up", "--agents", "0", "--json", name=spec.name)
    assert "failed to find memory cgroup" in result.err
    assert "continuing with the stand-in" in result.err
    assert (result.json()["state"], result.json()["k3s"]["kind"]) == ("up", "stand-in")
    mirror.requests.clear()
    lab_user.run("up", "--agents", "0", name=spec.name)
    assert mirror.requests == []


def test_lab_runs_and_keeps_the_releases(
    mirror: Mirror, spec: LabSpec, docker_engine: DockerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pulled images serve the workload, and stay when the registry, k3s or every node is lost."""
    for serve in (serve_k3s, serve_operator, serve_traefik):
        serve(mirror, docker_engine)
    spec = replace(spec, agents=1)
    lifecycle.up(docker_engine, spec, REPORTER, workload=True)
    mirror.files.clear()
    lab = lifecycle.up(docker_engine, spec, REPORTER, workload=True)

    lab_status = collect_status(docker_engine, spec.name)
    assert lab_status["workload"]["problems"] == []
    assert lab.spec.k3s_image == releases.K3S.reference(mirror.address)
    assert ssh(lab_status, "agent-1", "pgrep -f '/opt/k3s/bin/.*k3s [a]gent'").status == 0
    running = kubectl(lab_status, "get", "pods", "-A", "-o", "jsonpath={..image}").out
    assert releases.CNPG.reference(mirror.address) in running
    assert releases.TRAEFIK.reference(mirror.address) in running
    assert "stand-in" not in running

    # A lab that has been ready holds data: it is not replaced when k3s fails later.
    ssh(lab_status, "agent-1", "chmod -x /usr/local/bin/k3s && systemctl stop k3s-agent")
    monkeypatch.setattr(lifecycle, "_READY_SECONDS", 0.0)
    with pytest.raises(DrkitError, match="agent-1 did not become Ready"):
        lifecycle.up(docker_engine, spec, REPORTER)
    assert kubectl(lab_status, "get", "namespace", "docfast").status == 0

    node_image = docker_engine.containers.get(lab.nodes[0].name).image
    for node in lab.nodes:
        docker_engine.containers.get(node.name).remove(force=True)
    assert (
        running_lab.create_node(docker_engine, lab, running_lab.ExtraNode("new", "new", ()), REPORTER).image
        == node_image
    )

"""`drkit verify --deep` on a machine without PostgreSQL's server programs."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from drkit.common import state
from drkit.common.progress import PlainReporter
from drkit.common.sandbox import docker_client
from drkit.sources.postgres.scratch import container
from tests.support.postgres.stand_in_image import docker, require_docker
from tests.support.site import Site, finish

pytestmark = [pytest.mark.docker, pytest.mark.hours]


# These run in a private mount namespace, so other processes still see the programs.
_HIDE_SCRIPTS = {
    "server programs": "mount --bind /dev/null $directory/initdb",
    "all programs": "mount -t tmpfs none $directory",
}


def _hide(site: Site, programs: str, extra_script: str = "") -> None:
    """Hide PostgreSQL's programs from the site's subsequent commands."""
    if os.geteuid() != 0 or not Path("/usr/lib/postgresql").is_dir():
        pytest.skip("hiding this machine's PostgreSQL needs root, and Debian's directories")

    directories = f"/usr/lib/postgresql/*/bin {site.postgres.bin_dir}"
    script = f"for directory in {directories}; do {_HIDE_SCRIPTS[programs]}; done"
    site.wrapper = ("unshare", "--mount", "sh", "-ec", f'{script}{extra_script}; exec "$@"', "sh")


@pytest.fixture
def private_site(site: Site, lab_directory: Path) -> Site:
    """Return a site with a private temporary directory whose path is short enough for a socket."""
    temporary = lab_directory / "t"
    temporary.mkdir(exist_ok=True)
    site.environment["TMPDIR"] = str(temporary)
    return site


def _containers(pid: int) -> str:
    """Return the ids of the scratch containers of one drkit process."""
    return docker("ps", "--all", "--quiet", "--filter", f"name=^drkit-{pid}-").stdout


def _leftover_files(site: Site) -> list[str]:
    return [path.name for path in Path(site.environment["TMPDIR"]).glob("drkit-*")]


@pytest.mark.parametrize("hidden", _HIDE_SCRIPTS)
def test_deep_verification_falls_back_to_a_container(
    private_site: Site, small_database: str, scratch_image: str, hidden: str
) -> None:
    private_site.write({"shop": small_database}, extra_yaml=f"postgresql:\n  scratch_image: {scratch_image}")
    private_site.run("backup")
    _hide(private_site, hidden)
    child = private_site.start("verify", "--deep", "--json", "--verbose")
    result = finish(child)
    assert result.status == 0, result.out
    assert result.json()["verified"] is True
    assert f"runs in a container of {scratch_image.split(':', maxsplit=1)[0]}" in result.err
    assert private_site.points()[0]["verified"]["level"] == "restored"
    assert _containers(child.pid) == ""
    assert _leftover_files(private_site) == []


def test_only_containers_without_a_locked_workspace_are_removed(site: Site, scratch_image: str) -> None:
    major = site.postgres.major
    image = scratch_image.format(major=major)
    with tempfile.TemporaryDirectory() as parent, state.workspace(Path(parent)) as running:
        label = docker_client._label(Path(parent))
        for name in (running.name, f"{running.name}-dead"):
            assert docker("create", "--name", name, "--label", label, image, "true").returncode == 0
        with container.start_container_server(major, image, Path(parent), PlainReporter()):
            pass
        left = docker("ps", "--all", "--filter", f"label={label}", "--format", "{{.Names}}").stdout.split()
        docker("rm", "--volumes", *left)
    assert left == [running.name]


_NO_DOCKER = '; for program in $(which -a docker); do mount --bind /dev/null "$program"; done'
_MISSING = {
    "docker command": (_NO_DOCKER, {}, "the docker command was not found"),
    "engine": ("", {"DOCKER_HOST": "unix:///nowhere"}, "the Docker engine is unreachable"),
    "image": ("", {}, "the image 127.0.0.1:1/absent:"),
}


@pytest.mark.parametrize("missing", _MISSING)
def test_missing_docker_command_engine_or_image_is_named(private_site: Site, small_database: str, missing: str) -> None:
    script, environment, reason = _MISSING[missing]
    if missing == "image":
        require_docker()
    private_site.write({"shop": small_database}, extra_yaml="postgresql:\n  scratch_image: 127.0.0.1:1/absent:{major}")
    private_site.run("backup")
    _hide(private_site, "all programs", script)
    private_site.environment |= environment
    result = private_site.run("verify", "--deep", expect=16)
    major = private_site.postgres.major
    assert (
        f"a scratch PostgreSQL {major} is needed: its server programs are missing or have no sandbox, and {reason}"
        in result.err
    )
    assert f"postgresql-{major}" in result.err

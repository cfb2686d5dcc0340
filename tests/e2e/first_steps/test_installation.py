"""Each way to install drkit ends with a database that is backed up, verified and restored."""

from __future__ import annotations

import os
import platform
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from docker import DockerClient

from drkit import __version__
from drkit.common.progress import PlainReporter
from drkit.config.loader import update_config
from drkit_lab.image_build import ensure_base
from drkit_lab.image_recipes import oci_architecture
from drkit_lab.packages import debian_mirror, ensure_conda_environment
from drkit_lab.storage_box_server import BorgServer
from tests.support import ROOT
from tests.support.draws import draw
from tests.support.installation import (
    AUTHORITIES,
    FOREIGN,
    build_image,
    build_system,
    emergency_container,
    install_commands,
)
from tests.support.lab.admin_machine import USER, AdminMachine
from tests.support.lab.clean_machine import archive_checkout
from tests.support.recovery_key import CREATE_KEY, PasswordManager, authorize_recovery_login, create_recovery_key
from tests.support.runbooks import document
from tests.support.site import Site

pytestmark = [pytest.mark.hours, pytest.mark.timeout(3600)]

ON_PATH = "export PATH=~/.local/bin:$PATH\n"
_ADD_USER = f"echo {USER}:x:1000:1000::/home/{USER}:/bin/bash >>/etc/passwd; install -d -o 1000 /home/{USER}"


@pytest.fixture
def shop(site: Site, small_database: str) -> Iterator[Site]:
    """Yield a site with one database, and check afterwards that the test has restored it."""
    restored = f"{small_database}_restored"
    site.write({"shop": small_database}, targets={"shop": restored})
    with site.connect(small_database) as connection:
        connection.execute("create table numbers as select generate_series(1, 100) as n")

    yield site

    with site.connect(restored) as connection:
        assert connection.execute("select sum(n) from numbers").fetchall() == [(5050,)]


@contextmanager
def start_system(engine: DockerClient, image: str) -> Iterator[AdminMachine]:
    """Yield a container that reaches the test's PostgreSQL. Its user has no sudo."""
    if image.endswith(FOREIGN):
        authorities = "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"
    else:
        authorities = "/etc/ssl/certs/ca-certificates.crt"

    options = ["--detach", "--init", "--network=host", f"--volume={AUTHORITIES}:{authorities}:ro"]
    options.append(f"--env=DRKIT_DEBIAN_MIRROR={debian_mirror()}")
    identifier = subprocess.check_output(["docker", "run", *options, image, "sleep", "infinity"], text=True)

    machine = AdminMachine(engine.containers.get(identifier.strip()))
    try:
        assert machine.container.exec_run(["sh", "-ec", _ADD_USER]).exit_code == 0
        machine.type("command -v cc gcc pip borg pg_dump sudo", expect=1)
        yield machine
    finally:
        machine.lose()


def back_up_and_restore(machine: AdminMachine, shop: Site) -> None:
    for file in filter(Path.is_file, shop.path.iterdir()):
        machine.write(file.name, file.read_bytes())

    screen = machine.type(f"{ON_PATH}drkit backup", [("PostgreSQL 17 is not installed", "")])
    assert "downloading PostgreSQL 17" in screen
    assert "downloading" not in machine.type(f"{ON_PATH}drkit verify --deep\ndrkit restore --to spare")


@pytest.mark.docker
@pytest.mark.parametrize("system", draw(["bookworm", "bullseye", FOREIGN, "without Python"], 1))
@pytest.mark.release
def test_on_another_system(docker_engine: DockerClient, shop: Site, system: str) -> None:
    if system == "without Python":
        install_from_the_archive(docker_engine, shop)
    else:
        install_from_a_clone(docker_engine, shop, system)


def install_from_a_clone(docker_engine: DockerClient, shop: Site, system: str) -> None:
    with start_system(docker_engine, build_system(system)) as machine:
        machine.write("clone.tar", archive_checkout())
        machine.type(f"mkdir 'a clone'; tar -xf clone.tar -C 'a clone'; cd 'a clone'\n{install_commands()}")
        machine.type("rm -r 'a clone'")

        back_up_and_restore(machine, shop)


def install_from_the_archive(docker_engine: DockerClient, shop: Site) -> None:
    architecture = oci_architecture(platform.machine())
    subprocess.run([ROOT / "tools/dist", f"linux-{architecture}"], check=True)
    name = f"drkit-{__version__}-linux-{architecture}"
    plugin = ".local/lib/drkit/local/lib/python3.13/dist-packages/plugin.py"

    with start_system(docker_engine, ensure_base(docker_engine, PlainReporter())) as machine:
        machine.type("command -v python3", expect=1)
        machine.write("archive", (ROOT / f"dist/{name}.tar.gz").read_bytes())
        machine.type(f"tar -xf archive; {name}/install")

        machine.write(plugin, b"")
        machine.type(f"{name}/install; ~/.local/lib/drkit/bin/python -c 'import plugin'")

        assert "another installation" in machine.type(f"flock .local/lib {name}/install", expect=1)
        assert "does not run" in machine.type(f"rm -r {name}/lib; {name}/install", expect=1)
        assert machine.type("ls -A .local/lib | cat").split() == ["drkit"]

        back_up_and_restore(machine, shop)


@pytest.mark.parametrize("version", draw(["3.11", "3.12", "3.13", "3.14"], 1))
@pytest.mark.parametrize("tool", draw(["uv", "pipx"], 1))
@pytest.mark.release
def test_with_a_python_tool(shop: Site, tmp_path: Path, tool: str, version: str) -> None:
    python = ensure_conda_environment(f"python-{version}", [f"python {version}.*"]) / "bin/python"
    tools = ensure_conda_environment(tool, [tool]) / "bin"
    (command,) = (line for line in document("docs/install.md").text.splitlines() if line.startswith(f"{tool} "))

    variables = {
        **dict.fromkeys(("UV_PYTHON", "PIPX_DEFAULT_PYTHON"), str(python)),
        **dict.fromkeys(("UV_TOOL_DIR", "PIPX_HOME"), str(tmp_path / "tools")),
        **dict.fromkeys(("UV_TOOL_BIN_DIR", "PIPX_BIN_DIR"), str(tmp_path / "bin")),
        "PATH": f"{os.defpath}:{tools}",
        "CFLAGS": "-O0",  # Borg compiles several times faster
    }
    subprocess.run(["sh", "-c", command], cwd=ROOT, env=os.environ | variables, check=True)

    drkit = tmp_path / "bin/drkit"
    assert (drkit.resolve().parents[1] / f"lib/python{version}").is_dir()
    for arguments in (["backup"], ["verify", "--deep"], ["restore", "--to", "spare"]):
        subprocess.run([drkit, *arguments], cwd=shop.path, env=shop.env(), check=True)


@pytest.mark.docker
def test_image_restores_a_database_from_the_recovery_key(shop: Site, borg_server: BorgServer) -> None:
    """``test_whole_life.py`` restores a cluster with the same line."""
    ssh = {"key": str(borg_server.key), "known_hosts": str(borg_server.known_hosts)}
    vault = ("vaults", "databases")
    update_config(shop.config, {(*vault, "url"): borg_server.url("shop"), (*vault, "ssh"): ssh})
    shop.run("backup")

    assert "add the lines of recovery-login.pub" in shop.run(*CREATE_KEY, expect=10).err
    authorize_recovery_login(borg_server, shop.path)
    password_manager = PasswordManager(create_recovery_key(shop).read_text().strip())

    with emergency_container(build_image(), "--network=host") as run:
        run("restore --to spare", [password_manager.paste])
        run("verify --deep", [])

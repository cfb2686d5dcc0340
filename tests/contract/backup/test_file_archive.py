"""The script that packs a node's files works with the shells and tools that Linux distributions have."""

from __future__ import annotations

import io
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from drkit.sources.k3s.file_archive import archive_command, read_node_files

_TOOLS = ("find", "grep", "readlink", "sort", "tar", "xargs")


def _require_program(name: str) -> str:
    program = shutil.which(name)
    assert program, f"{name} is not installed"
    return program


@dataclass(frozen=True)
class Machine:
    """A directory of programs, which is the entire path, and one file to archive."""

    programs: Path
    config: Path

    def pack(self) -> subprocess.CompletedProcess[bytes]:
        command = archive_command([str(self.config)], required=[])
        return subprocess.run(command, env={"PATH": str(self.programs)}, capture_output=True, check=False, timeout=60)

    def also_find(self, path: Path) -> None:
        """Make ``find`` list a further path, as it does for one that changes before ``tar`` reads it."""
        find = self.programs / "find"
        find.unlink()
        find.write_text(f"#!/bin/sh\nprintf '%s\\0' .{self.config} .{path}\n")
        find.chmod(0o755)


@pytest.fixture(params=["dash", "bash", "busybox"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Machine:
    """``sh`` is dash on Debian and bash on SUSE and RHEL. On Alpine, busybox is the shell and every tool."""
    shell = request.param
    programs = tmp_path / "bin"
    programs.mkdir()

    (programs / "sh").symlink_to(_require_program(shell))
    for tool in _TOOLS:
        provider = "busybox" if shell == "busybox" else tool
        (programs / tool).symlink_to(_require_program(provider))

    config = tmp_path / "config.yaml"
    config.write_text("cluster-init: true\n")
    return Machine(programs, config)


def test_files_are_archived(machine: Machine) -> None:
    packed = machine.pack()

    assert (packed.returncode, packed.stderr) == (0, b"")
    files = read_node_files(io.BytesIO(packed.stdout))
    assert files[str(machine.config)].content == b"cluster-init: true\n"


def test_file_that_disappears_is_no_error(machine: Machine) -> None:
    machine.also_find(machine.config.with_name("removed"))

    packed = machine.pack()

    assert (packed.returncode, packed.stderr) == (0, b"")
    assert set(read_node_files(io.BytesIO(packed.stdout))) == {str(machine.config)}


def test_any_other_error_fails_the_archive(machine: Machine) -> None:
    machine.also_find(machine.config / "below-a-file")

    packed = machine.pack()

    assert packed.returncode == 1
    assert b"Not a directory" in packed.stderr

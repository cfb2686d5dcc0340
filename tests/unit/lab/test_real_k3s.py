"""Tests for running the lab with a real k3s binary."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.common.errors import PreflightFailed, UsageError
from drkit_lab.image_build import may_grant_sys_resource
from drkit_lab.k3s import standin_build
from drkit_lab.k3s.released import (
    CustomK3s,
    files_digest,
    is_stand_in,
    load_custom_k3s,
    parse_version_line,
    write_node_files,
)
from drkit_lab.k3s.standin import VERSION

REAL = "k3s version v1.34.4+k3s1 (6b330558)\ngo version go1.24.13\n"


def binary(directory: Path, content: str = "binary") -> Path:
    """Write a placeholder for the k3s binary."""
    path = directory / "k3s"
    path.write_text(content)
    return path


def load_k3s(path: Path, images: Path | None = None) -> CustomK3s:
    found = load_custom_k3s(path, images)
    assert found is not None
    return found


def test_binary_is_optional_but_must_be_readable(tmp_path: Path) -> None:
    assert load_custom_k3s(None, None) is None
    with pytest.raises(UsageError):
        load_custom_k3s(None, binary(tmp_path))
    with pytest.raises(PreflightFailed, match="cannot be read"):
        load_custom_k3s(tmp_path / "absent", None)
    with pytest.raises(PreflightFailed, match="cannot be read"):
        load_custom_k3s(tmp_path, None)


def test_digest_depends_on_binary_and_images(tmp_path: Path) -> None:
    first = load_k3s(binary(tmp_path))
    archive = tmp_path / "images.tar"
    archive.write_text("images")
    assert load_k3s(tmp_path / "k3s") == first
    with_images = load_k3s(tmp_path / "k3s", archive)
    other = load_k3s(binary(tmp_path, "other binary"))
    assert len({first.digest, with_images.digest, other.digest}) == 3
    assert files_digest(first, standin_build.UNITS) != files_digest(other, standin_build.UNITS)


@pytest.mark.parametrize(
    "output", ["", "bash: k3s: not found", "exec format error", "coreutils 9.1", "k3s version dev"]
)
def test_version_output_of_other_programs_is_rejected(output: str) -> None:
    assert parse_version_line(output) is None


def test_version_distinguishes_real_k3s_from_the_stand_in() -> None:
    assert parse_version_line(REAL) == "k3s version v1.34.4+k3s1 (6b330558)"
    standin_version = parse_version_line(
        f"k3s version {VERSION} (drkit's stand-in for k3s, not k3s itself)\nover upstream Kubernetes"
    )
    assert standin_version is not None
    assert is_stand_in(standin_version)
    assert not is_stand_in(REAL)


def test_node_with_real_k3s_has_no_stand_in_files(tmp_path: Path) -> None:
    archive = tmp_path / "k3s-airgap-images-amd64.tar.zst"
    archive.write_text("images")
    root = tmp_path / "root"

    write_node_files(load_k3s(binary(tmp_path), archive), standin_build.UNITS, root)

    files = {str(path.relative_to(root)) for path in root.rglob("*") if not path.is_dir()}
    assert files == {
        "usr/local/bin/k3s",
        "usr/local/bin/kubectl",
        "var/lib/rancher/k3s/agent/images/k3s-airgap-images-amd64.tar.zst",
        "var/lib/rancher/k3s/agent/etc/containerd/config-v3.toml.d/lab.toml",
        "etc/systemd/system/k3s.service",
        "etc/systemd/system/k3s-agent.service",
    }
    assert (root / "usr/local/bin/k3s").read_text() == "binary"
    assert (root / "usr/local/bin/k3s").stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize(("mask", "expected"), [("000001ffffffffff", True), ("000001fffeffffff", False)])
def test_unavailable_capability_is_not_requested(mask: str, expected: bool) -> None:
    """Docker refuses a container with a capability that root does not have."""
    assert may_grant_sys_resource(f"CapEff:\t0000000000000000\nCapBnd:\t{mask}\n") is expected

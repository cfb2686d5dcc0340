"""Tests for the Go builds and container images of the k3s stand-in."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pytest

from drkit.common.errors import PreflightFailed
from drkit_lab import image_recipes, packages
from drkit_lab.image_recipes import RECIPES_DIRECTORY
from drkit_lab.k3s import standin_build
from drkit_lab.k3s.standin import KUBERNETES_VERSION, version_text


def test_reported_versions_are_the_installed_ones() -> None:
    """The stand-in, the node's Dockerfile and the recipe agree on Kubernetes and etcd."""
    assert f"v{packages.KUBERNETES_VERSION}" == KUBERNETES_VERSION
    assert f"etcd {packages.ETCD_VERSION}," in version_text()
    assert (RECIPES_DIRECTORY / "host/Dockerfile").read_text(encoding="utf-8").count(f"={packages.ETCD_VERSION}-*") == 2


@pytest.mark.parametrize(
    "module", [standin_build.ADDONS_MODULE, standin_build.KINE_MODULE], ids=lambda module: module.name
)
def test_every_module_is_pinned(module: standin_build.GoModule) -> None:
    """Each requirement has its hash in go.sum."""
    pinned = (module.source / "go.sum").read_text(encoding="utf-8")
    assert all(f"{path} v{version} h1:" in pinned for path, version in module.requires)


def test_changed_source_is_compiled_again(tmp_path: Path) -> None:
    """The cache key covers the sources in subdirectories and the required versions."""
    source = tmp_path / "module/program/main.go"
    source.parent.mkdir(parents=True)
    digests = set()
    for content, version in (("one", "1.0.0"), ("two", "1.0.0"), ("two", "1.0.1")):
        source.write_text(content, encoding="utf-8")
        digests.add(
            standin_build.module_digest(
                standin_build.GoModule("module", (("example.org/library", version),), parent_directory=tmp_path)
            )
        )
    assert len(digests) == 3


@pytest.mark.parametrize(
    ("output", "usable"),
    [
        ("go version go1.24.0 linux/amd64", True),
        ("go version go1.26.8 linux/amd64", True),
        ("go version go1.25rc1 linux/arm64", True),
        ("go version go1.19.8 linux/amd64", False),
        ("bash: go: command not found", False),
    ],
)
def test_old_go_version_is_not_used(output: str, usable: bool) -> None:
    assert standin_build.is_supported_go(output) is usable


def test_image_contains_its_program_and_is_reproducible(tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.write_bytes(b"\x7fELF")
    image = image_recipes.StaticImage("localhost/drkit-lab/x:1", (("/x", program),), ("/x",))
    first = tmp_path / "first.tar"
    second = tmp_path / "second.tar"

    image_recipes.write_image_archive(image, first, "x86_64")
    image_recipes.write_image_archive(image, second, "x86_64")
    assert first.read_bytes() == second.read_bytes()

    with tarfile.open(first) as archive:
        manifest = json.load(archive.extractfile("manifest.json") or pytest.fail("no manifest"))
        configuration = json.load(archive.extractfile(manifest[0]["Config"]) or pytest.fail("no configuration"))
        layer = archive.extractfile(manifest[0]["Layers"][0])
        with tarfile.open(fileobj=layer) as content:
            assert content.getmember("x").mode == 0o755
    assert manifest[0]["RepoTags"] == ["localhost/drkit-lab/x:1"]
    assert (configuration["architecture"], configuration["config"]["Entrypoint"]) == ("amd64", ["/x"])


def test_postgresql_is_installed_once_and_under_a_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def download(_name: str, _specs: list[str], _scratch: Path, prefix: Path) -> None:
        downloads.append(prefix)
        with pytest.raises(PreflightFailed, match="still being downloaded"):
            packages.install_postgresql()

    downloads: list[Path] = []
    monkeypatch.setattr(packages, "_SYSTEM_CACHE", tmp_path)
    monkeypatch.setattr(packages, "_download_conda", download)
    monkeypatch.setattr(packages, "_DOWNLOAD_SECONDS", 0.0)
    for _ in range(2):
        assert [packages.install_postgresql().parent] == downloads

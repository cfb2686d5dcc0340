"""Image definitions that need no Docker engine: build recipes, file layers and image archives.

An image's tag is a hash of its inputs, so each image is built only once.
"""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = "drkit-lab"
RECIPES_DIRECTORY = Path(__file__).parent / "images"
"""Has one directory per image, with a Dockerfile and the files that it copies."""

DEBIAN_SUITE = "trixie"
BASE_IMAGE = f"{REPOSITORY}/base:{DEBIAN_SUITE}"
"""The pulled and the locally built image have the same packages, so they share one tag."""

NODE_PYTHON = "/opt/lab/bin/python3"
"""The lab's own interpreter on a node, which has none on its PATH."""

POSTGRES = "postgresql"
"""The workload's PostgreSQL image, which scratch servers use too."""
_PARENTS = {
    "balancer": "common",
    "database": "common",
    "dns": "common",
    POSTGRES: "common",
    "sshd": "common",
    "box": "sshd",
    "host": "sshd",
    "node": "host",
}
"""The recipes that build on another recipe instead of the base image."""
_HASH_DIGITS = 12

_EPOCH = "1970-01-01T00:00:00Z"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


@dataclass(frozen=True)
class ContextFile:
    """A file of a build context."""

    name: str
    content: bytes


@dataclass(frozen=True)
class ImageRecipe:
    """A build context and its base image."""

    name: str
    base: str
    files: tuple[ContextFile, ...]
    parent: ImageRecipe | None = None
    """The recipe of ``base``, if that image has to be built first."""

    @property
    def tag(self) -> str:
        """The image's tag, which depends only on the recipe's content."""
        digest = hashlib.sha256(self.base.encode())
        for file in sorted(self.files, key=lambda file: file.name):
            for part in (file.name.encode(), file.content):
                # The length keeps the boundary between two parts unambiguous.
                digest.update(len(part).to_bytes(8, "big"))
                digest.update(part)

        return f"{REPOSITORY}/{self.name}:{digest.hexdigest()[:_HASH_DIGITS]}"

    def context(self) -> bytes:
        """Return the build context as a reproducible tar archive."""
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            for file in sorted(self.files, key=lambda file: file.name):
                _add_file(archive, file.name, file.content, mode=0o644)

        return buffer.getvalue()


@dataclass(frozen=True)
class ImageLayer:
    """Files to add to a base image that are too large to hold in a recipe.

    Attributes:
        digest: identifies the content of the files.
        write_files: writes the files below a directory that becomes ``/``.
    """

    name: str
    base: str
    digest: str
    write_files: Callable[[Path], None]

    @property
    def tag(self) -> str:
        """The image's tag, which is known before any file is written."""
        digest = hashlib.sha256(f"{self.base} {self.digest}".encode()).hexdigest()
        return f"{REPOSITORY}/{self.name}:{digest[:_HASH_DIGITS]}"


def read_recipe(name: str, base: str = BASE_IMAGE) -> ImageRecipe:
    """Read the recipe in ``images/<name>``. If it builds on another recipe, ``base`` is the base of that one."""
    directory = RECIPES_DIRECTORY / name
    paths = (path for path in sorted(directory.rglob("*")) if path.is_file() and path.suffix != ".pyc")
    files = tuple(ContextFile(str(path.relative_to(directory)), path.read_bytes()) for path in paths)

    if name in _PARENTS:
        parent = read_recipe(_PARENTS[name], base)
        return ImageRecipe(name, parent.tag, files, parent)

    return ImageRecipe(name, base, files)


@dataclass(frozen=True)
class StaticImage:
    """An image that contains only static programs. ``programs`` pairs each path in it with a source file."""

    name: str
    programs: tuple[tuple[str, Path], ...]
    entrypoint: tuple[str, ...]


def oci_architecture(machine: str) -> str:
    """Translate the output of ``uname -m`` to an OCI architecture name: ``aarch64`` becomes ``arm64``."""
    return _ARCHITECTURES.get(machine, machine)


def write_image_archive(image: StaticImage, path: Path, machine: str) -> None:
    """Write a reproducible archive for ``ctr images import`` and ``docker load``. It appears only when complete.

    Args:
        machine: the architecture of the programs, as ``uname -m`` prints it.
    """
    layer = _layer_archive(image.programs)
    layer_digest = hashlib.sha256(layer).hexdigest()
    layer_name = f"{layer_digest}/layer.tar"

    configuration = _image_configuration(image, layer_digest, machine)
    configuration_name = f"{hashlib.sha256(configuration).hexdigest()}.json"

    manifest = [{"Config": configuration_name, "RepoTags": [image.name], "Layers": [layer_name]}]

    temporary = path.with_suffix(".new")
    with tarfile.open(temporary, "w") as archive:
        _add_file(archive, configuration_name, configuration, mode=0o644)
        _add_file(archive, layer_name, layer, mode=0o644)
        _add_file(archive, "manifest.json", json.dumps(manifest).encode(), mode=0o644)
    temporary.replace(path)


def _image_configuration(image: StaticImage, layer_digest: str, machine: str) -> bytes:
    configuration = {
        "architecture": oci_architecture(machine),
        "os": "linux",
        "created": _EPOCH,
        "config": {
            "Entrypoint": list(image.entrypoint),
            "Env": ["PATH=/"],
            "Labels": {"drkit.lab": "an image of drkit's lab, built from published sources"},
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer_digest}"]},
        "history": [{"created": _EPOCH, "created_by": "drkit lab"}],
    }

    return json.dumps(configuration).encode()


def _layer_archive(programs: Sequence[tuple[str, Path]]) -> bytes:
    """Return a tar archive with the programs and an empty ``/tmp``."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        tmp = tarfile.TarInfo("tmp")
        tmp.type = tarfile.DIRTYPE
        tmp.mode = 0o1777
        archive.addfile(tmp)

        for name, path in programs:
            _add_file(archive, name.lstrip("/"), path.read_bytes(), mode=0o755)

    return content.getvalue()


def _add_file(archive: tarfile.TarFile, name: str, content: bytes, mode: int) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    entry.mode = mode
    archive.addfile(entry, io.BytesIO(content))

"""Image definitions that need no Docker engine: build recipes, file layers and image archives.

An image's tag is a hash of its inputs, so each image is built only once.
"""

from __future__ import annotations

import hashlib
import io
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

REPOSITORY = "drkit-lab"
IMAGES = Path(__file__).parent / "images"
"""Has one directory per image, with a Dockerfile and the files that it copies."""

SUITE = "trixie"
BASE = f"{REPOSITORY}/base:{SUITE}"
"""The pulled and the debootstrapped image have the same packages, so they share one tag."""

POSTGRES = "postgresql"
"""The workload's PostgreSQL image, which scratch servers use too."""
_HASH_DIGITS = 12


@dataclass(frozen=True)
class File:
    """A file of a build context."""

    name: str
    content: bytes


@dataclass(frozen=True)
class Recipe:
    """A build context and its base image."""

    name: str
    base: str
    files: tuple[File, ...]

    @property
    def tag(self) -> str:
        """The image's tag, which depends only on the recipe's content."""
        digest = hashlib.sha256(self.base.encode())
        for file in sorted(self.files, key=lambda file: file.name):
            for part in (file.name.encode(), file.content):
                digest.update(len(part).to_bytes(8, "big"))
                digest.update(part)
        return f"{REPOSITORY}/{self.name}:{digest.hexdigest()[:_HASH_DIGITS]}"

    def context(self) -> bytes:
        """Return the build context as a reproducible tar archive."""
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            for file in sorted(self.files, key=lambda file: file.name):
                entry = tarfile.TarInfo(file.name)
                entry.size, entry.mode = len(file.content), 0o644
                archive.addfile(entry, io.BytesIO(file.content))
        return buffer.getvalue()


@dataclass(frozen=True)
class Layer:
    """Files to add to a base image that are too large to hold in a recipe.

    Attributes:
        digest: identifies the content of the files.
        write_files: writes the files below a directory that becomes ``/``.
    """

    name: str
    base: str
    digest: str
    lay_out: Callable[[Path], None]

    @property
    def tag(self) -> str:
        return f"{REPOSITORY}/{self.name}:{_short(f'{self.base} {self.digest}')}"


def _short(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:_HASH_DIGITS]


def read(name: str, base: str = BASE) -> Recipe:
    """Read the recipe in ``images/<name>``."""
    directory = IMAGES / name
    files = (path for path in sorted(directory.rglob("*")) if path.is_file() and path.suffix != ".pyc")
    return Recipe(name, base, tuple(File(str(path.relative_to(directory)), path.read_bytes()) for path in files))

"""Support for the real k3s: identify a binary and install it into a node image."""

from __future__ import annotations

import hashlib
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from drkit.common.errors import PreflightFailed, UsageError

BINARY_VARIABLE = "DRKIT_K3S_BINARY"
IMAGES_VARIABLE = "DRKIT_K3S_IMAGES"

BINARY = "usr/local/bin/k3s"
IMAGES = "var/lib/rancher/k3s/agent/images"
"""k3s imports images from here before it tries a registry (docs.k3s.io/installation/airgap)."""

SYSTEMD = "etc/systemd/system"
_DROP_IN_PATH = "var/lib/rancher/k3s/agent/etc/containerd/config-v3.toml.d/lab.toml"
_DROP_IN = """\
# Nested containerd cannot set an OOM score below the container's own.
version = 3

[plugins.'io.containerd.cri.v1.runtime']
  restrict_oom_score_adj = true
"""
"""Settings for containerd, which k3s reads since March 2026 (k3s #13680).

With an older release, the node's container needs the capability SYS_RESOURCE instead.
"""

_VERSION = re.compile(r"k3s version v\d+\.\d+\.\d+\S*( .*)?")


@dataclass(frozen=True)
class CustomK3s:
    """A user-supplied k3s binary, its optional air-gap image archive, and a digest of both."""

    binary: Path
    images: Path | None
    digest: str


def load_custom_k3s(binary: Path | None, images: Path | None) -> CustomK3s | None:
    """Hash the k3s files that the user supplied. Return None if there are none.

    Raises:
        UsageError: images were supplied without a binary.
        PreflightFailed: a file cannot be read.
    """
    if binary is None:
        if images is not None:
            raise UsageError("k3s images require a k3s binary", "pass the binary with --k3s PATH")
        return None

    files = [binary]
    if images is not None:
        files.append(images)

    content = hashlib.sha256()
    for path in files:
        try:
            with path.open("rb") as file:
                content.update(hashlib.file_digest(file, "sha256").digest())
        except OSError as error:
            raise PreflightFailed(
                f"{path} cannot be read: {error.strerror}", "pass the path of a readable file"
            ) from error

    return CustomK3s(binary, images, content.hexdigest()[:16])


def parse_version_line(output: str) -> str | None:
    """Return the version line in the output of ``k3s --version``, or None if the program is not k3s."""
    first_line = output.strip().partition("\n")[0].strip()
    return first_line if _VERSION.fullmatch(first_line) else None


def is_stand_in(version: str) -> bool:
    """Return whether a version line comes from drkit's stand-in."""
    return "stand-in" in version


def write_node_files(k3s: CustomK3s, units: Path, root: Path) -> None:
    """Write the k3s binary, its images and its support files below ``root``, which stands for ``/`` of a node.

    Args:
        units: the directory with the systemd units to install.
    """
    write_support_files(units, root)

    shutil.copyfile(k3s.binary, root / BINARY)
    (root / BINARY).chmod(0o755)

    if k3s.images is not None:
        shutil.copyfile(k3s.images, root / IMAGES / k3s.images.name)


def write_support_files(units: Path, root: Path) -> None:
    """Write below ``root`` what a node needs around any real k3s: units, ``kubectl`` and containerd's settings."""
    command = root / BINARY
    drop_in = root / _DROP_IN_PATH
    for directory in (command.parent, drop_in.parent, root / IMAGES, root / SYSTEMD):
        directory.mkdir(parents=True, exist_ok=True)

    command.with_name("kubectl").symlink_to("k3s")
    drop_in.write_text(_DROP_IN, encoding="utf-8")

    for unit in units.iterdir():
        shutil.copyfile(unit, root / SYSTEMD / unit.name)


def files_digest(k3s: CustomK3s | None, units: Path) -> str:
    """Return a digest of what ``write_node_files`` writes, or without ``k3s`` of the support files alone."""
    k3s_digest = k3s.digest if k3s else ""
    unit_texts = [unit.read_text(encoding="utf-8") for unit in sorted(units.iterdir())]

    parts = [k3s_digest, _DROP_IN, *unit_texts]
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]

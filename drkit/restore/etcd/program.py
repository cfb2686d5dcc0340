"""k3s's program on a machine: which version is there, and whether it will do."""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster.k3s import BINARY
from drkit.errors import PreflightFailed
from drkit.process import DeadlineExceeded
from drkit.restore.etcd.machine import UNITS

if TYPE_CHECKING:
    from drkit.cluster.node import Node
    from drkit.config.model import K3sInstallation
    from drkit.restore.etcd.values import Role

# Download first, then run: a pipe would hide a failed download. If the image ships the SELinux policy, as
# kube-hetzner's does, load that policy instead of installing the package again.
_INSTALL = f"""
script=$(mktemp) || exit 1
trap 'rm -f "$script"' EXIT
if [ -z "$1" ]; then cat >"$script"
elif command -v curl >/dev/null; then curl -sSfL --connect-timeout 20 --retry 3 -o "$script" "$1"
else wget -nv -T 20 -t 3 -O "$script" "$1"
fi || {{ echo "cannot download $1" >&2; exit 1; }}
policy=/usr/share/selinux/packages/k3s.pp
if [ -f "$policy" ]; then export INSTALL_K3S_SKIP_SELINUX_RPM=true; fi
sh "$script" </dev/null >&2 || {{ echo "the installer exited with status $?" >&2; exit 1; }}
if [ -f "$policy" ] && selinuxenabled; then semodule -i "$policy" && restorecon -i {BINARY} || exit 1; fi
k3s --version >&2
"""
_BLOCK = 256 * 1024
_SECONDS = 60.0
_INSTALL_SECONDS = 900.0
_LOOK = """
if command -v k3s >/dev/null; then k3s --version; fi
systemctl cat "$1.service" >/dev/null 2>&1 && echo "drkit: unit"
"""


def see_version(node: Node, role: Role, version: str) -> None:
    """Raise ``PreflightFailed`` if an incompatible k3s is installed, without changing anything."""
    _see_fits(node, _installed(node, role)[0], version)


def require_files(target: str, source: K3sInstallation) -> None:
    """Raise ``PreflightFailed`` if a configured local installer or binary is unreadable."""
    for key, path in (("installer", source.installer), ("binary", source.binary)):
        if isinstance(path, Path) and not (path.is_file() and os.access(path, os.R_OK)):
            raise PreflightFailed(
                f"clusters.{target}.k3s.{key}: cannot read {path}", "provide the file, or remove the setting"
            )


def install(node: Node, role: Role, version: str, source: K3sInstallation) -> None:
    """Install k3s and its systemd unit unless they are present. Do not start it.

    Args:
        version: as printed by ``k3s --version``. If empty, accept any installed version or install the latest stable.
        source: where the installer and the binary come from.

    Raises:
        PreflightFailed: an incompatible version is installed, or the installation failed.
    """
    installed, has_unit = _installed(node, role)
    if not installed or not has_unit:
        result = _run_installer(node, role, version, source)
        installed, has_unit = _installed(node, role)
        if result.status != 0 or not installed or not has_unit:
            reason = process.tail(result.stderr)
            raise PreflightFailed(f"{node.name}: k3s could not be installed: {reason}", _INSTALL_HINT)
    _see_fits(node, installed, version)


def _run_installer(node: Node, role: Role, version: str, source: K3sInstallation) -> process.Completed:
    variables = {"VERSION": version, "EXEC": role, "SKIP_START": "true", "SKIP_ENABLE": "true"}
    if source.mirror:
        variables["ARTIFACT_URL"] = source.mirror.rstrip("/")
    if source.binary:
        _upload(node, source.binary)
        variables["SKIP_DOWNLOAD"] = "true"
    url, script = ("", source.installer.read_bytes()) if isinstance(source.installer, Path) else (source.installer, b"")
    argv = ["env", *(f"INSTALL_K3S_{name}={value}" for name, value in variables.items()), "sh", "-c", _INSTALL]
    try:
        return node.run([*argv, "sh", url], stdin=script, deadline=_INSTALL_SECONDS)
    except DeadlineExceeded as error:
        raise PreflightFailed(f"{node.name}: {error}", _INSTALL_HINT) from error


def _upload(node: Node, binary: Path) -> None:
    with binary.open("rb") as file:
        digest, size = hashlib.file_digest(file, "sha256").hexdigest(), file.tell()
        file.seek(0)
        node.send(BINARY, iter(lambda: file.read(_BLOCK), b""), size=size, sha256=digest, mode=0o755)


def _see_fits(node: Node, there: str, version: str) -> None:
    if version and there and not fits(there, version):
        raise PreflightFailed(
            f"{node.name} has k3s {there}, but the backup is from {version}",
            f"install {version} on it, or uninstall k3s and let drkit install it",
        )


_INSTALL_HINT = (
    "by default the server must reach get.k3s.io and github.com (IPv4); other sources: installer, mirror or binary"
    " under clusters.NAME.k3s; then --resume"
)


def _installed(node: Node, role: Role) -> tuple[str, bool]:
    """Return the installed k3s version (empty if none) and whether its systemd unit exists."""
    result = node.run(["sh", "-c", _LOOK, "sh", UNITS[role]], deadline=_SECONDS)
    words = result.stdout.decode(errors="replace").split()
    version = next((word for word in words if re.match(r"v\d+\.\d+\.\d+", word)), "")
    return version, "drkit: unit" in result.stdout.decode(errors="replace")


def fits(there: str, wanted: str) -> bool:
    """Return whether ``installed`` can use a datastore of ``original``: same or newer patch, or next minor.

    Kubernetes, "Version Skew Policy": a control plane is upgraded one minor version at a time, and never downgraded.
    """
    matches = [re.match(r"v?(\d+)\.(\d+)\.(\d+)", version) for version in (there, wanted)]
    if None in matches:
        return there == wanted
    (major, minor, patch), (old_major, old_minor, old_patch) = (
        tuple(map(int, match.groups())) for match in matches if match
    )
    return major == old_major and (minor == old_minor + 1 or (minor == old_minor and patch >= old_patch))

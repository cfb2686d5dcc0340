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

# Downloaded first and run then: a pipe would hide a failed download. An image that brings the SELinux policy, as
# kube-hetzner's does, needs it loaded, and must not have the package installed again.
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
    """See that ``install`` would not refuse what is there; nothing is changed.

    Raises:
        PreflightFailed: another version is there.
    """
    _see_fits(node, _installed(node, role)[0], version)


def require_files(target: str, source: K3sInstallation) -> None:
    """Check that the user's own installer and binary can be read.

    Raises:
        PreflightFailed: one of them cannot.
    """
    for key, path in (("installer", source.installer), ("binary", source.binary)):
        if isinstance(path, Path) and not (path.is_file() and os.access(path, os.R_OK)):
            raise PreflightFailed(
                f"clusters.{target}.k3s.{key}: cannot read {path}", "put the file there, or remove the setting"
            )


def install(node: Node, role: Role, version: str, source: K3sInstallation) -> None:
    """See that k3s of this version is there, with a unit, and install it where it is not; it is not started.

    Args:
        node: the machine.
        role: what it is going to be.
        version: as ``k3s --version`` names it; a newer patch, or one minor version more, will do too. Where it is
            empty, whichever is there will do, and else the newest stable one is installed.
        source: where the installer and the binary come from.

    Raises:
        PreflightFailed: another version is there, or it cannot be installed.
    """
    there, unit = _installed(node, role)
    if not there or not unit:
        done = _run_installer(node, role, version, source)
        there, unit = _installed(node, role)
        if done.status != 0 or not there or not unit:
            reason = process.tail(done.stderr)
            raise PreflightFailed(f"{node.name}: k3s could not be installed: {reason}", _INSTALL_HINT)
    _see_fits(node, there, version)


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
            f"{node.name} has k3s {there}, and the cluster was on {version}",
            f"install {version} there, or remove k3s: it is then installed",
        )


_INSTALL_HINT = (
    "by default the server must reach get.k3s.io and github.com (IPv4); other sources: installer, mirror or binary"
    " under clusters.NAME.k3s; then --resume"
)


def _installed(node: Node, role: Role) -> tuple[str, bool]:
    """The version of k3s that is there, empty where there is none, and whether its unit is."""
    done = node.run(["sh", "-c", _LOOK, "sh", UNITS[role]], deadline=_SECONDS)
    words = done.stdout.decode(errors="replace").split()
    version = next((word for word in words if re.match(r"v\d+\.\d+\.\d+", word)), "")
    return version, "drkit: unit" in done.stdout.decode(errors="replace")


def fits(there: str, wanted: str) -> bool:
    """Whether a version can take over the datastore of another: the same or a newer patch, or the next minor. Pure.

    Kubernetes, "Version Skew Policy": a control plane is upgraded one minor version at a time, and never goes back.
    """
    numbers = [re.match(r"v?(\d+)\.(\d+)\.(\d+)", each) for each in (there, wanted)]
    if None in numbers:
        return there == wanted
    (major, minor, patch), (old_major, old_minor, old_patch) = (
        tuple(map(int, each.groups())) for each in numbers if each
    )
    return major == old_major and (minor == old_minor + 1 or (minor == old_minor and patch >= old_patch))

"""Upgrade k3s on a node as the system-upgrade-controller does: replace the binary, and restart the service.

``drkit rehearse --k3s`` does this on a rehearsal cluster, never in production. It calls ``stage_release`` on all nodes
first, and then ``start_release`` on one after the other while probes measure the outage.

k3s's install.sh is not used, because it would also rewrite the service's unit. The downloaded files are the same.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from pathlib import Path

from drkit.cluster.k3s import AGENT_UNIT, SERVER_UNIT, is_compatible
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import PreflightFailed, UsageError

_RELEASES_URL = "https://github.com/k3s-io/k3s/releases/download"
_VERSION = re.compile(r"v\d+\.\d+\.\d+(-\w+)?\+\w+")
"""Matches ``v1.35.0+k3s1`` and ``v1.35.0-rc1+k3s1``."""

_STAGED_BINARY = "/var/lib/k3s.rehearsed"
"""Where the new binary waits on a node, so that its download is no part of the measured upgrade."""
_STAGING_SECONDS = 900.0

# sed picks the binary's line from the list of checksums, and replaces its name with the staged path for sha256sum.
_DOWNLOAD_SCRIPT = """set -e
url=$1 staged=$2
get() { if command -v curl >/dev/null; then curl -sSfL --connect-timeout 20 "$1"; else wget -qO- -T 20 "$1"; fi; }
case $(uname -m) in aarch64) arch=arm64 name=k3s-arm64 ;; *) arch=amd64 name=k3s ;; esac
get "$url/$name" >"$staged"
get "$url/sha256sum-$arch.txt" | sed -n "s: $name\\$: $staged:p" | sha256sum -c >&2
chmod 755 "$staged"
"""

# A running binary cannot be overwritten, so it is replaced by a rename. restorecon gives it its SELinux label.
_REPLACE_SCRIPT = """set -e
staged=$1 unit=$2
program=$(readlink -f "$(command -v k3s)")
cp "$staged" "$program.new" && mv -f "$program.new" "$program"
if command -v restorecon >/dev/null; then restorecon -i "$program"; fi
systemctl restart "$unit" || { journalctl --unit "$unit" --lines 10 --output cat >&2; exit 1; }
"""


def parse_release(text: str) -> str | Path:
    """Return the version or the binary that ``--k3s`` names, or raise ``UsageError``."""
    if _VERSION.fullmatch(text):
        return text

    if not Path(text).is_file():
        raise UsageError(f"--k3s {text}: expected a version such as v1.35.0+k3s1, or a k3s binary on this machine")
    return Path(text)


def require_upgrade(version: str, current: Iterable[str]) -> None:
    """Raise ``PreflightFailed`` unless Kubernetes supports the step from each of the current versions."""
    unsupported = sorted(installed for installed in current if not is_compatible(version, installed))
    if unsupported:
        raise PreflightFailed(
            f"k3s {unsupported[0]} cannot be upgraded to {version}",
            "name a later patch release, or one of the next minor version",
        )


def stage_release(node: Node, release: str | Path, mirror: str | None) -> str:
    """Put the new binary on a node without starting it, and return its version.

    Args:
        release: a version for the node to download, or a binary on this machine.
        mirror: a URL to use instead of k3s's releases on GitHub.

    Raises:
        PreflightFailed: the download failed, or the binary does not run on the node.
    """
    if isinstance(release, Path):
        _upload(node, release)
    else:
        _download(node, release, mirror or _RELEASES_URL)

    result = node.run([_STAGED_BINARY, "--version"], deadline=_STAGING_SECONDS)
    version = _VERSION.search(result.stdout.decode(errors="replace"))
    if version is None:
        raise PreflightFailed(f"{release} does not run on {node.name}", "use k3s for the nodes' architecture")

    return version.group()


def _upload(node: Node, binary: Path) -> None:
    content = binary.read_bytes()
    checksum = hashlib.sha256(content).hexdigest()
    node.send(_STAGED_BINARY, [content], size=len(content), sha256=checksum, mode=0o755)


def _download(node: Node, version: str, releases_url: str) -> None:
    url = f"{releases_url.rstrip('/')}/{version}"

    result = node.run(["sh", "-c", _DOWNLOAD_SCRIPT, "sh", url, _STAGED_BINARY], deadline=_STAGING_SECONDS)
    if result.status != 0:
        raise PreflightFailed(
            f"{node.name}: cannot download {url}: {process.tail(result.stderr)}",
            "check the version, set targets.NAME.k3s.mirror, or name a binary on this machine",
        )


def start_release(node: Node, seconds: float, *, is_server: bool) -> str:
    """Restart k3s with the staged binary. Return why it did not start, or an empty string."""
    unit = SERVER_UNIT if is_server else AGENT_UNIT
    try:
        result = node.run(["sh", "-c", _REPLACE_SCRIPT, "sh", _STAGED_BINARY, unit], deadline=seconds)
    except process.DeadlineExceeded:
        return f"k3s did not start within {seconds:.0f} s"

    if result.status != 0:
        return f"k3s did not start: {process.tail(result.stderr)}"
    return ""

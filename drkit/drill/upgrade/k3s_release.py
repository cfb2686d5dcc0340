"""Upgrade k3s on a node as the system-upgrade-controller does: replace the binary, and restart the service.

The installer would also rewrite the service's unit. The release's files are those that k3s's install.sh downloads.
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

_RELEASES = "https://github.com/k3s-io/k3s/releases/download"
_VERSION = re.compile(r"v\d+\.\d+\.\d+(-\w+)?\+\w+")
_STAGED = "/var/lib/k3s.rehearsed"
_SECONDS = 900.0
_DOWNLOAD_SCRIPT = """set -e
get() { if command -v curl >/dev/null; then curl -sSfL --connect-timeout 20 "$1"; else wget -qO- -T 20 "$1"; fi; }
case $(uname -m) in aarch64) arch=arm64 name=k3s-arm64 ;; *) arch=amd64 name=k3s ;; esac
get "$1/$name" >"$2"
get "$1/sha256sum-$arch.txt" | sed -n "s: $name\\$: $2:p" | sha256sum -c >&2
chmod 755 "$2"
"""
_REPLACE_SCRIPT = """set -e
program=$(readlink -f "$(command -v k3s)")
cp "$1" "$program.new" && mv -f "$program.new" "$program"
if command -v restorecon >/dev/null; then restorecon -i "$program"; fi
systemctl restart "$2" || { journalctl --unit "$2" --lines 10 --output cat >&2; exit 1; }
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
    if unsupported := sorted(old for old in current if not is_compatible(version, old)):
        raise PreflightFailed(
            f"k3s {unsupported[0]} cannot be upgraded to {version}",
            "name a later patch release, or one of the next minor version",
        )


def stage_release(node: Node, release: str | Path, mirror: str | None) -> str:
    """Put the new binary on a node, and return its version. Raise ``PreflightFailed`` if it does not run there."""
    if isinstance(release, Path):
        content = release.read_bytes()
        node.send(_STAGED, [content], size=len(content), sha256=hashlib.sha256(content).hexdigest(), mode=0o755)
    else:
        url = f"{(mirror or _RELEASES).rstrip('/')}/{release}"
        result = node.run(["sh", "-c", _DOWNLOAD_SCRIPT, "sh", url, _STAGED], deadline=_SECONDS)
        if result.status:
            hint = "check the version, set targets.NAME.k3s.mirror, or name a binary on this machine"
            raise PreflightFailed(f"{node.name}: cannot download {url}: {process.tail(result.stderr)}", hint)
    version = _VERSION.search(node.run([_STAGED, "--version"], deadline=_SECONDS).stdout.decode(errors="replace"))
    if version is None:
        raise PreflightFailed(f"{release} does not run on {node.name}", "use k3s for the servers' architecture")
    return version[0]


def start_release(node: Node, seconds: float, *, is_server: bool) -> str:
    """Restart k3s with the staged binary. Return why it did not start, or an empty string."""
    argv = ["sh", "-c", _REPLACE_SCRIPT, "sh", _STAGED, SERVER_UNIT if is_server else AGENT_UNIT]
    try:
        result = node.run(argv, deadline=seconds)
    except process.DeadlineExceeded:
        return f"k3s did not start within {seconds:.0f} s"
    return f"k3s did not start: {process.tail(result.stderr)}" if result.status else ""

"""Bringing drkit's own Python and Borg (``cluster/node_runtime/``) to a node, which keeps them in a cache.

The node needs only a shell, the core utilities, find, flock, tar and gzip. A runtime appears under its name only after
it has run there once. The digests of its files are checked daily and after a reboot, and a damaged one is replaced.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakKeyDictionary

from drkit.cluster.node_runtime.archive import ARCHITECTURES, BUNDLED, VERSION, Archive, find_archive, write_archive
from drkit.cluster.node_runtime.debian_mirror import MIRROR_VARIABLE
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import process, stall_timer
from drkit.common.errors import SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.state import cache_dir
from drkit.common.text_format import printable_name, shorten

_log = logging.getLogger(__name__)

DIRECTORIES = ("/var/cache/drkit-runtime", "/var/lib/rancher/drkit-runtime", "/opt/drkit-runtime")
"""A node uses the first that is writable and not mounted with ``noexec``. k3s itself runs from /var/lib/rancher."""

_FIND_SECONDS = 120.0
_INSTALL_SECONDS = 900.0
_UNUSED_DAYS = 30
"""Another version's runtime stays this long after its last use: a second machine, or a long transfer, may need it."""

_INTACT = "intact"
_MISSING = "missing"
_NOT_ROOT = "the SSH user cannot become root"

# The file "checked" says on which day, and since which boot, the digests were right. Reading all files before each
# backup would cost as much as the backup of an unchanged volume.
_IS_INTACT = """
is_intact() (
    cd "$1" || exit
    now="$(date -u +%F) $(cat /proc/sys/kernel/random/boot_id)"
    [ "$(cat checked)" = "$now" ] || sha256sum -c SHA256SUMS || exit
    "$1/bin/python" -c '' || exit
    echo "$now" >checked
    exit 0
) >/dev/null 2>&1
"""

# Arguments: VERSION DIRECTORY…. Prints "MACHINE intact DIRECTORY" or "MACHINE missing DIRECTORY".
_FIND_SCRIPT = f"""
{_IS_INTACT}
version=$1 machine=$(uname -m)
shift
for parent; do
    is_intact "$parent/$version" || continue
    touch "$parent/$version"
    find "$parent" -mindepth 1 -maxdepth 1 ! -name "$version" -mtime +{_UNUSED_DAYS} -exec rm -rf {{}} +
    echo "$machine {_INTACT} $parent"
    exit
done

for program in sha256sum find flock tar gzip; do
    command -v "$program" >/dev/null || {{ echo "the program $program is missing" >&2; exit 1; }}
done

umask 022
for parent; do
    trial=$parent/.trial-$$
    (mkdir -p "$parent" && echo '#!/bin/sh' >"$trial" && chmod +x "$trial" && "$trial") 2>/dev/null
    status=$?
    rm -f "$trial" 2>/dev/null
    [ "$status" -ne 0 ] || {{ echo "$machine {_MISSING} $parent"; exit; }}
done
[ "$(id -u)" = 0 ] || {{ echo "{_NOT_ROOT}" >&2; exit 1; }}
echo "each of these is read-only, full or mounted with noexec: $*" >&2
exit 1
"""

# Arguments: DIRECTORY VERSION SHA256. The archive comes from stdin.
#
# Under the lock, no other process uses .new, so one that exists is left from an interruption. The trial run also writes
# Python's bytecode. With SELinux, all files inherit the label of the directory, in which they are created and stay.
_INSTALL_SCRIPT = f"""
{_IS_INTACT}
set -e
umask 022
cd "$1"
exec 9<.
flock 9
if is_intact "$1/$2"; then exit; fi

trap 'rm -rf .new' EXIT
rm -rf .new
mkdir -p .new/runtime
cat >.new/archive
echo "$3  .new/archive" | sha256sum -c >/dev/null 2>&1 || {{ echo 'it arrived with the wrong digest' >&2; exit 1; }}

tar -x -z -o -f .new/archive -C .new/runtime
"$1/.new/runtime/bin/python" -c 'import borg.archiver, ctypes, sqlite3'
rm -rf "./$2"
mv .new/runtime "./$2"
"""


@dataclass
class _KnownRuntime:
    """The interpreter on one node, once it was checked. Concurrent transfers wait for a single upload."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    python: str = ""


_known: WeakKeyDictionary[Node, _KnownRuntime] = WeakKeyDictionary()
_assembling = threading.Lock()


def ensure_python(node: Node) -> str:
    """Return the path of a Python with Borg on the node. If the node does not have it yet, send it first.

    Raises:
        SourceFailed: the runtime cannot be downloaded, or the node cannot store or run it.
    """
    if isinstance(node, LocalNode):
        return sys.executable

    known = _known.setdefault(node, _KnownRuntime())
    with stall_timer.own_deadline(), known.lock:
        if not known.python:
            known.python = f"{ensure_runtime(node, DIRECTORIES)}/{VERSION}/bin/python"
        return known.python


def ensure_runtime(node: Node, directories: Sequence[str]) -> str:
    """Return the one of the node's directories that has the runtime. Raises as ``ensure_python`` does."""
    answer = _run(node, _FIND_SCRIPT, VERSION, *directories, deadline=_FIND_SECONDS)

    match answer.split(maxsplit=2):
        case [_, state, directory] if state == _INTACT and directory in directories:
            return directory

        case [machine, _, directory] if machine in ARCHITECTURES and directory in directories:
            archive = _ensure_archive(ARCHITECTURES[machine])
            _log.info("sending Python and Borg to %s: %s has no intact runtime %s", node.name, directory, VERSION)

            arguments = (directory, VERSION, archive.sha256)
            _run(node, _INSTALL_SCRIPT, *arguments, stdin=archive.content, deadline=_INSTALL_SECONDS)
            return directory

        case _:
            problem = f"{node.name} is neither an amd64 nor an arm64 machine: {shorten(printable_name(answer))}"
            raise SourceFailed(problem, "run drkit on that node itself", final=True)


def _run(node: Node, script: str, *arguments: str, stdin: bytes = b"", deadline: float) -> str:
    problem = f"cannot put drkit's Python and Borg on {node.name}"
    try:
        result = node.run(["sh", "-c", script, "sh", *arguments], stdin=stdin, deadline=deadline)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{problem}: {error}", "check the node's load and the network", transient=True) from error

    if result.status != 0 and _NOT_ROOT in result.stderr:
        raise SourceFailed(f"{problem}: {_NOT_ROOT}", "give that user sudo without a password", final=True)
    if result.status != 0:
        hint = f"they need tar, gzip, and 60 MB in {DIRECTORIES[0]}; fix that on the node, and run it again"
        raise SourceFailed(f"{problem}: {process.tail(result.stderr)}", hint)

    return result.stdout.decode(errors="replace").strip()


def runtime_cache() -> Path:
    """Return the directory in which this machine keeps the archives that it has assembled."""
    return cache_dir() / "node-runtime"


def _ensure_archive(architecture: str) -> Archive:
    cache = runtime_cache()

    with _assembling:
        if archive := find_archive(BUNDLED, architecture) or find_archive(cache, architecture):
            return archive

        _log.info("downloading Python and Borg for %s nodes: %s does not have them", architecture, cache)
        try:
            return write_archive(cache, architecture)
        except SourceFailed as error:
            raise SourceFailed(
                f"cannot get Python and Borg for {architecture} nodes: {error.message}",
                f"set {MIRROR_VARIABLE} to the URL of a Debian mirror that this machine reaches; or copy {cache}"
                " from another machine with this version of drkit; or use drkit's image, which has them",
                transient=error.transient,
                final=error.final,
            ) from error

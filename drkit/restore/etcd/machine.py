"""Preparing a machine over SSH: claim it for a restore, install k3s, write its files, and start it.

Every function is idempotent, and progress is recorded on the machine in ``/etc/drkit``. k3s is only ever started
through systemd, so it keeps running if drkit is killed.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import archive, process
from drkit.cluster import k3s, kubeconfig
from drkit.errors import RestoreFailed, TargetNotEmpty
from drkit.masking import register
from drkit.process import DeadlineExceeded
from drkit.restore.etcd.values import File

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.cluster.kubeconfig import Access
    from drkit.cluster.node import Node
    from drkit.restore.etcd.rewrite import Rewritten
    from drkit.restore.etcd.values import Role

MARK = "/etc/drkit/restore.json"
"""Records which restore owns the machine: ``{"restore": "<id>"}``."""
OF_ITS_OWN = "/etc/drkit/restore-token"
"""Holds the token of a cluster with a fresh identity."""
UNITS: Mapping[Role, str] = {"server": k3s.SERVER_UNIT, "agent": k3s.AGENT_UNIT}
_SECONDS = 60.0
_START_SECONDS = 600.0

_RAN_BEFORE = """
    for path in "$3/server/db" "$3/server/tls" "$3/agent/client-ca.crt" /etc/rancher/node/password \\
        /etc/rancher/k3s/k3s.yaml; do
        if [ -e "$path" ]; then echo "$path" >&2; exit 3; fi
    done
"""
_SEE = f"""
if ! [ -e "$1" ]; then
    {_RAN_BEFORE}
    exit 0
fi
cat "$1"
"""
# ln fails if the name exists, so only one of two concurrent restores can claim the machine.
_MARK = f"""
umask 077
mkdir -p /etc/drkit || exit 1
if ! [ -e "$1" ]; then
    {_RAN_BEFORE}
    printf '%s' "$2" >"$1.$$" && sync "$1.$$" && ln "$1.$$" "$1" 2>/dev/null
    rm -f "$1.$$"
fi
cat "$1"
"""
_BEGIN_ANEW = """
umask 077
if ! [ -e "$1" ]; then
    head -c 24 /dev/urandom | od -An -v -tx1 | tr -d ' \\n' >"$1.$$" && sync "$1.$$" && mv "$1.$$" "$1" || exit 1
fi
cat "$1"
"""
_RAN = 3
PUT = "umask 022; cd / && tar -x -p -f - && sync && systemctl daemon-reload"
"""Reads the output of ``pack_files`` from stdin."""
_UNHOLD = """
[ -d "$1" ] || exit 0
find "$1/" -name '*.skip' -type f -exec sh -c '
    for file; do if [ "$(cat "$file")" = "$0" ]; then rm -f -- "$file" || exit 1; fi; done' "$2" {} +
"""
# k3s logs why it stops and then many lines about its shutdown.
_LOG = """
log() { journalctl --unit "$1" --since "@$2" --no-pager --output=cat; }
journalctl --sync
log "$@" | tail -n 40
log "$@" | grep -E 'level=fatal|^Error: |Shutdown request received|different token|authentication failed' | tail -n 4
"""


def shell(node: Node, script: str, *arguments: str, stdin: bytes = b"", deadline: float = _SECONDS) -> str:
    """Run a shell script on the node and return its output.

    Raises:
        RestoreFailed: the script failed or timed out.
        NodeUnreachable: the node does not respond.
    """
    try:
        result = node.run(["sh", "-c", script, "sh", *arguments], stdin=stdin, deadline=deadline)
    except DeadlineExceeded as error:
        raise RestoreFailed(f"{node.name}: {error}") from error
    if result.status != 0:
        raise RestoreFailed(f"{node.name}: {process.tail(result.stderr)}")
    return result.stdout.decode(errors="replace")


def mark(node: Node, restore: str) -> None:
    """Claim a machine for this restore.

    Raises:
        TargetNotEmpty: another restore owns the machine, or k3s has run on it before.
    """
    text = json.dumps({"restore": restore})
    result = node.run(["sh", "-c", _MARK, "sh", MARK, text, k3s.DATA_DIRECTORY], deadline=_SECONDS)
    _see_free(node, restore, result, "cannot write the restore marker")


def see_free(node: Node, restore: str) -> None:
    """Raise ``TargetNotEmpty`` if ``write_marker`` would reject the machine, without changing anything."""
    text = json.dumps({"restore": restore})
    result = node.run(["sh", "-c", _SEE, "sh", MARK, text, k3s.DATA_DIRECTORY], deadline=_SECONDS)
    if result.status != 0 or result.stdout:
        _see_free(node, restore, result, "cannot read the restore marker")


def _see_free(node: Node, restore: str, done: process.Completed, failed: str) -> None:
    if done.status == _RAN:
        raise TargetNotEmpty(
            f"{node.name}: k3s has run on this machine before ({process.tail(done.stderr)})",
            "use a clean machine, or uninstall k3s: k3s-uninstall.sh (on an agent: k3s-agent-uninstall.sh);"
            " rm /etc/rancher/node/password",
        )
    if done.status != 0:
        raise RestoreFailed(f"{node.name}: {failed}: {process.tail(done.stderr)}")
    if marked(done.stdout) != restore:
        raise TargetNotEmpty(
            f"{node.name} belongs to restore {marked(done.stdout) or '(unknown)'} ({MARK}), not to {restore}",
            "continue that restore with --resume, or use a clean machine: --destroy deletes servers that drkit created;"
            " reinstall your own servers yourself",
        )


def marked(content: bytes) -> str:
    """Return the restore id in a marker file, or an empty string if the file is invalid."""
    try:
        marker = json.loads(content)
    except ValueError:
        return ""
    return str(marker.get("restore", "")) if isinstance(marker, dict) else ""


def fresh_token(node: Node) -> str:
    """Generate a new cluster token on the first server, or return the one generated earlier."""
    return register(shell(node, _BEGIN_ANEW, OF_ITS_OWN).strip())


def see_mark(node: Node, restore: str) -> None:
    """Raise ``TargetNotEmpty`` unless this restore owns the machine."""
    owner = marked(node.read(MARK) or b"")
    if owner != restore:
        raise TargetNotEmpty(f"{node.name} does not belong to restore {restore} ({MARK}: {owner or 'missing'})")


def put_files(node: Node, found: Rewritten) -> None:
    """Write a node's configuration files, or raise ``RestoreFailed``."""
    files = {path: file for path, file in found.files.items() if file.overwrite or node.read(path) is None}
    shell(node, PUT, stdin=packed(files, [found.settings.server_directory]))


def put_own_credentials(node: Node, found: Rewritten) -> None:
    """Write the user's files in ``server/tls`` and ``server/cred`` again: restoring a datastore empties both."""
    emptied = tuple(f"{found.settings.server_directory}/{name}/" for name in ("tls", "cred"))
    if files := {path: file for path, file in found.files.items() if path.startswith(emptied)}:
        shell(node, PUT, stdin=packed(files))


def as_file(text: str) -> File:
    """Return the text as a file that only root can read."""
    return File(text.encode())


def packed(files: Mapping[str, File], private: Sequence[str] = ()) -> bytes:
    """Return a tar archive of files given by absolute path. The ``private`` directories get mode 0700."""
    blocks: list[bytes] = []
    writer = archive.Writer(blocks.append)
    for directory in private if any(path.startswith(tuple(private)) for path in files) else ():
        writer.add(archive.Entry(directory.strip("/"), archive.Kind.DIRECTORY, mode=0o700))
    for path in sorted(files):
        writer.add(archive.Entry(path.strip("/"), mode=files[path].mode), files[path].content)
    writer.close()
    return b"".join(blocks)


def enable(node: Node, role: Role) -> None:
    """Enable and start the k3s service without waiting for it, or raise ``RestoreFailed``."""
    unit = UNITS[role]
    shell(node, 'systemctl enable --quiet "$1" && systemctl start --no-block "$1"', unit)


def start(node: Node, unit: str, deadline: float = _START_SECONDS) -> None:
    """Start a systemd unit and wait until it is up.

    Raises:
        RestoreFailed: the unit did not start. The message includes its log.
    """
    since = shell(node, "date +%s").strip()
    try:
        result = node.run(["systemctl", "start", unit], deadline=deadline)
    except DeadlineExceeded:
        result = None
    if result is not None and result.status == 0:
        return
    output = log(node, unit, since)
    node.run(["systemctl", "stop", unit], deadline=_SECONDS)  # systemd would keep restarting it
    problem = "failed to start" if result is not None else f"did not start in {deadline:.0f} s"
    raise RestoreFailed(f"{node.name}: {unit} {problem}\n{output}")


def log(node: Node, unit: str, since: str = "0") -> str:
    """Return a unit's last log lines, then its fatal errors; ``since`` is a Unix time on the node's clock."""
    argv = ["sh", "-c", _LOG, "sh", unit, since]
    return process.tail(node.run(argv, deadline=_SECONDS).stdout.decode(errors="replace"))


def access(node: Node, path: str, server: str) -> Access:
    """Read a server's admin kubeconfig without writing it to the local disk.

    Args:
        server: the URL of the API as seen from this machine.

    Raises:
        RestoreFailed: the kubeconfig does not exist.
        ConfigurationError: the kubeconfig is invalid.
    """
    content = node.read(path)
    if content is None:
        raise RestoreFailed(f"{node.name}: {path} not found", "k3s server writes this file once its API is up")
    return kubeconfig.parse(Path(path), content, server)


def unhold(node: Node, settings: k3s.Settings, text: bytes) -> None:
    """Delete the ``.skip`` files that contain ``text``, so that k3s deploys the user's manifests."""
    shell(node, _UNHOLD, f"{settings.server_directory}/manifests", text.decode().strip())

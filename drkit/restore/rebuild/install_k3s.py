"""Preparing a machine over SSH: claim it for a restore, install k3s, write its files, and start it.

Every function is idempotent, and progress is recorded on the machine in ``/etc/drkit``. k3s is only ever started
through systemd, so it keeps running if drkit is killed.

A restore claims a machine by writing its id into a *marker* file. It cannot claim one on which k3s has run, and steps
that wipe data require the marker. So a wrong address in the configuration cannot destroy a live node.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel, ValidationError

from drkit.cluster import k3s
from drkit.cluster.k3s import BINARY, is_compatible
from drkit.cluster.nodes.base import Node
from drkit.common import process, state, tar
from drkit.common.errors import PreflightFailed, RestoreFailed, TargetNotEmpty
from drkit.common.process import DeadlineExceeded
from drkit.common.redaction import register_secret
from drkit.config.sections import K3sInstallation
from drkit.restore.rebuild.node_replacement import KERNEL_PARAMETERS_PATH
from drkit.restore.rebuild.rewrite_config import NodeSetup
from drkit.sources.k3s.file_archive import NodeFile
from drkit.steps.plan_contents import Role

MARKER_PATH = "/etc/drkit/restore.json"
"""Records which restore owns the machine: ``{"restore": "<id>"}``."""
NEW_TOKEN_PATH = "/etc/drkit/restore-token"  # noqa: S105 - not a secret
"""Holds the generated token of a cluster that is rebuilt from manifests, and so does not keep the old one."""
UNITS: Mapping[Role, str] = {"server": k3s.SERVER_UNIT, "agent": k3s.AGENT_UNIT}

_COMMAND_SECONDS = 60.0
_START_SECONDS = 600.0
_INSTALL_SECONDS = 900.0
_BLOCK_BYTES = 256 * 1024
_VERSION = re.compile(r"v\d+\.\d+\.\d+")
_INSTALL_HINT = (
    "by default the machine must reach get.k3s.io and github.com (IPv4); other sources: installer, mirror or binary"
    " under targets.NAME.k3s"
)

# The marker scripts print the marker that the machine has when they end.
# $1: the path of the marker, $2: the marker of this restore, $3: the data directory of k3s.
_K3S_RAN_STATUS = 3
_EXIT_IF_K3S_RAN = f"""
    for path in "$3/server/db" "$3/server/tls" "$3/agent/client-ca.crt" /etc/rancher/node/password \\
        /etc/rancher/k3s/k3s.yaml; do
        if [ -e "$path" ]; then echo "$path" >&2; exit {_K3S_RAN_STATUS}; fi
    done
"""
_READ_MARKER_SCRIPT = f"""
if ! [ -e "$1" ]; then
    {_EXIT_IF_K3S_RAN}
    exit 0
fi
cat "$1"
"""
# ln fails if the name exists, so only one of two concurrent restores can claim the machine.
_WRITE_MARKER_SCRIPT = f"""
umask 077
mkdir -p /etc/drkit || exit 1
if ! [ -e "$1" ]; then
    {_EXIT_IF_K3S_RAN}
    printf '%s' "$2" >"$1.$$" && sync "$1.$$" && ln "$1.$$" "$1" 2>/dev/null
    rm -f "$1.$$"
fi
cat "$1"
"""

# $1: the file that keeps the credential.
_GENERATE_CREDENTIAL_SCRIPT = """
umask 077
if ! [ -e "$1" ]; then
    head -c 24 /dev/urandom | od -An -v -tx1 | tr -d ' \\n' >"$1.$$" && sync "$1.$$" && mv "$1.$$" "$1" || exit 1
fi
cat "$1"
"""

UNPACK_SCRIPT = "umask 022; cd / && tar -x -p -f - && sync && systemctl daemon-reload"
"""Reads the output of ``pack_files`` from stdin."""

# $1: the directory to search, $2: the content of the files to remove.
_REMOVE_SKIP_FILES_SCRIPT = """
[ -d "$1" ] || exit 0
find "$1/" -name '*.skip' -type f -exec sh -c '
    for file; do if [ "$(cat "$file")" = "$0" ]; then rm -f -- "$file" || exit 1; fi; done' "$2" {} +
"""

# k3s logs why it stops, and then many lines about its shutdown. So the last lines alone may not have the reason.
# $1: the unit, $2: the Unix time from which to read.
_LOG_SCRIPT = """
log() { journalctl --unit "$1" --since "@$2" --no-pager --output=cat; }
journalctl --sync
log "$@" | tail -n 40
log "$@" | grep -E 'level=fatal|^Error: |Shutdown request received|different token|authentication failed' | tail -n 4
"""

FETCH_INSTALLER_SCRIPT = """
script=$(mktemp) || exit 1
trap 'rm -f "$script"' EXIT
if [ -z "$1" ]; then cat >"$script"
elif command -v curl >/dev/null; then curl -sSfL --connect-timeout 20 --retry 3 -o "$script" "$1"
else wget -nv -T 20 -t 3 -O "$script" "$1"
fi || { echo "cannot download $1" >&2; exit 1; }
"""
"""Writes the result of ``locate_installer`` to ``$script``. A pipe into the shell would hide a failed download."""

# If the image ships the SELinux policy, as kube-hetzner's does, load that instead of installing the package again.
_INSTALL_SCRIPT = f"""{FETCH_INSTALLER_SCRIPT}
policy=/usr/share/selinux/packages/k3s.pp
if [ -f "$policy" ]; then export INSTALL_K3S_SKIP_SELINUX_RPM=true; fi
sh "$script" </dev/null >&2 || {{ echo "the installer exited with status $?" >&2; exit 1; }}
if [ -f "$policy" ] && selinuxenabled; then semodule -i "$policy" && restorecon -i {BINARY} || exit 1; fi
k3s --version >&2
"""

# The installer's script ends the containers, which outlive k3s. $1: the unit of k3s.
_DISABLE_SCRIPT = """
[ -e /etc/rancher/node/password ] || exit 0
systemctl disable --quiet --now "$1" || exit 1
if command -v k3s-killall.sh >/dev/null; then k3s-killall.sh >/dev/null 2>&1; fi
! systemctl is-active --quiet "$1"
"""

_UNIT_FOUND = "drkit: unit"
# $1: the unit.
_DETECT_K3S_SCRIPT = f"""
if command -v k3s >/dev/null; then k3s --version; fi
systemctl cat "$1.service" >/dev/null 2>&1 && echo "{_UNIT_FOUND}"
"""

_log = logging.getLogger(__name__)

BLANK = "blank"
"""The state of a machine that has no k3s."""
_STATE_SECONDS = 30.0

# $1: the unit of k3s. A machine without the node's password was reinstalled. k3s-uninstall.sh leaves only that file.
_STATE_SCRIPT = """
has_k3s() { systemctl cat "$1" >/dev/null 2>&1 || [ -e /etc/rancher/k3s ] || [ -e /var/lib/kubelet ]; }

if [ -e /etc/rancher/node/password ] && has_k3s "$1"
then systemctl show --property=ActiveState --value "$1"
else echo blank
fi
"""


class Installer(NamedTuple):
    """The input of ``FETCH_INSTALLER_SCRIPT``: either a URL as its first argument, or a script as its stdin."""

    url: str = ""
    script: bytes = b""


class _InstalledK3s(NamedTuple):
    """What a machine has of k3s. ``version`` is empty if the program is missing."""

    version: str
    has_unit: bool

    @property
    def is_complete(self) -> bool:
        return bool(self.version) and self.has_unit


def run_script(node: Node, script: str, *arguments: str, stdin: bytes = b"", deadline: float = _COMMAND_SECONDS) -> str:
    """Run a shell script on the node, and return its stdout.

    Args:
        arguments: ``$1``, ``$2`` and so on. Other processes can read them, so secrets belong in ``stdin``.
        deadline: in seconds.

    Raises:
        RestoreFailed: the script failed or timed out.
        NodeUnreachable: the node does not respond.
    """
    try:
        result = node.run(["sh", "-c", script, "sh", *arguments], stdin=stdin, deadline=deadline)
    except DeadlineExceeded as error:
        raise RestoreFailed(f"{node.name}: {error}", _describe_script(node, script, arguments)) from error

    if result.status != 0:
        answer = process.tail(result.stderr) or f"exit status {result.status}"
        raise RestoreFailed(f"{node.name}: {answer}", _describe_script(node, script, arguments))
    return result.stdout.decode(errors="replace")


def _describe_script(node: Node, script: str, arguments: Sequence[str]) -> str:
    """Return a line that shows what has run. A script of several lines is saved on this machine for that."""
    if "\n" not in script and not arguments:
        return f"drkit ran on {node.name}: {script}"

    digest = hashlib.sha256(script.encode()).hexdigest()[:12]
    path = state.state_dir() / "failed-scripts" / f"{digest}.sh"
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.write_text(script)
    except OSError:
        return ""

    return f"drkit ran on {node.name}: {shlex.join(['sh', '-s', '--', *arguments])} <{path}"


def write_marker(node: Node, restore_id: str) -> None:
    """Claim a machine for this restore.

    Raises:
        TargetNotEmpty: another restore owns the machine, or k3s has run on it before.
    """
    result = _run_marker_script(node, _WRITE_MARKER_SCRIPT, restore_id)
    _check_marker_result(node, restore_id, result, "cannot write the restore marker")


def replace_marker(node: Node, restore_id: str) -> None:
    """Claim a node of the live cluster. Only a repair may do that, after it has kept the node's state."""
    write_private_files(node, {MARKER_PATH: _Marker(restore=restore_id).model_dump_json()})


def remove_marker(node: Node, restore_id: str) -> None:
    """Let a later restore claim a machine on which this one has not started k3s."""
    if parse_marker(node.read(MARKER_PATH) or b"") == restore_id:
        run_script(node, 'rm -f -- "$1"', MARKER_PATH)


def require_unclaimed(node: Node, restore_id: str) -> None:
    """Raise ``TargetNotEmpty`` if ``write_marker`` would reject the machine, without changing anything."""
    result = _run_marker_script(node, _READ_MARKER_SCRIPT, restore_id)

    is_unused = result.status == 0 and not result.stdout
    if not is_unused:
        _check_marker_result(node, restore_id, result, "cannot read the restore marker")


def require_marker(node: Node, restore_id: str) -> None:
    """Raise ``TargetNotEmpty`` unless this restore owns the machine."""
    owner = parse_marker(node.read(MARKER_PATH) or b"")
    if owner != restore_id:
        raise TargetNotEmpty(
            f"{node.name} does not belong to restore {restore_id} ({MARKER_PATH}: {owner or 'missing'})"
        )


class _Marker(BaseModel):
    """The content of ``MARKER_PATH``."""

    restore: str


def _run_marker_script(node: Node, script: str, restore_id: str) -> process.Completed:
    marker = json.dumps(_Marker(restore=restore_id).model_dump())
    return node.run(["sh", "-c", script, "sh", MARKER_PATH, marker, k3s.DATA_DIRECTORY], deadline=_COMMAND_SECONDS)


def _check_marker_result(node: Node, restore_id: str, result: process.Completed, failure: str) -> None:
    if result.status == _K3S_RAN_STATUS:
        raise TargetNotEmpty(
            f"{node.name}: k3s has run on this machine before ({process.tail(result.stderr)})",
            "use a clean machine, or uninstall k3s: k3s-uninstall.sh (on an agent: k3s-agent-uninstall.sh);"
            " rm /etc/rancher/node/password",
        )

    if result.status != 0:
        raise RestoreFailed(f"{node.name}: {failure}: {process.tail(result.stderr)}")

    owner = parse_marker(result.stdout)
    if owner != restore_id:
        raise TargetNotEmpty(
            f"{node.name} belongs to restore {owner or '(unknown)'} ({MARKER_PATH}), not to {restore_id}",
            "continue that restore with --resume, or use a clean machine:"
            " drkit restore teardown deletes machines that drkit created;"
            " reinstall your own machines yourself",
        )


def parse_marker(content: bytes) -> str:
    """Return the restore id in a marker file, or an empty string if the file is invalid."""
    try:
        return _Marker.model_validate_json(content).restore
    except ValidationError:
        return ""


def ensure_new_token(node: Node) -> str:
    """Generate a new cluster token on the first k3s server, or return the one generated earlier."""
    token = run_script(node, _GENERATE_CREDENTIAL_SCRIPT, NEW_TOKEN_PATH).strip()
    return register_secret(token)


def check_k3s_version(node: Node, role: Role, version: str) -> None:
    """Raise ``PreflightFailed`` if an incompatible k3s is installed, without changing anything."""
    _require_compatible(node, _detect_k3s(node, role).version, version)


def require_install_files(target: str, source: K3sInstallation) -> None:
    """Raise ``PreflightFailed`` if a configured local installer or binary is unreadable."""
    for key, path in (("installer", source.installer), ("binary", source.binary)):
        if isinstance(path, Path) and not (path.is_file() and os.access(path, os.R_OK)):
            raise PreflightFailed(
                f"targets.{target}.k3s.{key}: cannot read {path}", "provide the file, or remove the setting"
            )


def ensure_k3s(node: Node, role: Role, version: str, source: K3sInstallation) -> None:
    """Install k3s and its systemd unit unless they are present. Do not start it.

    Args:
        version: as printed by ``k3s --version``. If empty, accept any installed version or install the latest stable.
        source: where the installer and the binary come from.

    Raises:
        PreflightFailed: an incompatible version is installed, or the installation failed.
    """
    installed = _detect_k3s(node, role)
    if installed.is_complete:
        _log.info("not installing k3s on %s: it has %s", node.name, installed.version)
    else:
        result = _run_installer(node, role, version, source)
        installed = _detect_k3s(node, role)
        if result.status != 0 or not installed.is_complete:
            reason = process.tail(result.stderr)
            raise PreflightFailed(f"{node.name}: k3s could not be installed: {reason}", _INSTALL_HINT)

    _require_compatible(node, installed.version, version)


def locate_installer(installer: str | Path) -> Installer:
    """Read an installer that is a file on this machine. A URL is left for the node to download."""
    if isinstance(installer, Path):
        return Installer(script=installer.read_bytes())
    return Installer(url=installer)


def _run_installer(node: Node, role: Role, version: str, source: K3sInstallation) -> process.Completed:
    variables = {"VERSION": version, "EXEC": role, "SKIP_START": "true", "SKIP_ENABLE": "true"}
    if source.mirror:
        variables["ARTIFACT_URL"] = source.mirror.rstrip("/")
    if source.binary:
        _upload_binary(node, source.binary)
        variables["SKIP_DOWNLOAD"] = "true"

    installer = locate_installer(source.installer)
    environment = [f"INSTALL_K3S_{name}={value}" for name, value in variables.items()]
    argv = ["env", *environment, "sh", "-c", _INSTALL_SCRIPT, "sh", installer.url]

    try:
        return node.run(argv, stdin=installer.script, deadline=_INSTALL_SECONDS)
    except DeadlineExceeded as error:
        raise PreflightFailed(f"{node.name}: {error}", _INSTALL_HINT) from error


def _upload_binary(node: Node, binary: Path) -> None:
    with binary.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        size = file.tell()

        file.seek(0)
        blocks = iter(lambda: file.read(_BLOCK_BYTES), b"")
        node.send(BINARY, blocks, size=size, sha256=digest, mode=0o755)


def _require_compatible(node: Node, installed: str, version: str) -> None:
    if version and installed and not is_compatible(installed, version):
        raise PreflightFailed(
            f"{node.name} has k3s {installed}, but the backup is from {version}",
            f"install {version} on it, or uninstall k3s and let drkit install it",
        )


def _detect_k3s(node: Node, role: Role) -> _InstalledK3s:
    result = node.run(["sh", "-c", _DETECT_K3S_SCRIPT, "sh", UNITS[role]], deadline=_COMMAND_SECONDS)
    output = result.stdout.decode(errors="replace")

    version = next((word for word in output.split() if _VERSION.match(word)), "")
    return _InstalledK3s(version, has_unit=_UNIT_FOUND in output)


def write_node_files(node: Node, setup: NodeSetup) -> None:
    """Write a node's configuration files and prepare what its settings depend on, or raise ``RestoreFailed``."""
    files = {path: file for path, file in setup.files.items() if file.overwrite or node.read(path) is None}
    run_script(node, UNPACK_SCRIPT, stdin=pack_files(files, private=[setup.settings.server_directory]))

    # k3s creates only the default snapshot directory (pkg/etcd/snapshot.go, snapshotDir).
    if setup.settings.snapshot_directory.startswith("/"):
        run_script(node, 'mkdir -p -m 700 "$1"', setup.settings.snapshot_directory)

    if KERNEL_PARAMETERS_PATH in setup.files:
        run_script(node, 'sysctl -p "$1"', KERNEL_PARAMETERS_PATH)


def write_user_credentials(node: Node, setup: NodeSetup) -> None:
    """Write the user's files in ``server/tls`` and ``server/cred`` again: restoring a datastore empties both."""
    emptied_directories = tuple(f"{setup.settings.server_directory}/{name}/" for name in ("tls", "cred"))
    files = {path: file for path, file in setup.files.items() if path.startswith(emptied_directories)}
    if files:
        run_script(node, UNPACK_SCRIPT, stdin=pack_files(files))


def write_private_files(node: Node, texts: Mapping[str, str]) -> None:
    """Write text files, given by absolute path, that only root can read."""
    files = {path: NodeFile(text.encode()) for path, text in texts.items()}
    run_script(node, UNPACK_SCRIPT, stdin=pack_files(files))


def pack_files(files: Mapping[str, NodeFile], private: Sequence[str] = ()) -> bytes:
    """Return a tar archive of files given by absolute path, for ``UNPACK_SCRIPT``.

    Args:
        private: directories that get mode 0700. They are left out unless a file is in one of them.
    """
    blocks: list[bytes] = []
    writer = tar.TarWriter(blocks.append)

    if any(path.startswith(tuple(private)) for path in files):
        for directory in private:
            writer.add(tar.TarEntry(directory.strip("/"), tar.EntryType.DIRECTORY, mode=0o700))

    for path in sorted(files):
        writer.add(tar.TarEntry(path.strip("/"), mode=files[path].mode), files[path].content)

    writer.close()
    return b"".join(blocks)


def remove_skip_files(node: Node, settings: k3s.K3sSettings, text: bytes) -> None:
    """Delete the ``.skip`` files whose content is ``text``, so that k3s deploys the user's manifests."""
    run_script(node, _REMOVE_SKIP_FILES_SCRIPT, f"{settings.server_directory}/manifests", text.decode().strip())


def enable_k3s(node: Node, role: Role) -> None:
    """Enable and start the k3s service without waiting for it, or raise ``RestoreFailed``."""
    enable_unit(node, UNITS[role])


def read_k3s_state(node: Node, role: Role) -> str:
    """Return ``BLANK``, or the state of the unit of k3s, such as ``inactive``."""
    result = node.run(["sh", "-c", _STATE_SCRIPT, "sh", UNITS[role]], deadline=_STATE_SECONDS)
    return result.stdout.decode(errors="replace").strip()


def stop_k3s(node: Node, role: Role) -> None:
    """Stop k3s. Its pods keep running."""
    run_script(
        node, 'systemctl stop "$1" && { systemctl reset-failed "$1" || true; }', UNITS[role], deadline=_START_SECONDS
    )


def disable_k3s(node: Node, role: Role) -> None:
    """Stop k3s and its containers on a node that drkit cannot power off, and keep it from starting at the next boot."""
    run_script(node, _DISABLE_SCRIPT, UNITS[role], deadline=_START_SECONDS)


def enable_unit(node: Node, unit: str) -> None:
    """Enable and start a systemd unit without waiting for it, or raise ``RestoreFailed``."""
    run_script(node, 'systemctl enable --quiet "$1" && systemctl start --no-block "$1"', unit)


def start_unit(node: Node, unit: str, deadline: float = _START_SECONDS) -> None:
    """Start a systemd unit, and wait up to ``deadline`` seconds until it is up.

    Raises:
        RestoreFailed: the unit did not start, and was stopped again. The message includes its log.
    """
    since = run_script(node, "date +%s").strip()

    try:
        result = node.run(["systemctl", "start", unit], deadline=deadline)
    except DeadlineExceeded:
        problem = f"did not start in {deadline:.0f} s"
    else:
        if result.status == 0:
            return
        problem = "failed to start"

    unit_log = read_unit_log(node, unit, since)
    node.run(["systemctl", "stop", unit], deadline=_COMMAND_SECONDS)  # systemd would keep restarting it
    raise RestoreFailed(f"{node.name}: {unit} {problem}\n{unit_log}")


def read_unit_log(node: Node, unit: str, since: str = "0") -> str:
    """Return a unit's last log lines, then its fatal errors. ``since`` is a Unix time on the node's clock."""
    result = node.run(["sh", "-c", _LOG_SCRIPT, "sh", unit, since], deadline=_COMMAND_SECONDS)
    return process.tail(result.stdout.decode(errors="replace"))

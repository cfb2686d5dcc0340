"""The features of a host that are safe to recreate. Each has a test for a backup, and a setup.

Together they cover what the cloud-init of kube-hetzner does for the cluster (``cloudinit_runcmd_common`` in its
locals.tf). That of hetzner-k3s needs only the SSH port, the resolver's file and the local firewall, which other steps
restore. Every setup is idempotent, and raises ``RestoreFailed``.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import NamedTuple

from drkit.cluster.nodes.base import Node
from drkit.cluster.topology import RecordedHost
from drkit.restore.rebuild.install_k3s import UNPACK_SCRIPT, pack_files, run_script
from drkit.sources.k3s.file_archive import NodeFile
from drkit.sources.k3s.host import files

_SETUP_SECONDS = 900.0

# Arguments: PROGRAM, and its package for apt, dnf and zypper.
_INSTALL_SCRIPT = """
command -v "$1" >/dev/null && exit
if command -v apt-get >/dev/null; then
    export DEBIAN_FRONTEND=noninteractive
    apt-get -q update
    apt-get -q -y -o DPkg::Lock::Timeout=300 install --no-install-recommends "$2"
elif command -v dnf >/dev/null; then dnf -y install "$3"
elif command -v zypper >/dev/null; then zypper --non-interactive install "$4"
fi >&2
command -v "$1" >/dev/null || { echo "$1 is missing, and cannot be installed" >&2; exit 1; }
"""

# Arguments: PATH OWNER MODE.
_DIRECTORY_SCRIPT = '[ -d "$1" ] || { mkdir -p -- "$1" && chown -- "$2" "$1" && chmod -- "$3" "$1"; }'

# The modules come from stdin, as a tar. semodule reads the compressed form in which its store keeps them. One call
# installs them all, because they may depend on each other. The arguments are booleans, as NAME=VALUE.
_SELINUX_SCRIPT = """
set -e
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
tar -x -f - -C "$directory"
for name in $(semodule -l); do rm -f "$directory/$name.cil"; done
if [ "$(ls "$directory")" ]; then semodule -i "$directory"/*.cil; fi
if [ "$#" -gt 0 ]; then setsebool -P "$@"; fi
"""


class Package(NamedTuple):
    """A program, and the package that has it in each family of systems."""

    program: str
    apt: str
    dnf: str
    zypper: str


@dataclass(frozen=True, kw_only=True)
class NewHost:
    """A new machine, and what the backup has of the node that it is modeled on."""

    node: Node
    old: RecordedHost
    old_files: Mapping[str, NodeFile]
    inherits_identity: bool
    """Whether it replaces that node. Otherwise it is an additional machine, or one of a rehearsal."""
    replace_addresses: Callable[[str], str]
    nfs_directories: Sequence[str]
    """The paths of the static volumes that the old node has served."""

    def run(self, script: str, *arguments: str, stdin: bytes = b"") -> str:
        return run_script(self.node, script, *arguments, stdin=stdin, deadline=_SETUP_SECONDS)

    def has_program(self, program: str) -> bool:
        return bool(self.run('command -v "$1" || true', program))

    def install(self, package: Package) -> None:
        self.run(_INSTALL_SCRIPT, *package)

    def backed_up(self, *patterns: str) -> dict[str, NodeFile]:
        return {path: self.old_files[path] for path in files.matching(self.old_files, patterns)}

    def write(self, new_files: Mapping[str, NodeFile]) -> None:
        if new_files:
            self.run(UNPACK_SCRIPT, stdin=pack_files(new_files))


class Feature(ABC):
    """Something that a host provides for the cluster."""

    @abstractmethod
    def is_used(self, host: RecordedHost, paths: Collection[str]) -> bool:
        """Return whether an old node had the feature. ``paths`` are those of its backed-up regular files."""

    @abstractmethod
    def set_up(self, host: NewHost) -> None: ...


class _KernelSettings(Feature):
    def is_used(self, host: RecordedHost, paths: Collection[str]) -> bool:  # noqa: ARG002 - files show it
        return bool(files.matching(paths, files.KERNEL))

    def set_up(self, host: NewHost) -> None:
        # The image's own files fit its kernel better than those of the old one.
        backed_up = host.backed_up(*files.KERNEL)
        host.write({path: file for path, file in backed_up.items() if host.node.read(path) is None})

        # As at boot, a module or a parameter that this kernel does not have is no reason to stop.
        host.run("systemctl restart systemd-modules-load.service; systemctl restart systemd-sysctl.service; true")


class _Iscsi(Feature):
    """The records of old sessions are left out. With them, iscsid would log in while the old node may still write."""

    def is_used(self, host: RecordedHost, paths: Collection[str]) -> bool:  # noqa: ARG002 - Ubuntu always has the files
        return "iscsiadm" in host.get("storage_clients", ()) or "iscsid.service" in host.get("units", ())

    def set_up(self, host: NewHost) -> None:
        host.install(Package("iscsiadm", "open-iscsi", "iscsi-initiator-utils", "open-iscsi"))

        host.write(host.backed_up(*files.ISCSI))
        if host.inherits_identity:
            host.write(host.backed_up(files.ISCSI_NAME))

        host.run("systemctl try-restart multipathd.service; true")
        host.run("systemctl enable --quiet iscsid.service && systemctl restart iscsid.service")


@dataclass(frozen=True)
class _MountHelper(Feature):
    package: Package

    def is_used(self, host: RecordedHost, paths: Collection[str]) -> bool:  # noqa: ARG002 - it has no files
        return self.package.program in host.get("storage_clients", ())

    def set_up(self, host: NewHost) -> None:
        host.install(self.package)


class _NfsServer(Feature):
    def is_used(self, host: RecordedHost, paths: Collection[str]) -> bool:  # noqa: ARG002 - the file may be empty
        return bool(host.get("exports"))

    def set_up(self, host: NewHost) -> None:
        host.install(Package("exportfs", "nfs-kernel-server", "nfs-utils", "nfs-kernel-server"))

        exports = sorted(host.old["exports"], key=lambda export: export["path"])
        for export in exports:
            host.run(_DIRECTORY_SCRIPT, export["path"], export["owner"], export["mode"])

        # The load of a volume gives its directory the old owner and mode.
        for path in host.nfs_directories:
            if any(PurePosixPath(path).is_relative_to(export["path"]) for export in exports):
                host.run(_DIRECTORY_SCRIPT, path, "0:0", "777")

        for path, file in host.backed_up(*files.EXPORTS).items():
            with_new_clients = host.replace_addresses(file.content.decode(errors="surrogateescape"))
            host.write({path: replace(file, content=with_new_clients.encode(errors="surrogateescape"))})

        host.run("systemctl enable --quiet --now nfs-server.service && exportfs -r")


class _Selinux(Feature):
    def is_used(self, host: RecordedHost, paths: Collection[str]) -> bool:  # noqa: ARG002 - files show it
        return files.SELINUX_CONFIG in paths

    def set_up(self, host: NewHost) -> None:
        if not host.run("if selinuxenabled; then echo enabled; fi"):
            return

        config = host.old_files[files.SELINUX_CONFIG]
        if re.search(rb"^SELINUX=(permissive|disabled)", config.content, re.MULTILINE):
            host.write({files.SELINUX_CONFIG: config})
            host.run("setenforce 0")

        stored = host.backed_up(*files.SELINUX_MODULES)
        modules = {f"/{PurePosixPath(path).parent.name}.cil": file for path, file in stored.items()}

        booleans = []
        for file in host.backed_up(*files.SELINUX_BOOLEANS).values():
            booleans += re.findall(r"^\w+=[01]$", file.content.decode(errors="replace"), re.MULTILINE)

        host.run(_SELINUX_SCRIPT, *booleans, stdin=pack_files(modules))


class _Reboots(Feature):
    """Without these settings, all nodes with MicroOS reboot in the same night, and none is drained first."""

    def is_used(self, host: RecordedHost, paths: Collection[str]) -> bool:  # noqa: ARG002 - files show it
        return files.UPDATES in paths

    def set_up(self, host: NewHost) -> None:
        host.write(host.backed_up(files.UPDATES))
        if "units" not in host.old:
            return

        for unit in ("rebootmgr.service", "health-checker.service", "transactional-update.timer"):
            verb = "enable" if unit in host.old["units"] else "disable"
            host.run('if systemctl cat "$2" >/dev/null; then systemctl "$1" --quiet --now "$2"; fi', verb, unit)


class _NetworkManager(Feature):
    def is_used(self, host: RecordedHost, paths: Collection[str]) -> bool:  # noqa: ARG002 - files show it
        return bool(files.matching(paths, files.NETWORK_MANAGER))

    def set_up(self, host: NewHost) -> None:
        if host.has_program("nmcli"):
            host.write(host.backed_up(*files.NETWORK_MANAGER))
            host.run("systemctl try-reload-or-restart NetworkManager.service")


FEATURES: Mapping[str, Feature] = {
    "kernel settings": _KernelSettings(),
    "SELinux policy": _Selinux(),
    "reboot settings": _Reboots(),
    "NetworkManager settings": _NetworkManager(),
    "iSCSI": _Iscsi(),
    "NFS client": _MountHelper(Package("mount.nfs", "nfs-common", "nfs-utils", "nfs-client")),
    "SMB client": _MountHelper(Package("mount.cifs", "cifs-utils", "cifs-utils", "cifs-utils")),
    "NFS server": _NfsServer(),
}
"""By the name that the plan shows, in the order of their setup."""

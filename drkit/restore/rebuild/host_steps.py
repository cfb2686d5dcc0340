"""The steps that give a new machine what its old node had outside k3s, in the order in which they run."""

from __future__ import annotations

import hashlib
import logging
import math
import re
from pathlib import PurePosixPath

from drkit.cluster.topology import recorded_host
from drkit.common.errors import NodeUnreachable, PreflightFailed, ProviderFailed, RestoreFailed
from drkit.common.text_format import format_size, join_truncated, printable_name
from drkit.restore.rebuild.host_features import FEATURES, NewHost
from drkit.restore.rebuild.install_k3s import run_script
from drkit.restore.rebuild.node_replacement import address_replacer
from drkit.restore.rebuild.node_setups import MachineStep, NodeSetups
from drkit.sources.k3s.details import ServerFilesDetails
from drkit.sources.k3s.host import files
from drkit.sources.k3s.host.record import ENABLED_UNITS_SCRIPT
from drkit.sources.volumes.details import VolumeDetails
from drkit.steps.base import RestoreContext, StepCall, StepCategory
from drkit.target.host_setup import read_host_setup
from drkit.target.infrastructure import Infrastructure, connect_existing_machine
from drkit.target.machines import TargetMachines
from drkit.target.providers.hetzner.cloud_volumes import Disk
from drkit.target.providers.hetzner.provider import HetznerProvider

_log = logging.getLogger(__name__)

SETUP_LOG = "/var/log/drkit-host-setup.log"
_SETUP_SECONDS = 1800.0
_MOUNT_SECONDS = 180.0
_MIN_VOLUME_GIB = 10
_MAX_VOLUME_GIB = 10240
"""The sizes that Hetzner offers."""
_MAX_LISTED_UNITS = 20
_STARTS_K3S = re.compile(r"^[^#\n]*(K3S_URL|K3S_TOKEN|get\.k3s\.io|\bk3s +(agent|server)\b)", re.MULTILINE)

# Arguments: PATH.
_FREE_KIB_SCRIPT = """
path=$1
until [ -e "$path" ]; do path=$(dirname "$path"); done
df -P -k "$path" | { read -r _ && read -r _ _ _ free _ && echo "$free"; }
"""

# Arguments: DEVICE PATH ESCAPED-PATH TYPE. Hetzner has formatted the volume. drkit never formats a device.
_MOUNT_SCRIPT = """
set -e
until [ -b "$1" ]; do sleep 1; done
grep -qsF "$1 " /etc/fstab || printf '\\n%s %s %s discard,nofail,defaults 0 0\\n' "$1" "$3" "$4" >>/etc/fstab
mount "$2"
"""

# Arguments: NODE ROLE REHEARSAL. The script comes from stdin. Its output may contain secrets, and stays on the machine.
_RUN_SCRIPT = f"""
umask 077
script=/etc/drkit/host-setup
trap 'rm -f "$script"' EXIT
cat >"$script" && chmod 700 "$script" && : >>{SETUP_LOG} || exit 1
umask 022
DRKIT_NODE=$1 DRKIT_ROLE=$2 DRKIT_REHEARSAL=$3 "$script" </dev/null >>{SETUP_LOG} 2>&1 && exit
echo "host_setup exited with status $?; its output is in {SETUP_LOG}" >&2
exit 1
"""

# Status 2 means that cloud-init has finished with warnings. It runs only once, so a failure is reported only once.
_AWAIT_CLOUD_INIT_SCRIPT = """
[ ! -e /etc/drkit/cloud-init-failed ] || exit 0
cloud-init status --wait >/dev/null 2>&1
case $? in 0 | 2) exit 0 ;; esac
touch /etc/drkit/cloud-init-failed
echo 'cloud-init has failed; its output is in /var/log/cloud-init-output.log' >&2
exit 1
"""


class _MountStep(MachineStep):
    category = StepCategory.MACHINES

    path: str

    @property
    def subject(self) -> str:
        return f"{self.machine.name}:{self.path}"


class CreateDisk(_MountStep):
    """Replaces an extra disk of the old node by a new Hetzner volume. The backups of its volumes fill it later."""

    action = "disk"

    size: int
    """The bytes of the old device."""
    file_system: str

    @property
    def gibibytes(self) -> int:
        return min(max(math.ceil(self.size / 2**30), _MIN_VOLUME_GIB), _MAX_VOLUME_GIB)

    def describe(self) -> str:
        return f"create a Hetzner volume of {self.gibibytes} GB, and mount it"

    def is_skipped(self, context: RestoreContext) -> bool:
        """Let the user get past a volume that Hetzner refuses, as in a project at its limit."""
        return self.path in context.target.host_handled

    def run(self, call: StepCall) -> None:
        node = self.node(call)
        if run_script(node, 'mkdir -p "$1" && if mountpoint -q "$1"; then echo mounted; fi', self.path):
            return

        if run_script(node, 'ls -A "$1"', self.path):
            call.warn(
                f"{self.subject} stays on the system disk: a volume would hide the files that the image has there"
            )
            return

        infrastructure = call.context.shared(Infrastructure)
        provider = infrastructure.provider
        assert isinstance(provider, HetznerProvider)  # noqa: S101 - planned for no other provider

        server = call.context.shared(TargetMachines).created[self.machine.name].server
        disk = Disk(self.path, self.gibibytes, self.file_system)
        try:
            device = provider.ensure_disk(infrastructure.desired, server.name, disk)
        except ProviderFailed as error:
            error.add_hint(f"to do without it, add {self.path} to targets.{call.context.plan.target}.host_handled")
            raise

        escaped = re.sub(r"[ \t\n\\]", lambda match: f"\\{ord(match.group()):03o}", self.path)
        run_script(node, _MOUNT_SCRIPT, device, self.path, escaped, self.file_system, deadline=_MOUNT_SECONDS)


class CreateMountPoint(_MountStep):
    """Stands for an extra disk where drkit cannot order one. A disk that the user has mounted there is used."""

    action = "directory"
    title = "create the directory that was on an extra disk"
    previews_preflight = True

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Refuse an existing machine that has no room for the volumes, unless the user's script may add a disk."""
        if context.target.creates_machines or context.target.host_setup:
            return

        for step in context.plan.steps_of(cls):
            if step.id not in context.started:
                step.require_room(context)

    def require_room(self, context: RestoreContext) -> None:
        sources = [source for name, source in context.sources.items() if name not in context.request.give_up]
        volumes = [VolumeDetails.of(source) for source in sources if source.kind == "volumes"]
        on_node = [volume for volume in volumes if volume.node == self.machine.old_node]
        needed = sum(volume.bytes for volume in on_node if PurePosixPath(volume.path).is_relative_to(self.path))

        try:
            node = connect_existing_machine(context, self.machine.name)
            free = int(run_script(node, _FREE_KIB_SCRIPT, self.path)) * 1024
        except NodeUnreachable:
            _log.info("not measuring %s: a spare machine may be off until it is needed", self.subject)
            return

        if free < needed:
            raise PreflightFailed(
                f"{self.subject} has {format_size(free)} free, but its volumes have {format_size(needed)}",
                f"the old node had an extra disk there: mount one at {self.path}",
            )

    def run(self, call: StepCall) -> None:
        run_script(self.node(call), 'mkdir -p "$1"', self.path)


class RunHostSetup(MachineStep):
    """Runs the target's ``host_setup`` if it is a script. A cloud-config has been running since the first boot."""

    action = "host-setup"
    title = "run the target's host_setup"
    category = StepCategory.MACHINES
    previews_preflight = True

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Refuse a setup that is unreadable, or that may join the old cluster."""
        setting = f"targets.{context.plan.target}.host_setup"
        text = read_host_setup(context.plan.target, context.target).text
        hint = "keep only what prepares the host: drkit installs k3s, and joins the new cluster"

        if _STARTS_K3S.search(text):
            raise PreflightFailed(f"{setting} installs or starts k3s, which may join the old cluster", hint)

        # Installers compress their scripts, which hides them from that search. Secrets lose their last newline.
        digests = {hashlib.sha256(f"{text}{ending}".encode()).hexdigest() for ending in ("", "\n", "\n\n")}
        nodes = [ServerFilesDetails.of(source) for source in context.sources.values() if source.kind == "server-files"]
        for node in nodes:
            if node.files.get(files.USER_DATA.lstrip("/"), {}).get("sha256") in digests:
                raise PreflightFailed(
                    f"{setting} is the unchanged user data of {node.node}, which may join the old cluster",
                    f"{hint}; if there is nothing to remove, add a comment that says so",
                )

    def run(self, call: StepCall) -> None:
        context = call.context
        setup = read_host_setup(context.plan.target, context.target)
        rehearsal = "true" if context.policies.isolates_workloads else "false"
        node = self.node(call)

        try:
            if setup.cloud_config:
                run_script(node, _AWAIT_CLOUD_INIT_SCRIPT, deadline=_SETUP_SECONDS)
            elif setup.text:
                arguments = (self.machine.name, self.machine.role, rehearsal)
                run_script(node, _RUN_SCRIPT, *arguments, stdin=f"{setup.text}\n".encode(), deadline=_SETUP_SECONDS)
        except RestoreFailed as error:
            error.add_hint("complete the setup on that machine" if setup.cloud_config else "fix the script")
            raise


class SetUpHost(MachineStep):
    """Recreates the features of the old node. One that fails makes the restore partial, but does not stop it."""

    action = "host"
    category = StepCategory.MACHINES

    model: str
    """The old node: the one that the machine replaces, or else its template."""
    features: tuple[str, ...]

    def describe(self) -> str:
        return f"set up as on the old node: {', '.join(self.features)}"

    def run(self, call: StepCall) -> None:
        host = self._new_host(call)

        for name in self.features:
            try:
                FEATURES[name].set_up(host)
            except RestoreFailed as error:
                what = f"{name} on {self.machine.name}"
                call.context.reporter.warn(f"cannot set up {what}: {error.message}")
                call.partial(what, reason=error.message, retry="set it up on that machine by hand")

        enabled = host.run(ENABLED_UNITS_SCRIPT).split()
        missing = [unit for unit in host.old.get("units", ()) if unit not in enabled and not unit.startswith("k3s")]
        if missing:
            names = printable_name(join_truncated(missing, _MAX_LISTED_UNITS))
            call.note(f"enabled on {self.model}, but not on the new machine: {names}")

    def _new_host(self, call: StepCall) -> NewHost:
        context = call.context
        setups = context.shared(NodeSetups)
        volumes = context.topology.get("volumes", ())
        served = [volume for volume in volumes if volume.get("nfs_node") == self.model and not volume["dynamic"]]

        return NewHost(
            node=self.node(call),
            old=recorded_host(context.topology, self.model),
            old_files=setups.old_nodes()[self.machine.name].files,
            inherits_identity=context.plan.takes_over and self.model == self.machine.old_node,
            replace_addresses=address_replacer(setups.host_addresses()),
            nfs_directories=[volume["nfs_path"] for volume in served],
        )

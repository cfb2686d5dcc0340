"""Deciding what a rebuild does about each thing that an old node had outside k3s.

drkit recreates it if that is safe. Otherwise it is a *manual step*, which ``--plan`` and ``status`` name, until the
user lists it in the target's ``host_handled``. The machines of a provider for practice get nothing.
"""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping

from drkit.cluster import k3s
from drkit.cluster.topology import recorded_host
from drkit.common.text_format import join_truncated, printable_name
from drkit.restore.rebuild.host_features import FEATURES
from drkit.restore.rebuild.host_steps import CreateDisk, CreateMountPoint, RunHostSetup, SetUpHost
from drkit.restore.rebuild.vpn_steps import RestoreTailscale
from drkit.sources.k3s.details import ServerFilesDetails, source_node
from drkit.sources.k3s.host import files
from drkit.sources.volumes.outside_storage import local_disk_bytes
from drkit.steps.base import Step
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.target.infrastructure import HETZNER
from drkit.target.machines import target_ssh_settings
from drkit.target.providers.base import SSH_PORT
from drkit.target.providers.plugins import is_disposable

_RESTORED_SERVICE = re.compile(r"(k3s.*|sshd?(@.*)?|systemd-.+|drkit.*|etcd|rpcbind|rpc-statd|nfs-.+)\.service")
"""The listeners that come with every system, or that a rebuild sets up. Any other may be needed by a pod."""
_TAILSCALE = "tailscaled.service"
_EMPTY_FILE = hashlib.sha256().hexdigest()
_MAX_NAMES = 3
_MAX_HETZNER_VOLUMES = 16
"""How many volumes a Hetzner server can have."""


def plan_before_k3s(draft: PlanDraft, machine: PlannedMachine, marked: str) -> str:
    """Add the disks and the user's setup after the step ``marked``. Return the step after which k3s is installed."""
    mounts = [] if is_disposable(draft.target.provider) else list(_mount_steps(draft, machine))
    for mount in mounts:
        draft.warn(
            f"an extra disk was mounted at {mount.path}: only its backed-up volumes come back;"
            " if the disk has survived, it is left alone, and may have newer data"
        )

    steps: list[Step] = [*mounts]
    if draft.policies.isolates_workloads and draft.target.provider == HETZNER:
        steps = _with_local_path_disk(mounts, machine, local_disk_bytes(draft, machine.old_node))
    if draft.target.host_setup:
        steps.append(RunHostSetup(machine=machine))

    # One mount point may be inside another.
    previous = marked
    for step in steps:
        previous = draft.add(RestorePhase.NODES, step, previous)

    return previous


def _with_local_path_disk(
    mounts: list[CreateDisk | CreateMountPoint], machine: PlannedMachine, size: int
) -> list[Step]:
    """Add room for the volumes that a rehearsal gives to local-path. ``size`` is in bytes."""
    if not size:
        return [*mounts]

    path = f"{k3s.DATA_DIRECTORY}/storage"
    others = [mount for mount in mounts if mount.path != path]
    return [*others, CreateDisk(machine=machine, path=path, size=size, file_system="ext4")]


def plan_features(draft: PlanDraft, machine: PlannedMachine, file_source: str, *needs: str) -> list[str]:
    """Add the step that recreates the features of a machine's old node. Return its id, unless there are none.

    Args:
        file_source: the source with the files of the old node or of a template; empty if there is none.
    """
    model = source_node(file_source) or machine.old_node
    host = recorded_host(draft.topology, model)
    paths = _regular_files(draft, file_source)

    used = [name for name, feature in FEATURES.items() if feature.is_used(host, paths)]
    features = tuple(name for name in used if name not in draft.target.host_handled)
    if not features or is_disposable(draft.target.provider):
        return []

    return [draft.add(RestorePhase.NODES, SetUpHost(machine=machine, model=model, features=features), *needs)]


def plan_the_rest(draft: PlanDraft, file_sources: Mapping[PlannedMachine, str]) -> None:
    """Add what has to wait until the old nodes are off, the manual steps, and the notes about the hosts."""
    if is_disposable(draft.target.provider):
        return

    nodes_by_item: dict[tuple[str, str], list[str]] = defaultdict(list)
    for machine, source in file_sources.items():
        if _can_restore_tailscale(draft, machine, source) and draft.policies.succeeds_old_cluster:
            draft.add(RestorePhase.OLD_STORAGE, RestoreTailscale(machine=machine))

        for item in _not_recreated(draft, machine, source):
            nodes_by_item[item].append(machine.old_node)

    section = f"targets.{draft.request.target}"
    for (name, description), nodes in nodes_by_item.items():
        if name not in draft.target.host_handled:
            draft.require_by_hand(
                f"set up {printable_name(description)} as on {join_truncated(nodes, _MAX_NAMES)}",
                f"do it in {section}.host_setup if the cluster needs it;"
                f" then add {printable_name(name)} to {section}.host_handled",
            )

    _note_first_boot(draft, file_sources)


def _can_restore_tailscale(draft: PlanDraft, machine: PlannedMachine, file_source: str) -> bool:
    """Return whether the backup has the state of a Tailscale that ran on this very node, and not for k3s."""
    has_own_files = source_node(file_source) == machine.old_node
    has_state = has_own_files and files.TAILSCALE_STATE in _regular_files(draft, file_source)
    if not has_state or ServerFilesDetails.of(draft.sources[file_source]).uses_tailscale:
        return False

    # A move, or a repair, only stops k3s on an old machine whose power drkit does not control.
    may_still_run = (draft.policies.moves_live_cluster or draft.survey.repair) and draft.target.provider != HETZNER
    was_connected = bool(recorded_host(draft.topology, machine.old_node).get("tailnet_addresses"))
    return was_connected and not may_still_run and _TAILSCALE not in draft.target.host_handled


def _mount_steps(draft: PlanDraft, machine: PlannedMachine) -> Iterator[CreateDisk | CreateMountPoint]:
    mounts = recorded_host(draft.topology, machine.old_node).get("mounts", ())
    mounts = [mount for mount in mounts if mount["path"] not in draft.target.host_handled]

    for number, mount in enumerate(mounts, start=1):
        path = mount["path"]
        if draft.target.provider == HETZNER and mount["size"] and number <= _MAX_HETZNER_VOLUMES:
            file_system = "xfs" if mount["type"] == "xfs" else "ext4"  # Hetzner offers these two
            yield CreateDisk(machine=machine, path=path, size=mount["size"], file_system=file_system)
        else:
            yield CreateMountPoint(machine=machine, path=path)


def _not_recreated(draft: PlanDraft, machine: PlannedMachine, file_source: str) -> Iterator[tuple[str, str]]:
    """Yield the name for ``host_handled``, and a description."""
    if machine.old_node in draft.topology.get("missing", ()):
        yield machine.old_node, "the disks and services, which the backup could not inspect,"

    host = recorded_host(draft.topology, machine.old_node)
    uses_tailscale = bool(file_source) and ServerFilesDetails.of(draft.sources[file_source]).uses_tailscale
    gets_tailscale = uses_tailscale or _can_restore_tailscale(draft, machine, file_source)

    for listener in host.get("listeners", ()):
        unit = listener["name"]
        is_restored = _RESTORED_SERVICE.fullmatch(unit) or (unit == _TAILSCALE and gets_tailscale)
        if not is_restored:
            yield unit, f"{unit} (port {listener['port']})"

    for firewall in host.get("firewalls", ()):
        yield firewall, f"the firewall {firewall}"

    # An existing machine is measured before the restore. Whether a new system disk has enough room is unknown.
    for step in _mount_steps(draft, machine):
        if isinstance(step, CreateMountPoint) and draft.target.creates_machines:
            yield step.path, f"a disk for {step.path}"

    # The old cluster may still write to such a share, and a rehearsal must never do so.
    for path in host.get("network_mounts", ()):
        yield path, f"the network mount {path}"


def _note_first_boot(draft: PlanDraft, file_sources: Mapping[PlannedMachine, str]) -> None:
    ssh = target_ssh_settings(draft.target, draft.config.cluster.ssh)
    if draft.target.provider == HETZNER and ssh.port not in {None, SSH_PORT}:
        draft.note(f"sshd on the new machines listens on port {ssh.port}")

    with_user_data = [source for source in file_sources.values() if files.USER_DATA in _regular_files(draft, source)]
    if with_user_data:
        draft.note(
            "cloud-init's old user data is not run, because it may join the old cluster;"
            f" to read it: drkit extract {with_user_data[0]} --output DIR"
        )


def _regular_files(draft: PlanDraft, source: str) -> set[str]:
    """Return the absolute paths of a node's backed-up files that have any content."""
    if not source:
        return set()

    listing = ServerFilesDetails.of(draft.sources[source]).files
    return {f"/{path}" for path, entry in listing.items() if entry.get("sha256", _EMPTY_FILE) != _EMPTY_FILE}

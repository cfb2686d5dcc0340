"""How the machines of a finished restore are reached.

``drkit restore protect`` writes these settings to ``drkit.yaml``, and the rehearsal of an upgrade logs in with them.
They come from the restore's ``history``, the contents of its journal.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from drkit.cluster import host_keys
from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import NodeUnreachable
from drkit.config.model import Config
from drkit.config.sections import SshConfig
from drkit.restore.engine.request_checks import get_target
from drkit.steps.plan_contents import Role
from drkit.steps.restore_journal import RestoreHistory
from drkit.target.machines import CreatedMachine, target_ssh_settings


def list_machines(history: RestoreHistory, role: Role) -> list[dict[str, str]]:
    """Return the machines of a role as ``cluster.servers`` lists them: ``[{"name": …, "address": …}]``.

    The role ``etcd`` gives all members of an external etcd, including those that are also nodes.
    """
    all_machines = CreatedMachine.all_of(history)
    chosen = (
        history.plan.etcd_members if role == "etcd" else [machine for machine in all_machines if machine.role == role]
    )

    machines = (created for machine, created in all_machines.items() if machine in chosen)
    return [{"name": created.node.name, "address": created.server.address} for created in machines]


def write_host_keys(file: Path, config: Config, history: RestoreHistory) -> SshConfig:
    """Write a known_hosts file for the new machines, and return the login that uses it.

    The file keeps the existing entries, such as those of jump hosts. Entries for a new machine's addresses are
    replaced, because an old node may have had the same address.
    """
    target = config.live_target if history.plan.survey.refill else get_target(config, history.plan.target)
    old = config.cluster.ssh
    ssh = target_ssh_settings(target, old)
    port = ssh.port or host_keys.SSH_PORT

    keys: dict[str, tuple[str, ...]] = {}
    for created in CreatedMachine.all_of(history).values():
        server = created.server
        trusted = server.host_keys
        if not trusted:  # the user has provided the machine, so its keys are in the user's known_hosts
            known_keys = host_keys.trusted_host_keys(server.address, port, ssh.known_hosts)
            trusted = tuple(f"{key.kind} {key.key}" for key in known_keys)

        # A pod reaches an agent at the address that its Node reports.
        for address in (server.address, *server.public, *server.private, *created.node.addresses):
            keys[address] = trusted

    other_files = [old.known_hosts]
    if ssh.jump:
        other_files.append(ssh.known_hosts)
    host_keys.write_known_hosts(file, keys, port, others=other_files)

    return ssh.model_copy(update={"known_hosts": file})


def install_key_on_spares(config: Config, history: RestoreHistory, ssh: SshConfig) -> None:
    """Give drkit's key to machines that the owner has set up. The first backup reports those that are down."""
    target = config.targets.get(history.plan.target)
    if target and target.creates_machines:
        return

    for created in CreatedMachine.all_of(history).values():
        node = connect_node(created.server.name, created.server.address, ssh)
        if isinstance(node, SshNode):
            with suppress(NodeUnreachable):
                node.install_key()


def as_setting(value: object, file: Path) -> object:
    """Return a path as text, relative to ``drkit.yaml`` if it is below that directory. Leave other values alone."""
    if not isinstance(value, Path):
        return value
    if value.is_relative_to(file.parent):
        return str(value.relative_to(file.parent))
    return str(value)


def adoption_directory(file: Path, restore_id: str) -> Path:
    """Return the directory for the host keys and the kubeconfig that a restore adds to a configuration."""
    return file.parent / "restored" / f"{file.stem}-{restore_id}"

"""Point ``drkit.yaml`` at a restored cluster for ``drkit restore protect``, and back if that cluster is torn down.

Host keys and kubeconfig go into new files. One atomic write of ``drkit.yaml`` then switches to them and sets
``cluster.restored_by``, so the configuration is never half changed, and a second call keeps the user's later edits.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drkit.cluster.k3s import API_PORT
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.kubeconfig import API_SERVER_NAME, ApiAccess, load_kubeconfig, render_kubeconfig
from drkit.cluster.kube.restore_record import read_restore_id
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.nodes.inventory import connect_node, is_port_open
from drkit.common import state
from drkit.common.errors import DrkitError
from drkit.common.state_files import StateFile
from drkit.common.text_format import join_host_port
from drkit.config import loader
from drkit.config.cluster_identity import expected_uid
from drkit.config.model import Config
from drkit.config.references import KeyPath
from drkit.config.sections import Server, SshConfig
from drkit.restore.cutover.fencing import MovedTraffic
from drkit.restore.engine.new_machines import (
    adoption_directory,
    as_setting,
    install_key_on_spares,
    list_machines,
    write_host_keys,
)
from drkit.setup.adoption.moved_databases import follow_lost_databases
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.target_lock import lock_target
from drkit.target.machines import CreatedMachine, ip_family

_LOGIN_SECONDS = 30.0
_HTTPS_PORT = 443

_log = logging.getLogger(__name__)


def switch_config(file: Path, history: RestoreHistory) -> None:
    """Make the restore's nodes and databases those of the configuration, unless that was done before.

    Raises:
        NodeUnreachable: the first k3s server does not accept the login. ``drkit.yaml`` is unchanged.
    """
    with lock_target(history.plan.cluster, history.plan.target):
        config = loader.load_config(file)

        if config.cluster.restored_by == history.restore_id:
            _log.info("keeping the cluster's settings: they were switched to restore %s before", history.restore_id)
        elif CreatedMachine.all_of(history):  # empty if only databases were restored
            changes = _Switch(file, config, history).prepare()

            previous = loader.read_settings(loader.read_config_text(file), changes)
            previous["cluster", "uid"] = expected_uid(config.cluster) or None
            _previous_settings(file, history.restore_id).write(list(previous.items()))
            loader.update_config(file, changes)

        follow_lost_databases(file, history, adoption_directory(file, history.restore_id))


def revert_config(file: Path, restore_id: str) -> bool:
    """Point the configuration back at the cluster from before a restore. The entries of ``databases`` stay as they are.

    Returns:
        Whether anything was reverted. Nothing is, unless this restore is the one that the configuration has adopted.
    """
    file = file.resolve()
    previous = _previous_settings(file, restore_id).read()
    if not previous or loader.load_config(file).cluster.restored_by != restore_id:
        return False

    changes = dict(previous)
    # Each recovery point records restored_by, and the value that sorts last marks the current cluster. With the old
    # value, the next backups would count as those of a cluster that the restore has replaced.
    changes["cluster", "restored_by"] = f"{restore_id}-reverted"

    loader.update_config(file, changes)
    return True


def _previous_settings(file: Path, restore_id: str) -> StateFile[list[tuple[KeyPath, Any]]]:
    """Return the record of each changed setting with its earlier value, which is None if it was not set."""
    path = adoption_directory(file, restore_id) / "previous.json"
    return StateFile(path, list[tuple[KeyPath, Any]], default=[])


class _Switch:
    """Works out the settings for the new cluster, given the ``config`` of the old one."""

    def __init__(self, file: Path, config: Config, history: RestoreHistory) -> None:
        self._file = file
        self._config = config
        self._history = history

        self._directory = adoption_directory(file, history.restore_id)
        self._machines = CreatedMachine.all_of(history)
        self._first_server = next(iter(self._machines.values())).server

    def prepare(self) -> dict[KeyPath, Any]:
        """Write the new files, test the login, and return the changes to ``drkit.yaml``. None removes a setting."""
        ssh = write_host_keys(self._directory / "known_hosts", self._config, self._history)
        install_key_on_spares(self._config, self._history, ssh)

        node = connect_node(self._first_server.name, self._first_server.address, ssh)
        node.run(["true"], deadline=_LOGIN_SECONDS)

        login = {key: as_setting(value, self._file) for key, value in ssh if value is not None}
        changes: dict[KeyPath, Any] = {
            ("cluster", "servers"): list_machines(self._history, "server"),
            # Agents are listed although the API knows them. It reports their addresses in the private network, and the
            # machine that runs drkit after a disaster is rarely inside that network.
            ("cluster", "agents"): list_machines(self._history, "agent") or None,
            ("cluster", "etcd"): list_machines(self._history, "etcd") or None,
            ("cluster", "ssh"): login,
            ("cluster", "kubeconfig"): as_setting(self._choose_kubeconfig(ssh), self._file),
            ("cluster", "restored_by"): self._history.restore_id,
            ("cluster", "uid"): None,  # the adoption asks the new cluster next
        }

        for name in self._targets_for_live_cluster():
            changes["targets", name, "servers"] = list_machines(self._history, "server")
            changes["targets", name, "agents"] = list_machines(self._history, "agent")
            changes["targets", name, "ssh"] = login

        return changes | self._drill_changes()

    def _choose_kubeconfig(self, ssh: SshConfig) -> Path | str | None:
        """Return the new ``cluster.kubeconfig``.

        The old account is kept if the new cluster accepts it, because it may have fewer rights than the admin's.
        The last resort is ``ssh``, which stands for the admin's account on a k3s server.
        """
        old_kubeconfig = self._config.cluster.kubeconfig
        if not isinstance(old_kubeconfig, Path):  # None, "ssh" or "in-cluster": none of them names an old address
            return old_kubeconfig

        with suppress(DrkitError):
            access = load_kubeconfig(old_kubeconfig)
            if self._reaches_new_cluster(access):
                _log.info("keeping the kubeconfig %s: it reaches the new cluster", old_kubeconfig)
                return old_kubeconfig

            if ssh.jump:
                _log.info("not trying the old account at the new address: the nodes are behind a jump host")
            elif new_kubeconfig := self._write_kubeconfig_for_new_address(access):
                return new_kubeconfig

        return "ssh"

    def _write_kubeconfig_for_new_address(self, old_access: ApiAccess) -> Path | None:
        """Try the old account on the first k3s server, at the old and the default port. Return None if both fail."""
        ports = [urlsplit(old_access.server).port or API_PORT]
        if API_PORT not in ports:
            ports.append(API_PORT)

        file = self._directory / "kubeconfig"
        for port in ports:
            url = f"https://{join_host_port(self._first_server.address, port)}"
            access = replace(old_access, server=url, server_name=API_SERVER_NAME)
            state.write_durably(file, render_kubeconfig(access))

            if self._reaches_new_cluster(load_kubeconfig(file)):
                return file
            file.unlink()

        return None

    def _reaches_new_cluster(self, access: ApiAccess) -> bool:
        """Ask the API server which restore has built it. TLS proves nothing: the old cluster may have the same CA."""
        url = urlsplit(access.server)
        with suppress(DrkitError):
            if is_port_open(url.hostname or "", url.port or _HTTPS_PORT):
                api = connect(access, FAIL_FAST_LIMITS)
                return read_restore_id(api) == self._history.restore_id

        return False

    def _successors(self) -> dict[str, str]:
        """Return, for each name and address of an old node, the address of the node that replaces it."""
        configured_addresses = {server.name: server.address for server in self._config.cluster.servers}

        successors = {}
        for machine, created in self._machines.items():
            old_hosts = (machine.old_node, configured_addresses.get(machine.old_node), *created.old_addresses)
            for old_host in old_hosts:
                if old_host:
                    successors[old_host] = created.server.address

        return successors

    def _targets_for_live_cluster(self) -> Iterator[str]:
        """Yield the other targets in the file whose k3s servers are all old nodes. These move with the cluster."""
        old_hosts = set(self._successors())
        old_hosts.update(server.address or server.name for server in self._config.cluster.servers)

        section = ("targets",)
        written_settings = loader.read_settings(loader.read_config_text(self._file), [section])
        written_targets = written_settings[section] or {}

        for name in written_targets:
            target = self._config.targets[name]
            if target.creates_machines or name == self._history.plan.target:
                continue

            addresses = {server.address for server in target.servers if isinstance(server, Server)}
            if addresses and addresses <= old_hosts:
                _log.info("pointing target %s at the new nodes: it names the old ones", name)
                yield name

    def _drill_changes(self) -> dict[KeyPath, Any]:
        """Return new values for the machine that reverts faults, and for the address to which drills send probes."""
        drills = self._config.drills
        successors = self._successors()
        changes: dict[KeyPath, Any] = {}

        if new_watchdog := successors.get(drills.watchdog or ""):
            changes["drills", "watchdog"] = new_watchdog

        # Only an IP address is replaced, never a host name.
        entry_addresses = self._entry_addresses()
        if drills.address and ip_family(drills.address) and drills.address not in entry_addresses:
            fallback = entry_addresses[0] if entry_addresses else drills.address
            changes["drills", "address"] = successors.get(drills.address) or fallback

        return changes

    def _entry_addresses(self) -> list[str]:
        """Return the addresses at which users reach the new cluster."""
        addresses: list[str] = []
        for result in self._history.results.values():
            if isinstance(result, MovedTraffic):
                addresses.extend(result.addresses)
        return addresses

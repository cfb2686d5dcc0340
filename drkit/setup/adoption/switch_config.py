"""Point ``drkit.yaml`` at a restored cluster, and back.

Host keys and kubeconfig go into new files. One atomic write of ``drkit.yaml`` then switches to them and sets
``cluster.restored_by``, so the configuration is never half changed, and a second call keeps the user's later edits.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drkit.cluster.k3s import API_PORT
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.kubeconfig import ApiAccess, load_kubeconfig
from drkit.cluster.kube.restore_record import read_restore_id
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.nodes.inventory import connect_node, is_port_open
from drkit.common import state
from drkit.common.errors import DrkitError
from drkit.common.state_files import StateFile
from drkit.common.text_format import join_host_port
from drkit.config import loader
from drkit.config.model import Config
from drkit.config.references import KeyPath
from drkit.config.sections import Server, SshConfig
from drkit.restore.fencing import MovedTraffic
from drkit.restore.new_machines import list_hosts, write_host_keys
from drkit.setup.adoption.moved_databases import follow_lost_databases
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.target_lock import lock_target
from drkit.target.machines import CreatedMachine, ip_family

_LOGIN_SECONDS = 30.0


def switch_config(file: Path, history: RestoreHistory) -> None:
    """Make the restore's servers those of the configuration, unless that was done before.

    Raises:
        NodeUnreachable: the first server does not accept the login. ``drkit.yaml`` is unchanged.
    """
    with lock_target(history.plan.target):
        config = loader.load_config(file)
        if history.plan.machines and config.cluster.restored_by != history.restore_id:
            changes = _Switch(file, config, history).prepare()
            before = loader.read_settings(loader.read_config_text(file), changes)
            _previous_settings(file, history.restore_id).write(list(before.items()))
            loader.update_config(file, changes)
        follow_lost_databases(file, history, _directory(file, history.restore_id))


def revert_config(file: Path, restore_id: str) -> bool:
    """Revert the settings that the adoption of a restore has changed, and return whether there were any."""
    file = file.resolve()
    previous = _previous_settings(file, restore_id).read()
    if not previous or loader.load_config(file).cluster.restored_by != restore_id:
        return False
    # This sorts after the restore's id, so that the next backups count as those of the current cluster.
    loader.update_config(file, dict(previous) | {("cluster", "restored_by"): f"{restore_id}-reverted"})
    return True


def _directory(file: Path, restore_id: str) -> Path:
    return file.parent / "adopted" / f"{file.stem}-{restore_id}"


def _previous_settings(file: Path, restore_id: str) -> StateFile[list[tuple[KeyPath, Any]]]:
    return StateFile(_directory(file, restore_id) / "previous.json", list[tuple[KeyPath, Any]], default=[])


class _Switch:
    def __init__(self, file: Path, config: Config, history: RestoreHistory) -> None:
        self._file = file
        self._config = config
        self._history = history
        self._directory = _directory(file, history.restore_id)
        self._machines = CreatedMachine.all_of(history)
        self._first = next(iter(self._machines.values())).server

    def prepare(self) -> dict[KeyPath, Any]:
        """Write the new files, and return the changes to ``drkit.yaml``."""
        ssh = write_host_keys(self._directory / "known_hosts", self._config, self._history)
        connect_node(self._first.name, self._first.address, ssh).run(["true"], deadline=_LOGIN_SECONDS)
        login = {key: self._setting(value) for key, value in ssh if value is not None}
        changes: dict[KeyPath, Any] = {
            ("cluster", "servers"): list_hosts(self._history, "server"),
            # A new machine is rarely inside the private network, whose addresses the Nodes report.
            ("cluster", "agents"): list_hosts(self._history, "agent") or None,
            ("cluster", "etcd"): list_hosts(self._history, "etcd") or None,
            ("cluster", "ssh"): login,
            ("cluster", "kubeconfig"): self._setting(self._choose_kubeconfig(ssh)),
            ("cluster", "restored_by"): self._history.restore_id,
        }
        for name in self._live_targets():
            settings = {
                "servers": list_hosts(self._history, "server"),
                "agents": list_hosts(self._history, "agent"),
                "ssh": login,
            }
            changes |= {("targets", name, key): value for key, value in settings.items()}
        return changes | dict(self._drill_settings())

    def _setting(self, value: object) -> object:
        if not isinstance(value, Path):
            return value
        return str(value.relative_to(self._file.parent) if value.is_relative_to(self._file.parent) else value)

    def _choose_kubeconfig(self, ssh: SshConfig) -> Path | str | None:
        """Keep the old account if the new cluster accepts it, because it may have fewer rights than the admin's."""
        old = self._config.cluster.kubeconfig
        if not isinstance(old, Path):
            return old
        with suppress(DrkitError):
            access = load_kubeconfig(old)
            if self._reaches_new_cluster(access):
                return old
            for port in () if ssh.jump else dict.fromkeys((urlsplit(access.server).port or API_PORT, API_PORT)):
                # Every API server's certificate has this name, but not always the public address.
                url = f"https://{join_host_port(self._first.address, port)}"
                file = self._directory / "kubeconfig"
                state.write_durably(file, _render_kubeconfig(replace(access, server=url, server_name="kubernetes")))
                if self._reaches_new_cluster(load_kubeconfig(file)):
                    return file
                file.unlink()
        return "ssh"

    def _reaches_new_cluster(self, access: ApiAccess) -> bool:
        """TLS is not enough: the old cluster may answer, with the same CA."""
        url = urlsplit(access.server)
        with suppress(DrkitError):
            if is_port_open(url.hostname or "", url.port or 443):
                return read_restore_id(connect(access, FAIL_FAST_LIMITS)) == self._history.restore_id
        return False

    def _successors(self) -> dict[str, str]:
        """Return the new address for each name and address of an old node."""
        configured = {server.name: server.address for server in self._config.cluster.servers}
        return {
            old: created.server.address
            for machine, created in self._machines.items()
            for old in (machine.old_node, configured.get(machine.old_node), *created.old_addresses)
            if old
        }

    def _live_targets(self) -> Iterator[str]:
        """Yield the targets in the file that stand for the cluster itself."""
        old = {*self._successors(), *(server.address or server.name for server in self._config.cluster.servers)}
        written = loader.read_settings(loader.read_config_text(self._file), [("targets",)])[("targets",)] or {}
        for name in written:
            target = self._config.targets[name]
            addresses = {server.address for server in target.servers if isinstance(server, Server)}
            if addresses and addresses <= old and not target.creates_servers and name != self._history.plan.target:
                yield name

    def _drill_settings(self) -> Iterator[tuple[KeyPath, str]]:
        drills = self._config.drills
        successors = self._successors()
        if watchdog := successors.get(drills.watchdog or ""):
            yield ("drills", "watchdog"), watchdog
        results = (result for result in self._history.results.values() if isinstance(result, MovedTraffic))
        entries = [address for result in results for address in result.addresses]
        if drills.address and ip_family(drills.address) and drills.address not in entries:
            yield ("drills", "address"), successors.get(drills.address) or next(iter(entries), drills.address)


def _render_kubeconfig(access: ApiAccess) -> str:
    def encode(pem: bytes) -> str:
        return base64.b64encode(pem).decode()

    cluster = {
        "server": access.server,
        "tls-server-name": access.server_name,
        "certificate-authority-data": encode(access.authority),
    }
    user = {
        "client-certificate-data": encode(access.credentials.certificate),
        "client-key-data": encode(access.credentials.key),
        "token": access.credentials.token,
        "tokenFile": str(access.credentials.token_file or ""),
    }
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "drkit",
        "contexts": [{"name": "drkit", "context": {"cluster": "drkit", "user": "drkit"}}],
        "clusters": [{"name": "drkit", "cluster": cluster}],
        "users": [{"name": "drkit", "user": {key: value for key, value in user.items() if value}}],
    }
    return json.dumps(document, indent=2) + "\n"

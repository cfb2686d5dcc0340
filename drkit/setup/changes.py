"""All that a setup adds to the user's systems. ``drkit init`` announces this list, and ``drkit uninstall`` reverts it.

It follows from the configuration, so a machine that was set up with the recovery key gets the same one.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum, auto
from pathlib import Path
from typing import ClassVar

from drkit.backup.close_ssh_firewalls import OpenFirewall, close_firewall
from drkit.backup.recovery_key.addresses import account_of
from drkit.cluster import lease
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.nodes.owner_keys import KEY_COMMENT
from drkit.common import process, state
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.text_format import join_truncated
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.config.sections import Database, VaultConfig, source_prefix
from drkit.restore.rehearsal.removal import list_rehearsals, stop_rehearsals
from drkit.service.schedule.install_service import (
    can_install_service,
    choose_unit_name,
    is_service_installed,
    remove_service,
)
from drkit.service.schedule.job_records import lock_name
from drkit.setup.node_key import Machine, list_jump_hosts, list_machines
from drkit.setup.uninstall.clean_cluster import StillAtWork, clean_cluster, uninstall_chart
from drkit.setup.uninstall.remove_access import clean_machine, remove_vault_keys
from drkit.sources.postgres.wal.drop_slots import end_archiving
from drkit.sources.postgres.wal.enable import DEFAULT_LIMIT, SLOT_LIMIT, remove_slot_limit
from drkit.sources.postgres.wal.streams import WalStream, configured_streams
from drkit.vault.points.archive_names import slug
from drkit.vault.site import Site

_NAMES_SHOWN = 5


class SetupRecord(Value):
    """What ``drkit init`` has done, as far as the configuration does not show it."""

    announced: list[str] = []
    """The ``id`` of each change to which the user has agreed."""
    slot_limits: list[Database] = []
    """The PostgreSQL servers that had no limit for their replication slots."""
    has_snapshots: bool = False
    removed: list[str] = []
    """The ``id`` of each login that an unfinished ``drkit uninstall`` has removed."""
    may_delete_files: bool = False
    """Whether it has removed the rest too, and has tested the recovery key."""


def setup_record(config: Config) -> StateFile[SetupRecord]:
    """Return the file with the setup's record."""
    path = state.state_dir() / "init" / f"{slug(config.cluster.name)}.json"
    return StateFile(path, SetupRecord, default=SetupRecord(), disposable=True)


class Stage(IntEnum):
    """The order of removal. Nothing is removed before that which uses it."""

    JOBS = auto()
    CLUSTER = auto()
    SERVERS = auto()
    LOGINS = auto()
    FILES = auto()


@dataclass(frozen=True, kw_only=True)
class Removal:
    """What ``Change.revert`` needs."""

    site: Site
    reporter: Reporter
    has_backups: bool


@dataclass(frozen=True)
class Change(ABC):
    """One thing of drkit's on one of the user's systems."""

    place: ClassVar[str]
    """The kind of system, such as ``nodes``."""
    stage: ClassVar[Stage] = Stage.FILES
    stays: ClassVar[bool] = False
    """Whether it has the backups or protects them, and so is never removed."""
    leads_to_others: ClassVar[bool] = False
    """Whether drkit needs it for another try at the changes before it."""

    @property
    @abstractmethod
    def text(self) -> str:
        """What is there, as a noun."""

    @property
    def host(self) -> str:
        """The name of the system, if its place can have several."""
        return ""

    @property
    def id(self) -> str:
        return f"{type(self).__name__} {self.host}"

    @property
    def by_hand(self) -> str:
        """How the user removes it without drkit. If it is empty, the error's hint says that."""
        return ""

    def revert(self, removal: Removal) -> None:  # noqa: B027 - some changes stay, or go with this machine's files
        """Remove it if it exists, or raise ``DrkitError``."""


@dataclass(frozen=True)
class NodeAccess(Change):
    """The key with which drkit logs in to a machine, and what it brings there to store volumes."""

    place = "nodes"
    stage = Stage.LOGINS
    machine: Machine

    @property
    def host(self) -> str:
        return self.machine.name

    @property
    def text(self) -> str:
        return "drkit's SSH key, with root's rights, and its programs and caches"

    @property
    def by_hand(self) -> str:
        return f"there, delete the line {KEY_COMMENT} in ~/.ssh/authorized_keys, and run: rm -rf /var/cache/drkit*"

    def revert(self, removal: Removal) -> None:
        clean_machine(removal.site.config, self.machine, has_programs=True)


@dataclass(frozen=True)
class JumpHostAccess(NodeAccess):
    """That key on a machine through which drkit reaches the nodes."""

    leads_to_others = True

    @property
    def text(self) -> str:
        return "drkit's SSH key on the jump host"

    @property
    def by_hand(self) -> str:
        return f"there, delete the line {KEY_COMMENT} in ~/.ssh/authorized_keys"

    def revert(self, removal: Removal) -> None:
        clean_machine(removal.site.config, self.machine, has_programs=False)


@dataclass(frozen=True)
class VaultKeys(Change):
    """The lines in ``.ssh/authorized_keys`` of an account that has vaults."""

    place = "vault"
    stage = Stage.LOGINS
    vault: VaultConfig

    @property
    def host(self) -> str:
        return account_of(self.vault)

    @property
    def text(self) -> str:
        return "drkit's SSH keys that delete old backups and measure the space"

    @property
    def by_hand(self) -> str:
        return "in .ssh/authorized_keys there, delete this setup's lines that end with -prune or drkit-space"

    def revert(self, removal: Removal) -> None:
        remove_vault_keys(removal.site.config, removal.site.file, self.vault, has_backups=removal.has_backups)


@dataclass(frozen=True)
class Backups(Change):
    """A directory with vaults, or a bucket."""

    place = "vault"
    stays = True
    location: str

    @property
    def host(self) -> str:
        return self.location

    @property
    def text(self) -> str:
        is_over_ssh = self.location.startswith("ssh://")
        return "the backups, with SSH keys that can only read and add" if is_over_ssh else "the backups"


@dataclass(frozen=True)
class ClusterObjects(Change):
    """What undos, restores and drills keep in the cluster."""

    place = "cluster"
    stage = Stage.CLUSTER

    @property
    def text(self) -> str:
        return f"the Lease {lease.NAMESPACE}/{lease.NAME} and admission policies, for undos and drills"

    @property
    def by_hand(self) -> str:
        policies = "validatingadmissionpolicy,validatingadmissionpolicybinding"
        return (
            f"kubectl -n {lease.NAMESPACE} delete lease {lease.NAME};"
            f" kubectl delete {policies} -l app.kubernetes.io/name=drkit"
        )

    def revert(self, removal: Removal) -> None:
        clean_cluster(removal.site.config, removal.site.file, removal.reporter)


@dataclass(frozen=True)
class Chart(Change):
    """The namespace of the Helm chart."""

    place = "cluster"
    stage = Stage.JOBS
    namespace: str

    @property
    def text(self) -> str:
        return f"drkit's Secrets and its Helm release, in the namespace {self.namespace}"

    @property
    def by_hand(self) -> str:
        return (
            f"helm uninstall drkit -n {self.namespace};"
            f" kubectl -n {self.namespace} delete secret,configmap,pvc -l app.kubernetes.io/name=drkit"
        )

    def revert(self, removal: Removal) -> None:
        uninstall_chart(removal.site.config, removal.site.file)


@dataclass(frozen=True)
class ReplicationSlot(Change):
    """The slot from which drkit reads a server's WAL."""

    place = "databases"
    stage = Stage.SERVERS
    stream: WalStream

    @property
    def host(self) -> str:
        return self.stream.name

    @property
    def text(self) -> str:
        return "a replication slot"

    @property
    def by_hand(self) -> str:
        return f"there, run: select pg_drop_replication_slot('{self.stream.slot}')"

    def revert(self, removal: Removal) -> None:
        if not self.stream.is_deleted():
            end_archiving(self.stream, removal.reporter)


@dataclass(frozen=True)
class SlotLimit(Change):
    """The limit that keeps a slot from filling a server's disk."""

    place = "databases"
    stage = Stage.SERVERS
    entry: Database

    @property
    def host(self) -> str:
        return source_prefix(self.entry).removeprefix("database/")

    @property
    def text(self) -> str:
        return f"{SLOT_LIMIT} = {DEFAULT_LIMIT}"

    @property
    def by_hand(self) -> str:
        return f"once its replication slot is dropped, reset {SLOT_LIMIT} there"

    def revert(self, removal: Removal) -> None:
        config = removal.site.config
        stream = WalStream(config, self.host, (self.entry,))

        if not stream.is_deleted():
            remove_slot_limit(stream, connect_cluster(config.cluster))


@dataclass(frozen=True)
class Snapshots(Change):
    """The Storage Box's snapshot plan, and its protection against deletion."""

    place = "Hetzner"
    stays = True

    @property
    def text(self) -> str:
        return "daily snapshots of the Storage Box, and its protection against deletion"


@dataclass(frozen=True)
class RehearsalServers(Change):
    """The machines that rehearsals order."""

    place = "Hetzner"
    stage = Stage.SERVERS

    @property
    def text(self) -> str:
        return "the temporary servers of rehearsals"

    def revert(self, removal: Removal) -> None:
        for target in {rehearsal.target for rehearsal in list_rehearsals(removal.site.config).rehearsals}:
            stop_rehearsals(removal.site, target, removal.reporter)


@dataclass(frozen=True)
class OpenSshPort(Change):
    """A firewall that a restore has left open. It is not in ``list_changes``, because no setup adds it."""

    place = "Hetzner"
    stage = Stage.SERVERS
    firewall: OpenFirewall

    @property
    def host(self) -> str:
        return self.firewall.name

    @property
    def text(self) -> str:
        return "a restore's firewall rule that admits SSH from anywhere"

    @property
    def by_hand(self) -> str:
        return self.firewall.by_hand

    def revert(self, removal: Removal) -> None:
        close_firewall(removal.site.config, self.firewall, removal.reporter)


@dataclass(frozen=True)
class Service(Change):
    """The systemd service that runs the jobs."""

    place = "this machine"
    stage = Stage.JOBS
    unit: str

    @property
    def text(self) -> str:
        return f"{self.unit}, which repeats the backups"

    def revert(self, removal: Removal) -> None:
        config = removal.site.config
        try:
            remove_service(config, removal.reporter)
        except PreflightFailed as error:
            raise StillAtWork(error.message, error.hint) from error

        if holder := state.lock_holder(lock_name(config.cluster.name)):
            raise StillAtWork(f"a scheduler is running outside systemd: {holder}", "stop it")


@dataclass(frozen=True, kw_only=True)
class Downloads(Change):
    """The programs with which drkit tests the backups of databases."""

    place = "this machine"
    in_pods: bool

    @property
    def text(self) -> str:
        text = "missing database programs, downloaded from conda-forge and Debian"
        return f"{text}; also in drkit's pods" if self.in_pods else text


@dataclass(frozen=True)
class LocalFiles(Change):
    """The configuration with its keys and tokens, the records and the cache."""

    place = "this machine"
    file: Path

    @property
    def text(self) -> str:
        return f"settings, keys and tokens in {self.file.parent}, records and a cache"


def list_changes(config: Config, file: Path, record: SetupRecord, *, may_download: bool) -> list[Change]:
    """Return all changes, by place."""
    changes: list[Change] = []
    if config.cluster.is_configured:
        changes += _list_nodes(config)

    changes += _list_vaults(config)

    if config.cluster.is_configured:
        changes.append(ClusterObjects())
    if config.kubernetes:
        changes.append(Chart(config.kubernetes.namespace))

    changes += map(ReplicationSlot, configured_streams(config))
    changes += map(SlotLimit, record.slot_limits)

    if record.has_snapshots:
        changes.append(Snapshots())
    if config.rehearsal.budget or list_rehearsals(config).rehearsals:
        changes.append(RehearsalServers())

    has_scheduler = is_service_installed(config) or state.lock_holder(lock_name(config.cluster.name))
    if has_scheduler or can_install_service(config, file):
        changes.append(Service(choose_unit_name(config)))
    if may_download:
        changes.append(Downloads(in_pods=config.kubernetes is not None))

    return [*changes, LocalFiles(file)]


def _list_nodes(config: Config) -> list[Change]:
    try:
        machines = list(list_machines(config))
    except DrkitError:  # the work in the cluster fails for the same reason, and reports it
        process.check_interrupt()
        return []

    return [*map(NodeAccess, machines), *map(JumpHostAccess, list_jump_hosts(machines))]


def _list_vaults(config: Config) -> Iterator[Change]:
    vaults = [vault for name, vault in config.vaults.items() if name not in config.derived_vaults]

    by_account = {account_of(vault): vault for vault in vaults if vault.is_remote}
    yield from map(VaultKeys, by_account.values())

    directories = dict.fromkeys(vault.url.rstrip("/").rpartition("/")[0] for vault in vaults)
    yield from map(Backups, [*directories, *(copy.url for copy in config.copies.values())])


def render_changes(changes: Iterable[Change]) -> Iterator[str]:
    """Yield one line for each kind of change, with the names of all its systems."""
    hosts_by_line: dict[tuple[str, str], list[str]] = {}
    for change in changes:
        hosts_by_line.setdefault((change.place, change.text), []).append(change.host)

    for (place, text), hosts in hosts_by_line.items():
        names = f" ({join_truncated(hosts, _NAMES_SHOWN)})" if any(hosts) else ""
        yield f"  {place}: {text}{names}"

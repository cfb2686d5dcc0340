"""Source ``volumes``: the files of a claim or a ``hostPath``, which Borg reads on their node.

A backup calls ``transfer`` for each of the source's vaults. The *agent*, drkit's program on the node, then stores the
files in the volume's own repository beside that vault. The recovery point gets only the name and id of the archive.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import Any, Self, cast

from pydantic import Field

from drkit.cluster.kube.api import KubeClient
from drkit.cluster.nodes.base import Node
from drkit.cluster.workloads.claims import HostDirectory
from drkit.common.errors import NoRepository, SourceFailed
from drkit.common.state_files import StateFile
from drkit.common.text_format import printable_name
from drkit.common.values import Ref, Value
from drkit.config.volume_section import VolumeHooks
from drkit.sources.interfaces.linked_source import LinkedSource, Transfer, TransferCall
from drkit.sources.volumes.agent.protocol import format_names
from drkit.sources.volumes.agent_session import AgentTask
from drkit.sources.volumes.claim_access import ClaimAccess, HostPathAccess, OpenedAccess, VolumeDirectory
from drkit.sources.volumes.details import QUIET_HINT, TORN, VolumeDetails
from drkit.sources.volumes.disk import count_files, measure_bytes, require_disk
from drkit.sources.volumes.files import damage_record
from drkit.sources.volumes.node_agent import NodeAgent
from drkit.vault.local_state import record_path
from drkit.vault.points.archive_names import new_point_id, slug
from drkit.vault.points.descriptor import LinkedArchive

_log = logging.getLogger(__name__)

KIND = "volumes"
_MAX_READS = 3
"""How often a volume is read that does not become quiet. Each further read takes only what has changed."""


class StoredVolume(Value):
    """What the agent reports of a backup.

    Attributes:
        listing: the digest by which the next backup recognizes the volume as unchanged; empty if it cannot.
        started: when the agent began to list the volume, in nanoseconds since 1970 on its node.
        changed_at: when a file that no dump replaces was last changed, likewise; 0 if the archive is reused.
        growth: if it is not 0, nothing was stored, because the volume has grown by so many bytes.
        added: the bytes that were new to the repository.
        unreadable: the files that are missing from the archive, with the reasons.
        left_out: the directories whose files no backup can have, with the reasons.
        was_quiet: whether the archive has the volume as it was at one moment, apart from what was appended to files.
    """

    archive: str = Field(pattern=r"^[0-9TZa-f-]{1,40}$")
    archive_id: str = Field(pattern=r"^[0-9a-f]{64}$")
    listing: str
    files: int = Field(ge=0)
    bytes: int = Field(ge=0)
    growth: int = 0
    started: int = 0
    changed_at: int = 0
    added: int = 0
    sqlite: list[str] = []
    was_quiet: bool = True
    copied_while_running: list[str] = []
    dumped_while_running: bool = False
    has_only_dumped: bool = False
    warnings: list[str]
    unreadable: dict[str, str] = {}
    left_out: dict[str, str] = {}


class LastBackup(Value):
    """This machine's record of a volume's previous backup.

    Attributes:
        place: where the volume was, as ``NODE:PATH``.
        disk: the mount point of the file system that had that path.
    """

    stored: StoredVolume
    place: str
    disk: str


@dataclass(frozen=True)
class ClaimSource(LinkedSource):
    """The volume of one PersistentVolumeClaim, or a ``hostPath`` that is named like one.

    The volume is located on every read, because a recreated claim may be bound on another node.

    Attributes:
        node: returns a connection for a node name, or None if the node's address is unknown.
        dumps: the paths that each dump replaces, from the volume's root. ``.`` is the volume.
        hooks_from: the workload whose annotations have the ``hooks``; None if ``drkit.yaml`` has them.
        stop: whether the application's pods are stopped for the last part of the backup; see ``pause.py``.
        servers: the workloads in its namespace that are dumped.
        may_fill_vault: whether the first backup starts even if the vault seems to have no room for it.
    """

    claim: Ref
    api: KubeClient
    node: Callable[[str], Node | None]
    _: KW_ONLY
    host: HostDirectory | None = None
    vaults: Sequence[str] = ("cluster",)
    exclude: Sequence[str] = ()
    hooks: VolumeHooks | None = None
    dumps: Mapping[str, Sequence[str]] = field(default_factory=dict)
    hooks_from: Ref | None = None
    stop: bool = False
    servers: Collection[Ref] = ()
    may_fill_vault: bool = False
    kind: str = KIND

    @property
    def name(self) -> str:
        return f"{KIND}/{self.claim}"

    @property
    def access(self) -> ClaimAccess:
        if self.host is None:
            return ClaimAccess(self.api, self.claim, self.node)
        return HostPathAccess(self.api, self.claim, self.node, self.host)

    def reason_to_omit(self) -> str:
        with suppress(SourceFailed):  # then it is not known to be deleted
            if self.host is None and self.access.find_claim() is None:
                return "its claim was deleted during the backup"
        return ""

    def count_content(self) -> dict[str, Any]:
        with self.access.open() as directory:
            require_disk(directory)
            content = count_files(directory)

        return VolumeDetails(files=content.files, bytes=content.bytes).document()

    def machine(self) -> str:
        return self.access.node_name()

    def transfer(self, call: TransferCall) -> Transfer:
        access = self.access
        storage_class = access.storage_class()

        state_path = record_path(call.repository, slug(call.config.cluster.name), "volume")
        last_backup = StateFile[LastBackup | None](state_path, LastBackup, default=None)
        previous = last_backup.read()

        warnings: list[str] = []
        with access.open() as directory:
            place = f"{directory.node.name}:{directory.path}"
            disk = require_disk(directory)

            # If /mnt/disk/data was on the file system /mnt/disk and is now on /, that disk is no longer mounted.
            if previous and previous.place == place and len(disk) < len(previous.disk):
                warnings.append(f"the disk that had its files is no longer mounted at {previous.disk}")

            if previous is None and not self.may_fill_vault:
                _require_room(call, directory)

            stored = self._store(call, directory, previous)
            stored = _heal(call, directory, stored)
            directory.require_mounted()

        last_backup.write(LastBackup(stored=stored, place=place, disk=disk))

        details = self._describe(stored, directory, storage_class, warnings)
        archive = LinkedArchive(repository=call.repository_name, archive=stored.archive, archive_id=stored.archive_id)
        return Transfer(
            archive=archive,
            size=stored.bytes,
            added=stored.added,
            details=details.document(),
            has_rows=bool(stored.sqlite),
            started=stored.started,
            changed_at=stored.changed_at,
        )

    def _store(self, call: TransferCall, directory: VolumeDirectory, previous: LastBackup | None) -> StoredVolume:
        """Store the files. A repository that no backup needs is created."""
        agent = NodeAgent(directory=directory, repository=call.repository)

        if previous is not None:
            with suppress(NoRepository):
                return self._read_until_quiet(call, agent, previous)

        call.create_repository()
        return self._read_until_quiet(call, agent, None)

    def _read_until_quiet(self, call: TransferCall, agent: NodeAgent, previous: LastBackup | None) -> StoredVolume:
        """Return the last of up to ``_MAX_READS`` archives. ``drkit backups prune`` removes the earlier ones."""
        first = self._read(call, agent, previous)
        if first.growth:
            # Holes take no room, so the disk is asked too.
            call.reserve_space(lambda: min(first.growth, measure_bytes(agent.directory)))
            first = self._read(call, agent, None)

        reads = [first]

        while not reads[-1].was_quiet and len(reads) < _MAX_READS:
            _log.info("reading %s again: its files have changed meanwhile", self.name)
            reads.append(self._read(call, agent, None))

        return reads[-1].replace(added=sum(read.added for read in reads))

    def _read(self, call: TransferCall, agent: NodeAgent, previous: LastBackup | None) -> StoredVolume:
        previous_archive = None
        if previous is not None:
            previous_archive = previous.stored.model_dump(
                include={"archive", "archive_id", "listing", "files", "bytes", "sqlite"}
            )

        task = AgentTask(
            function="create:back_up",
            arguments={
                "archive": new_point_id(call.clock.now()),
                "previous": previous_archive,
                "exclude": list(self.exclude),
                "dumped": [path for paths in self.dumps.values() for path in paths],
                "compression": call.repository.repository.compression,
                "cache": agent.cache,
            },
            progress=call.task,
            stall_seconds=call.config.stall_timeout,
        )
        return agent.run(task, StoredVolume)

    def _describe(
        self, stored: StoredVolume, directory: VolumeDirectory, storage_class: str, warnings: list[str]
    ) -> VolumeDetails:
        """Return the details for the descriptor. The agent's texts quote file names, so they are made printable."""
        details = VolumeDetails(
            node=directory.node.name,
            path=directory.path,
            is_unpinned=directory.is_unpinned,
            storage_class=storage_class,
            files=stored.files,
            bytes=stored.bytes,
            exclude=list(self.exclude),
            dumps={dump: list(paths) for dump, paths in self.dumps.items()},
            has_only_dumped=stored.has_only_dumped,
            sqlite=[printable_name(name) for name in stored.sqlite],
            copied_while_running=[printable_name(name) for name in stored.copied_while_running],
            dumped_while_running=stored.dumped_while_running,
            unreadable={printable_name(name): printable_name(reason) for name, reason in stored.unreadable.items()},
            gaps={printable_name(name): printable_name(reason) for name, reason in stored.left_out.items()},
        )

        if details.copied_while_running:
            torn = f"it was {details.describe_torn_files()}; {QUIET_HINT}"
            details = details.replace(gaps={**details.gaps, TORN: torn})

        texts = [printable_name(text) for text in dict.fromkeys((*warnings, *stored.warnings))]
        return details.replace(warnings=[f"{self.name}: {text}" for text in texts])


@dataclass(frozen=True)
class OpenedVolume(ClaimSource):
    """A known directory, such as one that a restore writes to. It is read as it is, and without asking the API."""

    _: KW_ONLY
    directory: VolumeDirectory

    @classmethod
    def of(cls, claim: Ref, directory: VolumeDirectory, vaults: Sequence[str], exclude: Sequence[str] = ()) -> Self:
        no_api = cast("KubeClient", None)  # OpenedAccess makes no request

        return cls(claim, no_api, lambda _: directory.node, directory=directory, vaults=vaults, exclude=exclude)

    @property
    def access(self) -> ClaimAccess:
        return OpenedAccess(self.api, self.claim, self.node, self.directory)

    def reason_to_omit(self) -> str:
        return ""

    def _describe(
        self, stored: StoredVolume, directory: VolumeDirectory, storage_class: str, warnings: list[str]
    ) -> VolumeDetails:
        return super()._describe(stored, directory, storage_class, warnings).replace(saved_at=stored.started)


def _require_room(call: TransferCall, directory: VolumeDirectory) -> None:
    """Raise ``SourceFailed`` if the volume is new to the vault, and does not fit into it."""
    try:
        call.reserve_space(partial(measure_bytes, directory))
    except SourceFailed as no_room:
        try:
            call.repository.archives()  # another machine, or an interrupted transfer, may have stored most of it
        except NoRepository:
            raise no_room from None


class _Healing(Value):
    healed: list[str]
    damaged: list[str]


def _heal(call: TransferCall, directory: VolumeDirectory, stored: StoredVolume) -> StoredVolume:
    """Store the damaged files of a backup again, if a verification or a restore has found any in its repository."""
    record = damage_record(call.repository)
    if not record.read():
        return stored

    arguments = {"archive": stored.archive, "archive_id": stored.archive_id}
    task = AgentTask(function="heal:heal", arguments=arguments, stall_seconds=call.config.stall_timeout)
    healing = NodeAgent(directory=directory, repository=call.repository).run(task, _Healing)
    record.write(bool(healing.damaged))

    warnings = list(stored.warnings)
    if healing.healed:
        warnings.append(f"stored again what was damaged in the vault: {format_names(healing.healed)}")

    damaged = dict.fromkeys(healing.damaged, "damaged in the vault, and changed since")
    return stored.replace(warnings=warnings, unreadable={**stored.unreadable, **damaged})

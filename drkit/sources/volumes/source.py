"""Source ``volumes``: the files of a claim's volume, which Borg reads on its node. Also finds uncovered volumes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from pydantic import Field

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, KubeClient, list_items
from drkit.cluster.nodes.base import Node
from drkit.common.errors import NoRepository, SourceFailed
from drkit.common.state_files import StateFile
from drkit.common.text_format import printable_name
from drkit.common.values import Ref, Value
from drkit.config.volume_section import VolumeHooks, VolumeSelector
from drkit.interfaces.linked_source import LinkedSource, Transfer, TransferCall
from drkit.interfaces.source import Source, UnavailableSource
from drkit.sources.commands.source import CommandSource
from drkit.sources.postgres.cnpg_databases import CnpgDatabaseSource, FailedSource
from drkit.sources.volumes import claims as volume_claims
from drkit.sources.volumes.agent_session import AgentLocation, AgentTask
from drkit.sources.volumes.claims import ClaimAccess, VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.disk import require_disk
from drkit.sources.volumes.hooks import quiet_moment
from drkit.sources.volumes.node_agent import NodeAgent
from drkit.vault.local_state import record_path
from drkit.vault.points.archive_names import new_point_id, slug
from drkit.vault.points.descriptor import LinkedArchive, UncoveredVolume

KIND = "volumes"


class StoredVolume(Value):
    """What the agent reports of a backup.

    Attributes:
        listing: the digest by which the next backup recognizes the volume as unchanged; empty if it cannot.
        added: the bytes that were new to the repository.
    """

    archive: str = Field(pattern=r"^[0-9TZa-f-]{1,40}$")
    archive_id: str = Field(pattern=r"^[0-9a-f]{64}$")
    listing: str
    files: int = Field(ge=0)
    bytes: int = Field(ge=0)
    added: int = 0
    caches: list[str]
    has_postgres: bool
    warnings: list[str]
    unreadable: dict[str, str] = {}


class LastBackup(Value):
    """This machine's record of a volume's previous backup. ``disk`` is the mount point that had ``place``."""

    stored: StoredVolume
    place: str
    disk: str


@dataclass(frozen=True)
class ClaimSource(LinkedSource):
    """The volume of one PersistentVolumeClaim.

    The volume is located on every read, because a recreated claim may be bound on another node.

    Attributes:
        node: returns a connection for a node name, or None if the node's address is unknown.
    """

    claim: Ref
    api: KubeClient
    node: Callable[[str], Node | None]
    vaults: Sequence[str] = ("cluster",)
    exclude: Sequence[str] = ()
    hooks: VolumeHooks | None = None
    kind: str = KIND

    @property
    def name(self) -> str:
        return f"{KIND}/{self.claim}"

    def transfer(self, call: TransferCall) -> Transfer:
        access = ClaimAccess(self.api, self.claim, self.node)
        storage_class = fields.text(access.read()[0], "spec", "storageClassName")
        record = record_path(call.repository, slug(call.config.cluster.name), "volume")
        last_backup = StateFile[LastBackup | None](record, LastBackup, default=None)
        previous = last_backup.read()
        warnings = list[str]()
        with call.wait_for_turn(access.node_name()), access.open() as directory:
            place = f"{directory.node.name}:{directory.path}"
            disk = require_disk(directory)
            if previous and previous.place == place and len(disk) < len(previous.disk):
                warnings.append(f"the disk that had its files is no longer mounted at {previous.disk}")
            stored = self._store(call, directory, previous, warnings.append)
            directory.require_mounted()
        last_backup.write(LastBackup(stored=stored, place=place, disk=disk))
        details = VolumeDetails(
            node=directory.node.name,
            path=directory.path,
            storage_class=storage_class,
            files=stored.files,
            bytes=stored.bytes,
            exclude=list(self.exclude),
            caches=[printable_name(name) for name in stored.caches],
            has_postgres=stored.has_postgres,
            warnings=[f"{self.name}: {printable_name(text)}" for text in (*warnings, *stored.warnings)],
            unreadable={printable_name(name): printable_name(reason) for name, reason in stored.unreadable.items()},
        )
        archive = LinkedArchive(repository=call.repository_name, archive=stored.archive, archive_id=stored.archive_id)
        return Transfer(archive=archive, size=stored.bytes, added=stored.added, details=details.document())

    def _store(
        self, call: TransferCall, directory: VolumeDirectory, previous: LastBackup | None, warn: Callable[[str], None]
    ) -> StoredVolume:
        def create_task(location: AgentLocation) -> AgentTask:
            arguments = {
                "archive": new_point_id(call.clock.now()),
                "previous": previous and previous.stored.model_dump(include={"archive", "archive_id", "listing"}),
                "exclude": list(self.exclude),
                "compression": call.repository.repository.compression,
                "cache": location.cache,
            }
            stall = call.config.stall_timeout
            return AgentTask(function="create:back_up", arguments=arguments, progress=call.task, stall_seconds=stall)

        def back_up() -> StoredVolume:
            with quiet_moment(self.api, ClaimAccess(self.api, self.claim, self.node), self.hooks):
                return agent.run(create_task, StoredVolume)

        agent = NodeAgent(config=call.config, api=self.api, directory=directory, repository=call.repository, warn=warn)
        if previous is None:
            call.create_repository()
        try:
            return back_up()
        except NoRepository:
            call.create_repository()
            warn("its repository was deleted, with all its earlier backups; a new one was created")
            return back_up()


def volume_sources(
    entries: Sequence[VolumeSelector], api: KubeClient, node: Callable[[str], Node | None]
) -> list[Source]:
    """Return the sources for the ``volumes`` setting, or failing placeholders if the API request fails."""
    try:
        return list(claim_sources(entries, api, node))
    except SourceFailed as error:
        return [UnavailableSource(_source_name(entry), error, tuple(entry.vaults)) for entry in entries]


def claim_sources(
    entries: Sequence[VolumeSelector], api: KubeClient, node: Callable[[str], Node | None]
) -> list[ClaimSource]:
    """Return a source for each claim that the ``volumes`` setting selects. An unbound claim has no data yet.

    Raises:
        SourceFailed: the claims cannot be listed.
    """
    claims = list_items(api, volume_claims.CLAIMS)
    unbound = {volume_claims.claim_key(claim) for claim in claims if not fields.text(claim, "spec", "volumeName")}
    return [
        ClaimSource(
            claim,
            api,
            node,
            vaults=tuple(dict.fromkeys(vault for entry in selectors for vault in entry.vaults)),
            exclude=tuple(dict.fromkeys(pattern for entry in selectors for pattern in entry.exclude)),
            hooks=next((entry.hooks for entry in selectors if entry.hooks), None),
        )
        for claim, selectors in volume_claims.select_claims(entries, claims).items()
        if claim not in unbound
    ]


def _source_name(entry: VolumeSelector) -> str:
    return f"{KIND}/{entry.claim or entry.namespace}"


def list_uncovered_volumes(kube: KubeApi, sources: Collection[Source]) -> list[UncoveredVolume]:
    """Return the volumes that no source backs up, or raise ``SourceFailed``."""
    # A failed database source still covers its volumes. The failure is reported separately.
    owners = [source.cluster for source in sources if isinstance(source, CnpgDatabaseSource | FailedSource)]
    covered = None if None in owners else {owner for owner in owners if owner is not None}
    backed_up = {source.claim for source in sources if isinstance(source, ClaimSource)}
    backed_up.update(*(source.covered_claims() for source in sources if isinstance(source, CommandSource)))
    return volume_claims.find_uncovered_volumes(
        list_items(kube, volume_claims.VOLUMES),
        list_items(kube, volume_claims.CLAIMS),
        list_items(kube, "/api/v1/pods"),
        list_items(kube, "/apis/apps/v1/statefulsets"),
        covered,
        backed_up,
    )

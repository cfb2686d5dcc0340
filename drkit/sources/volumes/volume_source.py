"""Source ``volumes``: the files of a claim's volume, read on its node. Also finds uncovered volumes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, list_items
from drkit.cluster.nodes.node import Node
from drkit.common.config.volume_section import VolumeSelector
from drkit.common.errors import SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.streams import FilteredStream, PipeReader, TeeReader, Write, filter_output
from drkit.common.text_format import join_truncated, printable_name
from drkit.common.values import Ref
from drkit.sources.commands.command_source import CommandSource
from drkit.sources.postgres.cnpg_databases import CnpgDatabaseSource, FailedSource
from drkit.sources.volumes import volume_archive, volume_claims
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.volume_claims import ClaimAccess, VolumeDirectory
from drkit.steps.source import Source, SourceStream, UnavailableSource
from drkit.vault.points.descriptor import UncoveredVolume

KIND = "volumes"
_TIMEOUT_SECONDS = 300.0
_MAX_SHOWN = 5


@dataclass(frozen=True)
class ClaimSource:
    """The volume of one PersistentVolumeClaim.

    The volume is located on every read, because a recreated claim may be bound on another node.

    Attributes:
        node: returns a connection for a node name, or None if the node's address is unknown.
    """

    claim: Ref
    api: KubeApi
    node: Callable[[str], Node | None]
    vaults: Sequence[str] = ("cluster",)
    kind: str = KIND
    file_name: str = "volume.tar"

    @property
    def name(self) -> str:
        return f"{KIND}/{self.claim}"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Start reading the files.

        Raises:
            SourceFailed: the claim is unbound, its volume cannot be mounted, or the node is unreachable.
        """
        access = ClaimAccess(self.api, self.claim, self.node)
        storage_class = fields.text(access.read()[0], "spec", "storageClassName")
        with access.open() as directory:
            node, started = directory.node, _node_time(directory.node)
            facts = VolumeDetails(node=node.name, path=directory.path, storage_class=storage_class).document()
            archive = node.open(volume_archive.archive_command(directory.path))
            with filter_output(archive, lambda _: _copy_and_fingerprint) as stream:
                yield _VolumeStream(stream, self.name, directory, started, facts)


def _copy_and_fingerprint(incoming: PipeReader, write: Write) -> dict[str, Any]:
    return volume_archive.list_archive(TeeReader(incoming, write)).details()


def _node_time(node: Node) -> str:
    """Return the node's current Unix time."""
    return _output_or_empty(node, ["date", "+%s.%N"]).decode(errors="replace").strip()


def _output_or_empty(node: Node, argv: list[str]) -> bytes:
    try:
        result = node.run(argv, deadline=_TIMEOUT_SECONDS)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error
    return result.stdout if result.status == 0 else b""


@dataclass(frozen=True)
class _VolumeStream:
    """A volume archive that warns of what it may be missing."""

    stream: FilteredStream
    name: str
    directory: VolumeDirectory
    started: str
    facts: dict[str, Any]

    def fileno(self) -> int:
        return self.stream.fileno()

    def finish(self) -> None:
        self.stream.finish()
        self.directory.require_mounted()
        changed = volume_archive.changed_files_command(self.directory.path, self.started)
        mounted = volume_archive.nested_mounts_command(self.directory.path)
        if warnings := [
            *self._name_paths(changed, "written to while it was read"),
            *self._name_paths(mounted, "on another file system, and not backed up"),
        ]:
            self.facts["warnings"] = warnings

    def _name_paths(self, command: list[str], problem: str) -> Iterator[str]:
        try:
            output = _output_or_empty(self.directory.node, command)
        except SourceFailed as error:  # the archive is complete, and worth more than the warning
            yield f"{self.name}: cannot tell what was {problem}: {error.message}"
            return
        if paths := [
            path.decode("utf-8", "surrogateescape").removeprefix("./") for path in output.split(b"\0") if path
        ]:
            listed = join_truncated([printable_name(path) for path in paths], _MAX_SHOWN)
            yield f"{self.name}: {problem}: {listed}"

    def details(self) -> dict[str, Any]:
        return {**self.facts, **self.stream.details()}


def volume_sources(entries: Sequence[VolumeSelector], api: KubeApi, node: Callable[[str], Node | None]) -> list[Source]:
    """Return the sources for the ``volumes`` setting, or failing placeholders if the API request fails."""
    try:
        return list(claim_sources(entries, api, node))
    except SourceFailed as error:
        return [UnavailableSource(_source_name(entry), error, tuple(entry.vaults)) for entry in entries]


def claim_sources(
    entries: Sequence[VolumeSelector], api: KubeApi, node: Callable[[str], Node | None]
) -> list[ClaimSource]:
    """Return a source for each claim that the ``volumes`` setting selects.

    Raises:
        SourceFailed: the claims cannot be listed.
    """
    needs_list = any(entry.claim is None or entry.optional for entry in entries)
    all_claims = list_items(api, volume_claims.CLAIMS) if needs_list else []
    bound = [claim for claim in all_claims if fields.text(claim, "spec", "volumeName")]  # the others have no data
    return [
        ClaimSource(claim, api, node, vaults) for claim, vaults in volume_claims.select_claims(entries, bound).items()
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

"""Source ``volumes``: the files of a claim's volume, read on its node. Also finds uncovered volumes."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.cluster import claims, members, volume_files
from drkit.errors import SourceFailed
from drkit.observe.text import few
from drkit.process import DeadlineExceeded
from drkit.sources.passing import Copied, passing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from drkit.cluster.kube import Api, Object
    from drkit.cluster.node import Node, Output
    from drkit.cluster.volumes import Claim
    from drkit.config.model import Volumes
    from drkit.sources.passing import Incoming, Passing, Prepared, Write
    from drkit.sources.port import Source, SourceStream

KIND = "volumes"
_SECONDS = 300.0
_NAMED = 5


@dataclass(frozen=True)
class ClaimSource:
    """The volume of one PersistentVolumeClaim.

    The volume is located on every read, because a recreated claim may be bound on another node.

    Attributes:
        node: returns a connection for a node name, or None if the node's address is unknown.
    """

    claim: Claim
    api: Api
    node: Callable[[str], Node | None]
    vaults: Sequence[str] = ("cluster",)
    kind: str = KIND
    file_name: str = "volume.tar"

    @property
    def name(self) -> str:
        return f"{KIND}/{'/'.join(self.claim)}"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Start reading the files.

        Raises:
            SourceFailed: the claim is unbound, its volume is not local, or the node is unreachable.
        """
        claim, name, location = self.located()
        node = self.node(name)
        if node is None:
            raise SourceFailed(f"the volume of {'/'.join(self.claim)} is on {name}, which is not a node of the cluster")
        started = _clock(node)

        def prepare(_: Output) -> Prepared:
            return _passed

        with passing(node.open(volume_files.command(location.path)), prepare) as stream:
            yield _Stream(stream, self.name, node, location, started, _facts(claim, node, location))

    def located(self) -> tuple[Object, str, claims.Place]:
        """Return the claim, the name of its volume's node, and the location on that node.

        Raises:
            SourceFailed: the claim is unbound, or its volume is not local.
        """
        all_claims = {claims.key_of(item): item for item in _all(self.api, claims.CLAIMS)}
        volumes = {item["metadata"]["name"]: item for item in _all(self.api, claims.VOLUMES)}
        location = claims.place(self.claim, all_claims, volumes)
        name = claims.node_names(_all(self.api, members.NODES)).get(location.node, location.node)
        return all_claims[self.claim], name, location


def _all(api: Api, path: str) -> list[Object]:
    return [item for page in api.pages(path) for item in page["items"]]


def _facts(claim: Object, node: Node, place: claims.Place) -> dict[str, Any]:
    spec = claim.get("spec") or {}
    return {"node": node.name, "path": place.path, "storage_class": str(spec.get("storageClassName") or "")}


def _passed(incoming: Incoming, write: Write) -> dict[str, Any]:
    return volume_files.listing(Copied(incoming, write)).details()


def _clock(node: Node) -> str:
    """Return the node's current Unix time."""
    return _said(node, ["date", "+%s.%N"]).decode(errors="replace").strip()


def _said(node: Node, argv: list[str]) -> bytes:
    try:
        result = node.run(argv, deadline=_SECONDS)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error
    return result.stdout if result.status == 0 else b""


@dataclass(frozen=True)
class _Stream:
    """A volume archive that warns of files that changed while they were read."""

    passing: Passing
    name: str
    node: Node
    place: claims.Place
    began: str
    facts: dict[str, Any]

    def fileno(self) -> int:
        return self.passing.fileno()

    def finish(self) -> None:
        self.passing.finish()
        output = _said(self.node, volume_files.changed(self.place.path, self.began))
        changed = [path.decode("utf-8", "surrogateescape").removeprefix("./") for path in output.split(b"\0") if path]
        if changed:
            listed = few([volume_files.shown(path) for path in changed], _NAMED)
            self.facts["warnings"] = [f"{self.name}: written to while it was read: {listed}"]

    def details(self) -> dict[str, Any]:
        return {**self.facts, **self.passing.details()}


@dataclass(frozen=True)
class Unlisted:
    """A placeholder that reports that the configured claims could not be listed."""

    name: str
    error: SourceFailed
    vaults: Sequence[str]
    kind: str = KIND
    file_name: str = "volume.tar"

    def open(self) -> AbstractContextManager[SourceStream]:
        raise self.error


def sources(entries: Sequence[Volumes], api: Api, node: Callable[[str], Node | None]) -> list[Source]:
    """Return the sources for the ``volumes`` setting, or failing placeholders if the API request fails."""
    try:
        return list(claim_sources(entries, api, node))
    except SourceFailed as error:
        return [Unlisted(_called(entry), error, tuple(entry.vaults)) for entry in entries]


def claim_sources(entries: Sequence[Volumes], api: Api, node: Callable[[str], Node | None]) -> list[ClaimSource]:
    """Return a source for each claim that the ``volumes`` setting selects.

    Raises:
        SourceFailed: the claims cannot be listed.
    """
    all_claims = _all(api, claims.CLAIMS) if any(entry.claim is None for entry in entries) else []
    return [ClaimSource(claim, api, node, vaults) for claim, vaults in claims.chosen(entries, all_claims).items()]


def _called(entry: Volumes) -> str:
    return f"{KIND}/{entry.claim or entry.namespace}"

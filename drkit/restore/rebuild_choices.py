"""What there is to draw on, what the user asks for, and which mode of a restore comes of that. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.errors import NoSuchPoint, UsageError
from drkit.restore.wanted import ETCD, MANIFESTS, PARTS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.points.descriptor import SourceEntry

_CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
_IN_PARTS = frozenset({"database", "globals", "manifests"})


@dataclass(frozen=True)
class Choices:
    """The user's options for a cluster restore, with source names resolved.

    Attributes:
        mode: ``etcd``, ``manifests``, or empty for the first of these that the backup supports.
        selected: the names of the sources that ``--only`` matches; all sources without it.
        only: whether ``--only`` was given.
        parts: the objects to apply, as ``NAMESPACE/KIND/NAME``.
        namespaces: pairs of old and new namespace names.
        expires: the expiry time of a rehearsal (RFC 3339, UTC); empty for a real restore.
    """

    mode: str
    picked: frozenset[str]
    only: bool = False
    parts: tuple[str, ...] = ()
    namespaces: tuple[tuple[str, str], ...] = ()
    replace: bool = False
    old_is_dead: bool = False
    switch_off: bool = False
    expires: str = ""


@dataclass(frozen=True)
class Sealed:
    """The backed-up data that is available to a restore.

    Attributes:
        sources: the sources with full details, by name.
        points: the recovery point id of each source.
        topology: the backed-up topology; empty if there is none.
        volumes: the volumes that no source covers.
    """

    sources: Mapping[str, SourceEntry]
    points: Mapping[str, str]
    topology: Mapping[str, Any]
    volumes: Sequence[Mapping[str, Any]] = ()

    def of_kind(self, kind: str) -> list[SourceEntry]:
        """Return the sources of one kind, sorted by name."""
        return sorted((source for source in self.sources.values() if source.kind == kind), key=lambda source: source.name)


def mode_of(kinds: set[str], choices: Choices) -> str:
    """Return the restore mode for the selected source kinds and the user's options.

    Raises:
        UsageError: the options contradict each other.
        NoSuchPoint: the source that the mode needs was not backed up.
    """
    possible = [mode for mode, kind in ((ETCD, "datastore"), (MANIFESTS, "manifests")) if kind in kinds]
    if choices.parts and MANIFESTS in possible:
        possible.remove(MANIFESTS)
    if choices.expires and ETCD in possible:
        _see_rehearsal(choices)
        possible.remove(ETCD)
    if choices.only and not possible:
        _see_parts(kinds, choices)
        return PARTS
    mode = choices.mode or next(iter(possible), "")
    if mode not in possible:
        required = {ETCD: "a datastore", MANIFESTS: "manifests"}.get(mode, "a datastore or manifests")
        if choices.only:
            raise UsageError(f"--mode {mode} needs {required}, which --only excludes")
        hint = f"restore with --mode {possible[0]}" if possible else "list the sources: drkit points show"
        raise NoSuchPoint(f"{f'mode {mode}' if mode else 'a cluster'} needs {required}, and none was backed up", hint)
    if choices.parts:
        raise UsageError("--only: individual objects cannot be combined with a full cluster restore")
    if choices.namespaces and mode == ETCD:
        raise UsageError("--namespace: in mode etcd every object keeps its name; use --mode manifests")
    return mode


def _see_rehearsal(choices: Choices) -> None:
    if choices.mode == ETCD:
        raise UsageError(
            "--rehearsal: mode etcd would duplicate the live cluster's identity, tokens and Secrets;"
            " use --mode manifests, or rehearse in a lab: drkit lab rehearse --mode etcd"
        )


def _see_parts(kinds: set[str], choices: Choices) -> None:
    if choices.mode:
        raise UsageError(f"--mode {choices.mode} restores a full cluster, but --only selects a subset")
    unsupported = sorted(kinds - _IN_PARTS)
    if unsupported:
        raise UsageError(f"--only {unsupported[0]}: on its own, this source can only be extracted with --into DIR")


def cluster_of(source: SourceEntry) -> str | None:
    """Return the ``NAMESPACE/NAME`` of a database's CloudNativePG cluster, or None for an external database."""
    # Only CloudNativePG sources record which instance was dumped.
    return "/".join(source.name.split("/")[1:3]) if "instance" in source.details else None


def old_nodes(sealed: Sealed) -> tuple[list[str], list[str]]:
    """Return the names of the old servers and the old agents.

    Without a topology, the nodes are those with backed-up files, and only the datastore's node counts as a server.
    """
    nodes = sealed.topology.get("nodes") or ()
    if nodes:
        servers = sorted(str(node["name"]) for node in nodes if _CONTROL_PLANE in node["labels"])
        return servers, sorted(str(node["name"]) for node in nodes if _CONTROL_PLANE not in node["labels"])
    names = [source.name.partition("/")[2] for source in sealed.of_kind("server-files")]
    datastore = sealed.sources.get("datastore")
    server = str(datastore.details["server"]) if datastore is not None else ""
    return [server] if server in names else [], [name for name in names if name != server]


def take_over(names: Sequence[str], old: Sequence[str]) -> list[tuple[str, str]]:
    """Assign each new machine the old node with the same name, else the next unassigned one, else none."""
    unassigned = iter(node for node in old if node not in names)
    return [(name, name if name in old else next(unassigned, "")) for name in names]

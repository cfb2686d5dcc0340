"""The typed arguments of the plan's actions. They appear in journals and plans, so they must not contain secrets.

To add a type, derive it directly from ``StepDetails`` in this module. The journal stores the class name. Options of
the whole restore belong in ``RestoreRequest``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Role = Literal["server", "agent"]


@dataclass(frozen=True, kw_only=True)
class StepDetails:
    """The typed arguments of an action. They appear in journals and plans, so they must not contain secrets.

    Derive new types directly from this class, in this module: the journal stores the class name. Options that apply to
    all steps belong in ``RestoreRequest``.

    Attributes:
        source: the source that the step reads, if any.
        size: the source's size in bytes, which estimates are based on.
    """

    source: str = ""
    size: int = 0


@dataclass(frozen=True, kw_only=True)
class NodeDetails(StepDetails):
    """A machine of the new cluster.

    Attributes:
        node: the old node that the machine replaces; empty for an additional machine.
        version: the k3s version to install; empty if unknown.
    """

    name: str
    role: Role
    node: str = ""
    version: str = ""


@dataclass(frozen=True, kw_only=True)
class PendingDataDetails(StepDetails):
    """The CloudNativePG clusters and claims (``NAMESPACE/NAME``) that later steps fill. Their users must wait."""

    clusters: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    """The Services (``NAMESPACE/NAME``) of the workloads that get a dump."""
    replaced_volumes: tuple[str, ...] = ()
    """The PersistentVolumes that are not restored, so that their claims get new ones."""

    @property
    def claims(self) -> frozenset[tuple[str, str]]:
        """The namespace and name of each claim."""
        parts = (volume.partition("/") for volume in self.volumes)
        return frozenset((namespace, name) for namespace, _, name in parts)


@dataclass(frozen=True, kw_only=True)
class PostgresDetails(StepDetails):
    """A CloudNativePG cluster to recreate, as ``NAMESPACE/NAME``."""

    cluster: str


@dataclass(frozen=True, kw_only=True)
class RolesDetails(StepDetails):
    """The roles to create: ``all``, or those that the databases need. ``cluster`` is empty for external servers."""

    all: bool
    cluster: str = ""


@dataclass(frozen=True, kw_only=True)
class DatabaseDetails(StepDetails):
    """A database's name in the target, and its CloudNativePG cluster unless it is external."""

    database: str
    cluster: str = ""


@dataclass(frozen=True, kw_only=True)
class VolumeDetails(StepDetails):
    """A claim (``NAMESPACE/NAME`` in the new cluster) and the old node that its volume was on."""

    claim: str
    node: str = ""
    survived: bool = False
    """The claim is bound to its old volume, which is filled only if it is empty."""


@dataclass(frozen=True, kw_only=True)
class ReattachDetails(StepDetails):
    """The ids of the Hetzner volumes that the new cluster takes over."""

    ids: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class DumpDetails(StepDetails):
    """The workload (``NAMESPACE/NAME`` in the new cluster) that a command source is loaded into."""

    workload: str


@dataclass(frozen=True, kw_only=True)
class ResumeDetails(StepDetails):
    """The volumes and PostgreSQL clusters that have no backup, and are empty when workloads resume."""

    empty_volumes: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class DnsDetails(StepDetails):
    """The DNS names to point at the new cluster."""

    names: tuple[str, ...]

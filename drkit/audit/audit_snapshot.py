"""The snapshot of a cluster that an audit evaluates, taken live or from a recovery point.

Of a Secret, a snapshot keeps only certificate dates and the PostgreSQL services that the Secret refers to.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final

from drkit.cluster.declared_patches import PatchResult
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Resource

INGRESSES: Final = "ingresses.networking.k8s.io"
KINDS: Final = (
    "nodes",
    "namespaces",
    "pods",
    "services",
    "configmaps",
    "persistentvolumes",
    "persistentvolumeclaims",
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "poddisruptionbudgets.policy",
    INGRESSES,
    "leases.coordination.k8s.io",
    "helmchartconfigs.helm.cattle.io",
    "clusters.postgresql.cnpg.io",
    "poolers.postgresql.cnpg.io",
    "certificates.cert-manager.io",
)
"""The resource kinds in a snapshot, as ``plural.group``."""
_SERVER_ROLES: Final = ("node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master")
_ETCD_ROLE: Final = "node-role.kubernetes.io/etcd"


# Optional parts of a snapshot. A rule that needs an unavailable part is reported as not checked.
PROVIDER: Final = "provider"
BALANCER: Final = "balancer"
BACKUPS: Final = "backups"
ETCD: Final = "etcd"
CERTIFICATES: Final = "certificates"
INGRESS_CERTIFICATES: Final = "served"
REPLICATION: Final = "replication"
DATASTORE: Final = "datastore"
PATCHES: Final = "patches"


def qualified_kind(resource: Resource) -> str:
    """Return a resource's name in the form that ``KINDS`` uses."""
    return f"{resource.plural}.{resource.group}" if resource.group else resource.plural


@dataclass(frozen=True)
class EtcdUsage:
    """Database usage of an etcd member, in bytes."""

    node: str
    size: int
    in_use: int
    quota: int


@dataclass(frozen=True)
class CertificateInfo:
    """The location and validity period of a certificate.

    Attributes:
        kind: ``k3s``, ``etcd`` or ``ingress``; ``k3s-authority`` or ``etcd-authority`` for a CA.
        begins: start of the validity period; None for a CA.
    """

    kind: str
    location: str
    expires: datetime
    begins: datetime | None = None


@dataclass(frozen=True)
class ReplicationLag:
    """How far a replica is behind its primary."""

    database: str
    instance: str
    seconds: float
    size: int
    """Bytes of WAL."""


@dataclass(frozen=True)
class SourceBackup:
    """Age and age limit of a source's newest complete backup in seconds, and the time of its last deep verification."""

    source: str
    age: float | None
    limit: float
    verified: datetime | None


@dataclass(frozen=True, kw_only=True)
class BackupState:
    """The state of a cluster's backups.

    Attributes:
        complete: whether the newest recovery point is complete.
        verified: time of the last verification at any level.
        escrow: number of escrow recipients.
        places: the provider or host of each vault.
        volumes: ``namespace/claim`` of each volume that is not backed up.
        connections: name, host and port of each database that is configured by a connection string.
    """

    sources: tuple[SourceBackup, ...]
    complete: bool
    verified: datetime | None
    escrow: int
    places: tuple[str, ...]
    volumes: tuple[str, ...] = ()
    connections: tuple[tuple[str, str, int], ...] = ()


@dataclass(frozen=True)
class AuditSnapshot:
    """Everything that an audit knows about a cluster.

    Attributes:
        taken: time of the snapshot, in UTC.
        listed: objects by kind. Kinds that are not served or could not be listed are absent.
        topology: the document of the ``topology`` source; empty if unknown.
        k3s_args: k3s arguments by node, used for nodes without the ``k3s.io/node-args`` annotation.
        datastore: the datastore type, such as ``sqlite``; empty if unknown.
        patches: the result of ``drkit harden --plan`` for each declared patch.
        secret_services: the PostgreSQL services that each Secret (``namespace/name``) refers to.
        unknown: the optional parts that are unavailable, each with the reason.
        limitations: messages about gaps that did not cause a rule to be skipped.
    """

    taken: datetime
    listed: Mapping[str, tuple[Object, ...]]
    topology: Mapping[str, Any] = field(default_factory=dict)
    k3s_args: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    datastore: str = ""
    etcd: tuple[EtcdUsage, ...] = ()
    certificates: tuple[CertificateInfo, ...] = ()
    replication: tuple[ReplicationLag, ...] = ()
    backups: BackupState | None = None
    patches: tuple[PatchResult, ...] = ()
    secret_services: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    unknown: Mapping[str, str] = field(default_factory=dict)
    limitations: tuple[str, ...] = ()

    def objects(self, kind: str) -> tuple[Object, ...]:
        return self.listed.get(kind, ())

    def hetzner_resources(self, collection: str) -> list[dict[str, Any]]:
        """Return the Hetzner resources of a collection, such as ``servers``."""
        resources = fields.items(self.topology.get("hetzner"), collection)
        return [resource for resource in resources if isinstance(resource, dict)]

    def with_unknown(self, names: Iterable[str], reason: str) -> AuditSnapshot:
        """Return a copy in which the named parts are marked as unavailable."""
        return replace(self, unknown={**self.unknown, **dict.fromkeys(names, reason)})

    def select_pods(self, namespace: str, selector: Mapping[str, Any]) -> list[Object]:
        """Return the non-terminated pods that match a LabelSelector. An empty selector matches none."""
        if not selector:
            return []
        return [
            pod
            for pod in self.objects("pods")
            if fields.namespace(pod) == namespace
            and fields.text(pod, "status", "phase") not in {"Succeeded", "Failed"}
            and fields.selector_matches(selector, fields.labels(pod))
        ]


def is_server(node: Object) -> bool:
    """Return whether a Node runs the control plane."""
    return any(role in fields.labels(node) for role in _SERVER_ROLES)


def is_etcd_member(node: Object) -> bool:
    """Return whether a Node is a member of the embedded etcd."""
    return _ETCD_ROLE in fields.labels(node)


def pod_nodes(pods: Iterable[Object]) -> tuple[str, ...]:
    """Return the node of each scheduled pod, sorted and with duplicates."""
    return tuple(sorted(node for pod in pods if (node := fields.text(pod, "spec", "nodeName"))))

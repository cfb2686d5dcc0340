"""The snapshot of a cluster that an audit evaluates. Of a Secret, it keeps only the dates of a certificate.

``collect_snapshot.py`` fills it, and the rules read nothing else. A field that could not be read keeps its empty
default. To distinguish "there is none" from "not known", look up the field's *part*, such as ``ETCD``, in ``unknown``.

A known part may be incomplete. If one of three k3s servers cannot be read, ``etcd`` has the other two, and the failure
is in ``limitations``. ``configured_args`` and the two firewall fields belong to no part. That k3s server then has no
configured arguments, and both firewall fields are false for the entire cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from datetime import datetime
from typing import Any, Final, NamedTuple

from drkit.cluster.declared_patches import PatchResult
from drkit.cluster.kube import fields
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.views.postgres import POOLER_LABEL
from drkit.cluster.views.workloads import WorkloadView
from drkit.common.values import Ref
from drkit.config.image_section import ImagesConfig
from drkit.target.providers.power_control import BalancerCheck

# The optional parts, each with the fields that it fills. A rule that needs an unknown part is reported as not checked.
PROVIDER: Final = "provider"  # hetzner
BALANCER: Final = "balancer"  # balancer_checks
BACKUPS: Final = "backups"  # sources and saved_images
ETCD: Final = "etcd"  # etcd
CERTIFICATES: Final = "certificates"  # certificates from files of the k3s servers
INGRESS_CERTIFICATES: Final = "served"  # certificates from Secrets
REPLICATION: Final = "replication"  # replication
DATASTORE: Final = "datastore type"  # datastore
PATCHES: Final = "patches"  # patches
TOKENS: Final = "tokens"  # workers_with_server_token


@dataclass(frozen=True)
class EtcdUsage:
    """Database usage of an etcd member, in bytes. ``in_use`` and ``quota`` are 0 if etcd does not report them."""

    node: str
    size: int
    in_use: int
    quota: int


@dataclass(frozen=True)
class CertificateInfo:
    """The location and validity period of a certificate.

    Attributes:
        kind: ``k3s``, ``etcd`` or ``ingress``; ``k3s-authority`` or ``etcd-authority`` for a CA.
        location: for the reader, such as ``k3s-mgr: PATH`` or ``Secret shop/tls``.
        begins: start of the validity period; None for a CA.
        node: the k3s server that has the file; empty for a certificate in a Secret.
        namespace: the namespace of the Secret; empty for a certificate in a file.
    """

    kind: str
    location: str
    expires: datetime
    begins: datetime | None = None
    _: KW_ONLY
    node: str = ""
    namespace: str = ""


@dataclass(frozen=True)
class ReplicationLag:
    """How far a replica is behind its primary."""

    database: Ref
    instance: str
    seconds: float
    size: int
    """Bytes of WAL."""


class DatabaseEndpoint(NamedTuple):
    """Where the connection string of a database in drkit.yaml points."""

    name: str
    host: str
    port: int


@dataclass(frozen=True, kw_only=True)
class AuditSnapshot(ClusterView):
    """The objects of a cluster, and everything else that an audit knows about it.

    Attributes:
        hetzner: the cluster's resources by collection, as the Hetzner API returns them.
        configured_args: the k3s arguments in the files of each k3s server, by node name.
        has_local_firewall: whether all k3s servers run hetzner-k3s's local firewall, which it installs on every node.
        has_ipv6_firewall: whether they also run the systemd unit that a restore adds to make it filter IPv6.
        heartbeat: the seconds between two renewals of a kubelet's Lease. This is not measured: it is
            ``failover.nodes.heartbeat`` from drkit.yaml, or else the default of Kubernetes.
            ``node-status-update-frequency`` does not change it.
        datastore: the datastore type, such as ``sqlite``; empty if unknown.
        patches: the result of ``drkit drill harden --plan`` for each declared patch.
        sources: the names of the sources that are backed up.
        images: which container images backups save.
        saved_images: the full names of the images in the newest backup.
        vault_locations: the provider or host of each vault and locked copy; ``here`` for a local directory.
        connections: the databases that are configured by a connection string.
        with_own_data: the workloads with a database that is in no claim, and so is lost with its pod.
        unknown: the optional parts that are unavailable, each with the reason.
        limitations: messages about gaps that did not cause a rule to be skipped.
    """

    taken: datetime
    hetzner: Mapping[str, Any] = field(default_factory=dict)
    balancer_checks: tuple[BalancerCheck, ...] = ()

    configured_args: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    has_local_firewall: bool = False
    has_ipv6_firewall: bool = False
    heartbeat: float = 10
    datastore: str = ""
    etcd: tuple[EtcdUsage, ...] = ()
    workers_with_server_token: tuple[str, ...] = ()

    certificates: tuple[CertificateInfo, ...] = ()
    replication: tuple[ReplicationLag, ...] = ()
    patches: tuple[PatchResult, ...] = ()

    sources: tuple[str, ...] = ()
    images: ImagesConfig = field(default_factory=ImagesConfig)
    saved_images: frozenset[str] = frozenset()
    vault_locations: tuple[str, ...] = ()
    connections: tuple[DatabaseEndpoint, ...] = ()
    with_own_data: frozenset[Ref] = frozenset()

    unknown: Mapping[str, str] = field(default_factory=dict)
    limitations: tuple[str, ...] = ()

    @property
    def active_workloads(self) -> list[WorkloadView]:
        """The workloads with at least one replica, except those of poolers, which have their own rules."""
        return [workload for workload in self.workloads if workload.replicas and POOLER_LABEL not in workload.labels]

    @property
    def api_ports(self) -> dict[str, int]:
        """The port of the Kubernetes API, by the name of each k3s server."""
        return {node.name: node.api_port for node in self.servers}

    @property
    def server_version(self) -> tuple[int, int, int] | None:
        """The oldest version of a k3s server, or of any node if no k3s server is known."""
        versions = (fields.parse_version(node.version) for node in self.servers or self.nodes)
        return min((version for version in versions if version), default=None)

    def all_nodes_run_at_least(self, minimum: tuple[int, int, int]) -> bool:
        """Return whether every node is known to run at least this version of Kubernetes."""
        versions = [fields.parse_version(node.version) for node in self.nodes]
        return all(version is not None and version >= minimum for version in versions)

    def k3s_args(self, node: NodeView) -> tuple[str, ...]:
        """Return the arguments that k3s has recorded on the Node object, or else those from its files."""
        return node.k3s_args or self.configured_args.get(node.name, ())

    def hetzner_resources(self, collection: str) -> list[dict[str, Any]]:
        """Return the Hetzner resources of a collection, such as ``servers``."""
        return [resource for resource in fields.items(self.hetzner, collection) if isinstance(resource, dict)]

    def with_unknown(self, names: Iterable[str], reason: str) -> AuditSnapshot:
        """Return a snapshot in which the named parts, such as ``BACKUPS``, are marked as unavailable."""
        return replace(self, unknown={**self.unknown, **dict.fromkeys(names, reason)})

"""The Clusters and Poolers of CloudNativePG (api/v1/cluster_types.go, pooler_types.go).

Each view reads fields of a Kubernetes object: from the path in ``at``, or else from the key with the field's name in
camel case. A missing or malformed field has its default. An ``IsSet`` field says only whether there is a value.
"""

from __future__ import annotations

from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import IsSet, Items, ObjectView, Strings, View, api_resource, at
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.workloads import Toleration
from drkit.common.values import Ref, Timestamp

CLUSTER_LABEL = "cnpg.io/cluster"
ROLE_LABEL = "cnpg.io/instanceRole"
POOLER_LABEL = "cnpg.io/poolerName"
HEALTHY_PHASE = "Cluster in healthy state"
_SYNCHRONOUS = "spec.postgresql.synchronous"


class BackupSettings(View):
    """Where CloudNativePG stores its own backups, or reads them from."""

    barman_object_store: IsSet = False


class PostgresView(ObjectView):
    """A PostgreSQL cluster, whose pods are its *instances*.

    ``current_primary`` and ``target_primary`` are pod names, and differ during a failover or a switchover. The target
    is ``pending`` while the operator has not chosen a replica yet.
    """

    resource = api_resource("postgresql.cnpg.io/v1", "clusters", "Cluster")

    instances: int = at("spec.instances", default=1)
    failover_delay: int = at("spec.failoverDelay", default=0)
    """The seconds for which the primary must be unhealthy before a failover starts."""
    lease_seconds: int = at("spec.primaryLease.leaseDurationSeconds", default=15)
    """How long the Lease that the primary holds as a lock stays valid without a renewal."""
    anti_affinity: bool = at("spec.affinity.enablePodAntiAffinity", default=True)
    tolerations: Items[Toleration] = at("spec.affinity.tolerations", default=())
    raw_tolerations: Items[Object] = at("spec.affinity.tolerations", default=())
    """The same as raw documents, for a patch that has to repeat the entire list."""
    update_strategy: str = at("spec.primaryUpdateStrategy", default="unsupervised")
    smart_shutdown_seconds: int = at("spec.smartShutdownTimeout", default=180)
    """How long a pod that is deleted waits for its clients to disconnect."""
    isolation_check: bool = at("spec.probes.liveness.isolationCheck.enabled", default=True)
    """Whether a primary is stopped when it reaches neither the API server nor the other instances."""
    backup: BackupSettings | None = at("spec.backup", default=None)
    external_clusters: Items[BackupSettings] = at("spec.externalClusters", default=())

    synchronous_number: int = at(f"{_SYNCHRONOUS}.number", default=0)
    data_durability: str = at(f"{_SYNCHRONOUS}.dataDurability", default="")
    max_standby_names: int | None = at(f"{_SYNCHRONOUS}.maxStandbyNamesFromCluster", default=None)
    """How many of the cluster's replicas may be listed as synchronous standbys; None for all."""
    standby_names_pre: Items[str] = at(f"{_SYNCHRONOUS}.standbyNamesPre", default=())
    standby_names_post: Items[str] = at(f"{_SYNCHRONOUS}.standbyNamesPost", default=())

    # The legacy settings for synchronous replication.
    min_sync_replicas: int = at("spec.minSyncReplicas", default=0)
    max_sync_replicas: int = at("spec.maxSyncReplicas", default=0)

    phase: str = at("status.phase", default="")
    ready_instances: int | None = at("status.readyInstances", default=None)
    instance_names: Items[str] = at("status.instanceNames", default=())
    current_primary: str = at("status.currentPrimary", default="")
    current_primary_since: Timestamp | None = at("status.currentPrimaryTimestamp", default=None)
    target_primary: str = at("status.targetPrimary", default="")
    target_primary_since: Timestamp | None = at("status.targetPrimaryTimestamp", default=None)

    @property
    def primary(self) -> str:
        """The primary's pod; empty during a failover."""
        return self.current_primary if self.current_primary == self.target_primary else ""

    @property
    def readiness(self) -> str:
        """How many instances are ready, for messages: ``1 of 2``."""
        return f"{self.ready_instances or 0} of {self.instances}"

    @property
    def awaited_standbys(self) -> int:
        """How many standbys a commit waits for; 0 with asynchronous replication (pkg/postgres/replication)."""
        return self.synchronous_number or max(self.min_sync_replicas, self.max_sync_replicas)

    @property
    def requires_standbys(self) -> bool:
        """Whether commits keep waiting if too few standbys are ready. With the legacy settings they do not."""
        return bool(self.synchronous_number) and self.data_durability in {"", "required"}

    @property
    def external_standbys(self) -> int:
        """How many synchronous standbys are listed by name, besides the instances of this cluster."""
        return len(self.standby_names_pre) + len(self.standby_names_post)

    @property
    def has_asynchronous_replicas(self) -> bool:
        """Whether the cluster has replicas, but commits wait for none of them."""
        return self.instances > 1 and not self.awaited_standbys

    def service(self, role: str) -> Ref:
        """Return the Service of the primary (``rw``), of the replicas (``ro``) or of all instances (``r``)."""
        return Ref(self.namespace, f"{self.name}-{role}")

    def owns(self, pod: PodView) -> bool:
        """Return whether a pod is one of its instances. Poolers and bootstrap jobs carry the cluster's label too."""
        if Ref(pod.namespace, pod.labels.get(CLUSTER_LABEL, "")) != self.ref:
            return False

        has_instance_role = pod.labels.get("cnpg.io/podRole", "instance") == "instance"
        is_pooler = POOLER_LABEL in pod.labels
        is_job = any(owner.kind == "Job" for owner in pod.owners)
        return has_instance_role and not is_pooler and not is_job


class PoolerView(ObjectView):
    """A PgBouncer in front of one Service of a PostgreSQL cluster. Clients use the Service with the Pooler's name."""

    resource = api_resource("postgresql.cnpg.io/v1", "poolers", "Pooler")

    cluster_name: str = at("spec.cluster.name", default="")
    role: str = at("spec.type", default="rw")
    """The instances that it connects to, as in ``PostgresView.service``."""
    instances: int = at("spec.instances", default=1)
    strategy: str = at("spec.deploymentStrategy.type", default="RollingUpdate")
    rolling_update: Object = at("spec.deploymentStrategy.rollingUpdate", default={})
    parameters: Strings = at("spec.pgbouncer.parameters", default={})
    raw_pod_spec: Object = at("spec.template.spec", default={})
    """The pod template's spec as a raw document, for a patch that has to repeat an entire list."""

    @property
    def cluster(self) -> Ref:
        return Ref(self.namespace, self.cluster_name)

    @property
    def upstream_service(self) -> Ref:
        """The Service of the PostgreSQL cluster that PgBouncer connects to."""
        return Ref(self.namespace, f"{self.cluster_name}-{self.role}")

    def owns(self, pod: PodView) -> bool:
        """Return whether a pod is labeled as an instance of this Pooler."""
        return Ref(pod.namespace, pod.labels.get(POOLER_LABEL, "")) == self.ref

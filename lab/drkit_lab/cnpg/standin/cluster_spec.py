"""The supported subset of a CloudNativePG ``Cluster``, and its translation to Patroni's configuration.

Fields and defaults follow https://cloudnative-pg.io/documentation/1.25/cloudnative-pg.v1/.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

Object = dict[str, Any]

CLUSTER_LABEL = "cnpg.io/cluster"
INSTANCE_LABEL = "cnpg.io/instanceName"
INSTANCE_ROLE_LABEL = "cnpg.io/instanceRole"
"""Selects the pods of the Services. As in CloudNativePG, only the operator sets it."""
OLD_ROLE_LABEL = "role"
"""Patroni reports each instance's role in this label."""
PLACEMENT_ANNOTATION = "cnpg.io/stand-in-affinity"
"""The Cluster's ``affinity`` when a pod was created. The pod's own spec also has the API server's defaults."""
POD_ROLE_LABEL = "cnpg.io/podRole"
PRIMARY = "primary"
REPLICA = "replica"
API_VERSION = "postgresql.cnpg.io/v1"

REPLICATION_USER = "streaming_replica"
POOLER_USER = "cnpg_pooler_pgbouncer"
CERTIFICATES = "/etc/cnpg-stand-in-certificates"
_REPLICATION_LOGIN = {
    "username": REPLICATION_USER,
    "sslmode": "verify-ca",
    "sslrootcert": f"{CERTIFICATES}/ca.crt",
    "sslcert": f"{CERTIFICATES}/replication.crt",
    "sslkey": f"{CERTIFICATES}/replication.key",
}
_TLS = {
    "ssl": "on",
    "ssl_ca_file": f"{CERTIFICATES}/ca.crt",
    "ssl_cert_file": f"{CERTIFICATES}/server.crt",
    "ssl_key_file": f"{CERTIFICATES}/server.key",
}

SOCKET_DIRECTORY = "/controller/run"
"""The same directory as in CloudNativePG."""

DATA = "/var/lib/postgresql/data/pgdata"
PORT = 5432
REST_PORT = 8008

LEADER_ANNOTATION = "leader"
"""Names the holder of Patroni's lock, on the ConfigMap ``<cluster>-leader``."""

LOCK_SECONDS = 20
"""Patroni's lock expires after this time, even if Kubernetes has not noticed a lost node. Patroni allows no less."""
PRIMARY_LEASE_SECONDS = 15
"""The default of a Cluster's ``primaryLease.leaseDurationSeconds``."""

LOOP_SECONDS = 5
RETRY_SECONDS = 5

PARAMETERS = {
    # CloudNativePG's own defaults.
    "max_connections": "100",
    "wal_level": "logical",
    "wal_log_hints": "on",
    "wal_keep_size": "512MB",
    "wal_sender_timeout": "5s",
    "wal_receiver_timeout": "5s",
    "hot_standby": "on",
    "max_replication_slots": "32",
    "max_worker_processes": "32",
    "password_encryption": "scram-sha-256",
}


@dataclass(frozen=True)
class InitdbSpec:
    """The ``bootstrap.initdb`` section of a Cluster."""

    database: str
    owner: str
    secret: str
    """The name of the Secret with the owner's password."""
    post_init: tuple[str, ...] = ()
    """SQL statements for the database ``postgres``."""
    post_init_application: tuple[str, ...] = ()
    """SQL statements for the application's database."""
    encoding: str = "UTF8"
    collate: str = "C"
    ctype: str = "C"


@dataclass(frozen=True, kw_only=True)
class ClusterSpec:
    """A cluster of PostgreSQL instances."""

    namespace: str
    name: str
    uid: str
    instances: int
    image: str
    pull_policy: str
    size: str
    """The size of each instance's volume, such as ``1Gi``."""
    storage_class: str | None
    bootstrap: InitdbSpec
    affinity: Mapping[str, Any]
    superuser_access: bool
    synchronous: Mapping[str, Any] | None
    """The section ``postgresql.synchronous``, or None for asynchronous replication."""
    parameters: Mapping[str, str] = field(default_factory=dict)
    resources: Mapping[str, Any] = field(default_factory=dict)
    managed_roles: Mapping[str, bool] = field(default_factory=dict)
    """The roles of ``managed.roles``, and whether each may log in. They are created once, with the cluster."""
    lease_seconds: int = PRIMARY_LEASE_SECONDS
    updates_by_switchover: bool = False
    protects_primary: bool = True
    """Whether a disruption budget keeps the primary from being evicted (``enablePDB``)."""

    @property
    def app_secret(self) -> str:
        """The Secret with the owner's password."""
        return self.bootstrap.secret

    @property
    def superuser_secret(self) -> str:
        """The Secret with the superuser's password. It exists only with ``enableSuperuserAccess``."""
        return f"{self.name}-superuser"

    @property
    def ca_secret(self) -> str:
        """The Secret with the CA that signs the certificates of servers and clients."""
        return f"{self.name}-ca"

    @property
    def server_secret(self) -> str:
        """The Secret with the servers' certificate."""
        return f"{self.name}-server"

    @property
    def replication_secret(self) -> str:
        """The Secret with the client certificate of ``streaming_replica``."""
        return f"{self.name}-replication"

    @property
    def pooler_secret(self) -> str:
        """The Secret with PgBouncer's client certificate."""
        return f"{self.name}-pooler"

    @property
    def config_map(self) -> str:
        return f"{self.name}-stand-in"

    @property
    def placement(self) -> str:
        """The value of ``PLACEMENT_ANNOTATION`` on a pod that is up to date."""
        return json.dumps(self.affinity, sort_keys=True)

    def instance_name(self, number: int) -> str:
        """Return the name shared by an instance, its pod and its volume claim."""
        return f"{self.name}-{number}"

    def instance_number(self, instance: str) -> int:
        return int(instance.removeprefix(f"{self.name}-"))


def parse_cluster(cluster: Object) -> ClusterSpec:
    """Parse a Cluster object. The API server has already checked the required fields."""
    metadata = cluster["metadata"]
    spec = cluster["spec"]
    name = metadata["name"]
    postgresql = spec.get("postgresql", {})
    roles = spec.get("managed", {}).get("roles", ())

    return ClusterSpec(
        namespace=metadata["namespace"],
        name=name,
        uid=metadata["uid"],
        instances=spec["instances"],
        image=spec["imageName"],
        pull_policy=spec.get("imagePullPolicy", "IfNotPresent"),
        size=spec["storage"]["size"],
        storage_class=spec["storage"].get("storageClass"),
        bootstrap=_parse_initdb(spec.get("bootstrap", {}), name),
        affinity=spec.get("affinity", {}),
        superuser_access=bool(spec.get("enableSuperuserAccess", False)),
        synchronous=postgresql.get("synchronous"),
        parameters=dict(postgresql.get("parameters", {})),
        resources=dict(spec.get("resources", {})),
        managed_roles={role["name"]: bool(role.get("login")) for role in roles if role.get("ensure") != "absent"},
        lease_seconds=spec.get("primaryLease", {}).get("leaseDurationSeconds", PRIMARY_LEASE_SECONDS),
        updates_by_switchover=spec.get("primaryUpdateMethod") == "switchover",
        protects_primary=spec.get("enablePDB", True),
    )


def _parse_initdb(bootstrap: Object, cluster_name: str) -> InitdbSpec:
    # Every method is taken for initdb. All name the database, its owner and the Secret in the same way.
    method: Object = next(iter(bootstrap.values()), {})
    database = method.get("database") or "app"

    return InitdbSpec(
        database=database,
        owner=method.get("owner") or database,
        secret=method.get("secret", {}).get("name") or f"{cluster_name}-app",
        post_init=tuple(method.get("postInitSQL", ())),
        post_init_application=tuple(method.get("postInitApplicationSQL", ())),
        encoding=method.get("encoding") or "UTF8",
        collate=method.get("localeCollate") or "C",
        ctype=method.get("localeCType") or "C",
    )


def owned_metadata(spec: ClusterSpec, name: str, labels: Mapping[str, str] | None = None) -> Object:
    """Return the metadata of an object that is labeled with the cluster and deleted with it."""
    return {
        "name": name,
        "namespace": spec.namespace,
        "labels": {CLUSTER_LABEL: spec.name, **(labels or {})},
        "ownerReferences": [owner_reference(spec)],
    }


def owner_reference(spec: ClusterSpec) -> Object:
    """Return a controller reference to the cluster."""
    return {
        "apiVersion": API_VERSION,
        "kind": "Cluster",
        "name": spec.name,
        "uid": spec.uid,
        "controller": True,
        "blockOwnerDeletion": True,
    }


def patroni_config(spec: ClusterSpec) -> dict[str, Any]:
    """Return the Patroni 4.0 configuration that all instances share (https://patroni.readthedocs.io).

    Per-instance settings are passed in the environment.
    """
    return {
        "scope": spec.name,
        "kubernetes": {
            "namespace": spec.namespace,
            "labels": {CLUSTER_LABEL: spec.name, POD_ROLE_LABEL: "instance"},
            "scope_label": CLUSTER_LABEL,
            "role_label": OLD_ROLE_LABEL,
            "leader_label_value": PRIMARY,
            "follower_label_value": REPLICA,
            "use_endpoints": False,
        },
        "restapi": {"listen": f"0.0.0.0:{REST_PORT}"},
        "bootstrap": _patroni_bootstrap(spec),
        "postgresql": {
            "listen": f"0.0.0.0:{PORT}",
            "data_dir": DATA,
            "pgpass": f"{SOCKET_DIRECTORY}/pgpass",
            "use_unix_socket": True,
            # As in CloudNativePG, a replica that joins a busy primary waits for minutes.
            "basebackup": [{"checkpoint": "spread"}],
            "remove_data_directory_on_rewind_failure": True,
            "remove_data_directory_on_diverged_timelines": True,
            "parameters": {"unix_socket_directories": SOCKET_DIRECTORY, **_TLS},
            "pg_hba": [
                "local all postgres peer",
                # CloudNativePG's fixed rules (pkg/postgres/configuration.go).
                f"hostssl postgres {REPLICATION_USER} all cert",
                f"hostssl replication {REPLICATION_USER} all cert",
                f"hostssl all {POOLER_USER} all cert",
                "host all all all scram-sha-256",
            ],
            "authentication": {
                # Peer authentication over the socket needs no password.
                "superuser": {"username": "postgres"},
                "replication": _REPLICATION_LOGIN,
                "rewind": _REPLICATION_LOGIN,
            },
        },
    }


def _patroni_bootstrap(spec: ClusterSpec) -> Object:
    """Return the section that Patroni applies only once, when it creates the cluster."""
    bootstrap: Object = {
        "dcs": _patroni_dynamic_config(spec),
        "initdb": [
            {"encoding": spec.bootstrap.encoding},
            {"locale": "C"},
            {"lc-collate": spec.bootstrap.collate},
            {"lc-ctype": spec.bootstrap.ctype},
        ],
    }

    bootstrap["post_init"] = "python3 /controller/instance.py bootstrap"
    return bootstrap


def _patroni_dynamic_config(spec: ClusterSpec) -> Object:
    synchronous = spec.synchronous or {}
    requires_durability = synchronous.get("dataDurability", "required") == "required"

    # CloudNativePG keeps the replication slots that a user creates. Patroni can do so only by keeping all physical
    # slots, so that is enabled only if the WAL that a slot retains is limited.
    ignored_slots: list[Object] = []
    if "max_slot_wal_keep_size" in spec.parameters:
        ignored_slots.append({"type": "physical"})

    return {
        "ttl": LOCK_SECONDS,
        "loop_wait": LOOP_SECONDS,
        "retry_timeout": RETRY_SECONDS,
        # As in CloudNativePG, the primary survives an API server outage if it can reach its replicas.
        "failsafe_mode": True,
        "ignore_slots": ignored_slots,
        "synchronous_mode": bool(synchronous),
        "synchronous_mode_strict": bool(synchronous) and requires_durability,
        "synchronous_node_count": int(synchronous.get("number", 1)),
        "postgresql": {
            "use_pg_rewind": True,
            "use_slots": True,
            "parameters": {**PARAMETERS, **spec.parameters},
        },
    }

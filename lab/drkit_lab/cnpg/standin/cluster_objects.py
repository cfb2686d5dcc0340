"""Builders for the Kubernetes objects that CloudNativePG would create for a Cluster."""

from __future__ import annotations

import base64
import json
import subprocess
import tempfile
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

from .cluster_spec import (
    CERTIFICATES,
    CLUSTER_LABEL,
    DATA,
    INSTANCE_LABEL,
    INSTANCE_ROLE_LABEL,
    LEADER_ANNOTATION,
    PLACEMENT_ANNOTATION,
    POD_ROLE_LABEL,
    PORT,
    PRIMARY,
    REPLICA,
    REST_PORT,
    ClusterSpec,
    Object,
    owned_metadata,
    patroni_config,
)

POSTGRES_ID = 26
"""The user and group that CloudNativePG runs PostgreSQL as."""

_VOLUME = DATA.rpartition("/")[0]
_SETTINGS = "/etc/cnpg-stand-in"
_SECRETS = "/etc/cnpg-stand-in-secrets"

_OPENSSL_REQUEST = ("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "3650")
_OPENSSL_TIMEOUT_SECONDS = 60.0


def build_shared_objects(spec: ClusterSpec) -> dict[str, Object]:
    """Return the objects that all instances share, by API path."""
    core = f"/api/v1/namespaces/{spec.namespace}"
    rbac = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{spec.namespace}"

    objects = {
        f"{core}/serviceaccounts/{spec.name}": _service_account(spec),
        f"{rbac}/roles/{spec.name}": _role(spec),
        f"{rbac}/rolebindings/{spec.name}": _binding(spec),
        f"{core}/configmaps/{spec.config_map}": _settings(spec),
        f"{core}/services/{spec.name}-rw": _service(spec, "rw", role=PRIMARY),
        f"{core}/services/{spec.name}-ro": _service(spec, "ro", role=REPLICA),
        f"{core}/services/{spec.name}-r": _service(spec, "r", role=None),
    }

    if spec.protects_primary:
        budgets = f"/apis/policy/v1/namespaces/{spec.namespace}/poddisruptionbudgets"
        objects[f"{budgets}/{spec.name}-primary"] = _primary_budget(spec)

    return objects


def _primary_budget(spec: ClusterSpec) -> Object:
    """Return the budget that makes a drain wait for the switchover (pkg/specs/poddisruptionbudget.go)."""
    primary = {CLUSTER_LABEL: spec.name, INSTANCE_ROLE_LABEL: PRIMARY}

    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": owned_metadata(spec, f"{spec.name}-primary"),
        "spec": {"minAvailable": 1, "selector": {"matchLabels": primary}},
    }


def build_promotion_request(spec: ClusterSpec, candidate: str, primary: str | None) -> Object:
    """Return the ConfigMap that ``patronictl switchover`` writes, or ``patronictl failover`` if there is no primary.

    Patroni removes its annotations when it is done.
    """
    metadata = owned_metadata(spec, f"{spec.name}-failover", {POD_ROLE_LABEL: "instance"})
    metadata["annotations"] = {"leader": primary or "", "member": candidate}

    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}


def _service_account(spec: ClusterSpec) -> Object:
    return {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": owned_metadata(spec, spec.name)}


def _role(spec: ClusterSpec) -> Object:
    return {
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "Role",
        "metadata": owned_metadata(spec, spec.name),
        # Patroni needs these to keep its state in ConfigMaps.
        "rules": [
            {
                "apiGroups": [""],
                "resources": ["configmaps"],
                "verbs": ["create", "get", "list", "patch", "update", "watch", "delete", "deletecollection"],
            },
            {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list", "patch", "update", "watch"]},
            {
                "apiGroups": ["postgresql.cnpg.io"],
                "resources": ["clusters"],
                "resourceNames": [spec.name],
                "verbs": ["get"],
            },
        ],
    }


def _binding(spec: ClusterSpec) -> Object:
    return {
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "RoleBinding",
        "metadata": owned_metadata(spec, spec.name),
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": spec.name},
        "subjects": [{"kind": "ServiceAccount", "name": spec.name, "namespace": spec.namespace}],
    }


def _settings(spec: ClusterSpec) -> Object:
    """Return the ConfigMap with the files that Patroni and ``instance.py`` read."""
    initdb = spec.bootstrap
    bootstrap = {
        "database": initdb.database,
        "owner": initdb.owner,
        "managed_roles": spec.managed_roles,
        "post_init": initdb.post_init,
        "post_init_application": initdb.post_init_application,
    }

    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": owned_metadata(spec, spec.config_map),
        "data": {
            "patroni.yml": json.dumps(patroni_config(spec), indent=1),
            "bootstrap.json": json.dumps(bootstrap, indent=1),
        },
    }


def _service(spec: ClusterSpec, suffix: str, role: str | None) -> Object:
    """Return a Service for the instances that have a role, or for all instances if ``role`` is None."""
    if role is None:
        selector = {CLUSTER_LABEL: spec.name, POD_ROLE_LABEL: "instance"}
    else:
        selector = {CLUSTER_LABEL: spec.name, INSTANCE_ROLE_LABEL: role}

    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": owned_metadata(spec, f"{spec.name}-{suffix}"),
        "spec": {
            "type": "ClusterIP",
            "selector": selector,
            "ports": [{"name": "postgres", "port": PORT, "targetPort": PORT, "protocol": "TCP"}],
        },
    }


def build_primary_lease(spec: ClusterSpec, lock: Mapping[str, str]) -> Object:
    """Return the Lease that the primary holds since CloudNativePG 1.30 (internal/controller/primary_lease.go).

    Here Patroni's own lock decides who is promoted, and the Lease shows it. ``lock`` holds that lock's annotations.
    """
    lease: Object = {
        "holderIdentity": lock.get(LEADER_ANNOTATION, ""),
        "leaseDurationSeconds": spec.lease_seconds,
        "leaseTransitions": int(lock.get("transitions", 0)),
    }

    for key in lock.keys() & {"acquireTime", "renewTime"}:
        moment = datetime.fromisoformat(lock[key]).astimezone(UTC)
        lease[key] = f"{moment:%Y-%m-%dT%H:%M:%S.%fZ}"

    metadata = owned_metadata(spec, spec.name)
    return {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": lease}


def build_login_secret(spec: ClusterSpec, name: str, user: str, database: str, password: str) -> Object:
    """Return a user's Secret in CloudNativePG's format. The database ``*`` stands for all databases."""
    host = f"{spec.name}-rw"
    address = f"{host}.{spec.namespace}:{PORT}/{database}"

    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/basic-auth",
        "metadata": owned_metadata(spec, name),
        "stringData": {
            "username": user,
            "user": user,
            "password": password,
            "dbname": database,
            "host": host,
            "port": str(PORT),
            "uri": f"postgresql://{user}:{password}@{address}",
            "jdbc-uri": f"jdbc:postgresql://{address}?password={password}&user={user}",
            "pgpass": f"{host}:{PORT}:{database}:{user}:{password}\n",
        },
    }


def build_claim(spec: ClusterSpec, number: int) -> Object:
    """Return the volume claim of an instance."""
    name = spec.instance_name(number)
    body: Object = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": owned_metadata(spec, name, {INSTANCE_LABEL: name, "cnpg.io/pvcRole": "PG_DATA"}),
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": spec.size}}},
    }

    if spec.storage_class is not None:
        body["spec"]["storageClassName"] = spec.storage_class

    return body


def build_pod(spec: ClusterSpec, number: int, operator_image: str) -> Object:
    """Return the pod of an instance.

    As in CloudNativePG, an init container copies the instance manager from the operator's image.
    """
    name = spec.instance_name(number)
    labels = {INSTANCE_LABEL: name, POD_ROLE_LABEL: "instance"}

    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": owned_metadata(spec, name, labels) | {"annotations": {PLACEMENT_ANNOTATION: spec.placement}},
        "spec": {
            "hostname": name,
            "serviceAccountName": spec.name,
            "terminationGracePeriodSeconds": 60,
            "securityContext": {"runAsUser": POSTGRES_ID, "runAsGroup": POSTGRES_ID, "fsGroup": POSTGRES_ID},
            "initContainers": [
                {
                    "name": "bootstrap-controller",
                    "image": operator_image,
                    "imagePullPolicy": "IfNotPresent",
                    "command": ["cp", "/usr/local/lib/cnpg-stand-in/cnpg_standin/instance.py", "/controller/"],
                    "volumeMounts": [{"name": "controller", "mountPath": "/controller"}],
                }
            ],
            "containers": [_postgres_container(spec, name)],
            "volumes": _volumes(spec, name),
            **_placement(spec),
        },
    }


def _postgres_container(spec: ClusterSpec, name: str) -> Object:
    mounts: list[Object] = [
        {"name": "pgdata", "mountPath": _VOLUME},
        {"name": "controller", "mountPath": "/controller"},
        {"name": "settings", "mountPath": _SETTINGS, "readOnly": True},
        {"name": "certificates", "mountPath": CERTIFICATES, "readOnly": True},
    ]
    for purpose in _password_secrets(spec):
        mounts.append({"name": purpose, "mountPath": f"{_SECRETS}/{purpose}", "readOnly": True})

    return {
        "name": "postgres",
        "image": spec.image,
        "imagePullPolicy": spec.pull_policy,
        "command": ["python3", "/controller/instance.py", "run"],
        "resources": dict(spec.resources),
        "env": _environment(spec, name),
        "ports": [
            {"name": "postgresql", "containerPort": PORT},
            {"name": "status", "containerPort": REST_PORT},
        ],
        "readinessProbe": {
            "httpGet": {"path": "/readiness", "port": REST_PORT},
            "periodSeconds": 5,
            "timeoutSeconds": 5,
            "failureThreshold": 3,
        },
        "volumeMounts": mounts,
    }


def _environment(spec: ClusterSpec, name: str) -> list[Object]:
    return [
        {"name": "POD_NAME", "value": name},
        {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
        {"name": "PATRONI_NAME", "value": name},
        {"name": "PATRONI_KUBERNETES_POD_IP", "value": "$(POD_IP)"},
        {"name": "PATRONI_RESTAPI_CONNECT_ADDRESS", "value": f"$(POD_IP):{REST_PORT}"},
        {"name": "PATRONI_POSTGRESQL_CONNECT_ADDRESS", "value": f"$(POD_IP):{PORT}"},
        {"name": "NAMESPACE", "value": spec.namespace},
        {"name": "CLUSTER_NAME", "value": spec.name},
        # Defaults for running psql in the container.
        {"name": "PGHOST", "value": "/controller/run"},
        {"name": "PGPORT", "value": str(PORT)},
        {"name": "PGDATA", "value": DATA},
    ]


def _password_secrets(spec: ClusterSpec) -> Mapping[str, str]:
    """Return the names of the Secrets whose passwords an instance applies, by purpose."""
    names = {"app": spec.app_secret}
    if spec.superuser_access:
        names["superuser"] = spec.superuser_secret

    return names


def _volumes(spec: ClusterSpec, name: str) -> list[Object]:
    volumes: list[Object] = [
        {"name": "pgdata", "persistentVolumeClaim": {"claimName": name}},
        {"name": "controller", "emptyDir": {}},
        {"name": "settings", "configMap": {"name": spec.config_map}},
        {"name": "certificates", "projected": _certificate_projection(spec)},
    ]
    for purpose, secret in _password_secrets(spec).items():
        volumes.append({"name": purpose, "secret": {"secretName": secret}})

    return volumes


def _certificate_projection(spec: ClusterSpec) -> Object:
    """Return a projected volume with the instance's certificates."""
    items_by_secret = {
        spec.ca_secret: [{"key": "ca.crt", "path": "ca.crt"}],
        spec.server_secret: [
            {"key": "tls.crt", "path": "server.crt"},
            {"key": "tls.key", "path": "server.key"},
        ],
        spec.replication_secret: [
            {"key": "tls.crt", "path": "replication.crt"},
            {"key": "tls.key", "path": "replication.key"},
        ],
    }

    sources = [{"secret": {"name": name, "items": items}} for name, items in items_by_secret.items()]
    return {"defaultMode": 0o640, "sources": sources}  # PostgreSQL refuses keys that all users can read


def _placement(spec: ClusterSpec) -> Object:
    """Translate the Cluster's ``affinity`` section into fields of a pod's spec."""
    placement: Object = {}
    for key in ("tolerations", "nodeSelector"):
        if spec.affinity.get(key) is not None:
            placement[key] = spec.affinity[key]

    affinity: Object = {}
    if "nodeAffinity" in spec.affinity:
        affinity["nodeAffinity"] = spec.affinity["nodeAffinity"]
    if spec.affinity.get("enablePodAntiAffinity", True):
        affinity["podAntiAffinity"] = _pod_anti_affinity(spec)

    if affinity:
        placement["affinity"] = affinity
    return placement


def _pod_anti_affinity(spec: ClusterSpec) -> Object:
    term = {
        "topologyKey": spec.affinity.get("topologyKey", "kubernetes.io/hostname"),
        "labelSelector": {"matchLabels": {CLUSTER_LABEL: spec.name, POD_ROLE_LABEL: "instance"}},
    }

    if spec.affinity.get("podAntiAffinityType") == "required":
        return {"requiredDuringSchedulingIgnoredDuringExecution": [term]}
    return {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]}


def generate_ca_secret(spec: ClusterSpec) -> Object:
    """Return the Secret of a new CA, like CloudNativePG's (internal/controller/cluster_pki.go).

    The stand-in does not renew certificates, so they last ten years instead of 90 days.
    """
    data = _generate_certificate("ca", {}, "-subj", f"/OU={spec.namespace}/CN={spec.name}")
    return _certificate_secret(spec, spec.ca_secret, "Opaque", data)


def generate_tls_secret(spec: ClusterSpec, name: str, ca: Object, common_name: str) -> Object:
    """Return the Secret of a new certificate, signed by the CA in the Secret ``ca``.

    The name ``spec.server_secret`` gives the PostgreSQL servers' certificate. Any other name gives a client's, whose
    ``common_name`` is the role that it logs in as.
    """
    options = ["-subj", f"/CN={common_name}", "-CA", "ca.crt", "-CAkey", "ca.key"]
    options += ["-addext", "basicConstraints=critical,CA:FALSE"]

    if name == spec.server_secret:
        alternative_names = ",".join(f"DNS:{host}" for host in _service_hosts(spec))
        options += ["-addext", "extendedKeyUsage=serverAuth", "-addext", f"subjectAltName={alternative_names}"]
    else:
        options += ["-addext", "extendedKeyUsage=clientAuth"]

    data = _generate_certificate("tls", decode_secret(ca), *options)
    return _certificate_secret(spec, name, "kubernetes.io/tls", data)


def _service_hosts(spec: ClusterSpec) -> list[str]:
    hosts: list[str] = []
    for suffix in ("rw", "ro", "r"):
        service = f"{spec.name}-{suffix}"
        hosts += [service, f"{service}.{spec.namespace}", f"{service}.{spec.namespace}.svc"]

    return hosts


def decode_secret(secret: Object) -> dict[str, str]:
    """Return the decoded data of a Secret."""
    return {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}


def _generate_certificate(stem: str, inputs: Mapping[str, str], *options: str) -> dict[str, str]:
    """Run openssl in a directory with the files in ``inputs``. Return ``<stem>.crt`` and ``<stem>.key`` in base64."""
    certificate = f"{stem}.crt"
    key = f"{stem}.key"

    with tempfile.TemporaryDirectory() as directory:
        for name, text in inputs.items():
            Path(directory, name).write_text(text, encoding="ascii")

        argv = ["openssl", *_OPENSSL_REQUEST, *options, "-out", certificate, "-keyout", key]
        subprocess.run(argv, cwd=directory, check=True, timeout=_OPENSSL_TIMEOUT_SECONDS)

        return {name: base64.b64encode(Path(directory, name).read_bytes()).decode() for name in (certificate, key)}


def _certificate_secret(spec: ClusterSpec, name: str, kind: str, data: Mapping[str, str]) -> Object:
    return {"apiVersion": "v1", "kind": "Secret", "type": kind, "metadata": owned_metadata(spec, name), "data": data}

"""Builders for the PgBouncer Deployment, Service and Secret of a CloudNativePG ``Pooler``."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from .cluster_objects import POSTGRES_ID
from .cluster_spec import API_VERSION, CLUSTER_LABEL, POD_ROLE_LABEL, POOLER_USER, PORT, Object

POOLER_LABEL = "cnpg.io/poolerName"
_CONFIG = "/etc/pgbouncer-lab"
_PARAMETERS = {
    "max_client_conn": "100",
    "default_pool_size": "20",
    "ignore_startup_parameters": "extra_float_digits,options",
}


def is_integrated(cluster: str, poolers: list[Object], secret: Object | None) -> bool:
    """Return whether the operator sets up PgBouncer's login for a cluster.

    An existing Secret that the Cluster does not control means that the user integrates the pooler by hand
    (CloudNativePG 1.25 to 1.30: internal/controller/cluster_status.go, ``getPgbouncerIntegrationStatus``).
    """
    if not any(pooler["spec"]["cluster"]["name"] == cluster for pooler in poolers):
        return False
    if secret is None:
        return True

    cluster_reference = {"apiVersion": API_VERSION, "kind": "Cluster", "name": cluster, "controller": True}
    owners = secret["metadata"].get("ownerReferences", [])
    return any(cluster_reference.items() <= owner.items() for owner in owners)


def render_pgbouncer_config(pooler: Object) -> str:
    """Return the content of ``pgbouncer.ini``."""
    spec = pooler["spec"]
    bouncer = spec.get("pgbouncer", {})
    settings = {
        "listen_addr": "*",
        "listen_port": str(PORT),
        "unix_socket_dir": "",
        "pool_mode": bouncer.get("poolMode", "session"),
        "auth_type": "scram-sha-256",
        "server_tls_sslmode": "verify-ca",
        "server_tls_ca_file": f"{_CONFIG}/ca.crt",
        "server_tls_cert_file": f"{_CONFIG}/tls.crt",
        "server_tls_key_file": f"{_CONFIG}/tls.key",
        "auth_user": POOLER_USER,
        "auth_dbname": "postgres",
        "auth_query": "SELECT usename, passwd FROM public.user_search($1)",
        **_PARAMETERS,
        **bouncer.get("parameters", {}),
    }

    host = f"{spec['cluster']['name']}-{spec.get('type', 'rw')}"
    lines = [
        "; drkit lab: written by the stand-in for CloudNativePG",
        "[databases]",
        f"* = host={host} port={PORT}",
        "[pgbouncer]",
    ]
    lines += [f"{key} = {value}" for key, value in settings.items()]

    return "\n".join(lines) + "\n"


def build_pooler_objects(pooler: Object, image: str, certificates: dict[str, str]) -> dict[str, Object]:
    """Return the objects of a pooler, by API path.

    Args:
        image: the PgBouncer image to use if the pooler's template names none.
        certificates: ``ca.crt``, and ``tls.crt`` and ``tls.key`` of the role that looks up the clients' passwords.
    """
    name = pooler["metadata"]["name"]
    namespace = pooler["metadata"]["namespace"]

    files = {"pgbouncer.ini": render_pgbouncer_config(pooler), **certificates}
    secret = {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": _metadata(pooler, f"{name}-stand-in"),
        "stringData": files,
    }

    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": _metadata(pooler, name),
        "spec": {
            "type": "ClusterIP",
            "selector": {POOLER_LABEL: name},
            "ports": [{"name": "pgbouncer", "port": PORT, "targetPort": PORT, "protocol": "TCP"}],
        },
    }

    # The digest is part of the pod template, so the Deployment replaces its pods when the files change.
    digest = hashlib.sha256(json.dumps(files).encode()).hexdigest()[:16]

    core = f"/api/v1/namespaces/{namespace}"
    return {
        f"{core}/secrets/{name}-stand-in": secret,
        f"{core}/services/{name}": service,
        f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}": _deployment(pooler, image, digest),
    }


def _metadata(pooler: Object, name: str) -> Object:
    owner = pooler["metadata"]
    reference = {"apiVersion": API_VERSION, "kind": "Pooler", "name": owner["name"], "uid": owner["uid"]}

    return {
        "name": name,
        "namespace": owner["namespace"],
        "labels": _labels(pooler),
        "ownerReferences": [{**reference, "controller": True, "blockOwnerDeletion": True}],
    }


def _labels(pooler: Object) -> dict[str, str]:
    return {
        CLUSTER_LABEL: pooler["spec"]["cluster"]["name"],
        POOLER_LABEL: pooler["metadata"]["name"],
        POD_ROLE_LABEL: "pooler",
    }


def _deployment(pooler: Object, image: str, digest: str) -> Object:
    name = pooler["metadata"]["name"]
    spec = pooler["spec"]

    template = spec.get("template", {})
    pod_metadata = template.get("metadata", {})
    labels = {**pod_metadata.get("labels", {}), **_labels(pooler)}
    annotations = {**pod_metadata.get("annotations", {}), "cnpg.io/stand-in-settings": digest}

    deployment: Object = {
        "replicas": spec.get("instances", 1),
        "selector": {"matchLabels": {POOLER_LABEL: name}},
        "template": {
            "metadata": {"labels": labels, "annotations": annotations},
            "spec": _pod_spec(template.get("spec", {}), f"{name}-stand-in", image),
        },
    }
    if "deploymentStrategy" in spec:
        deployment["strategy"] = spec["deploymentStrategy"]

    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": _metadata(pooler, name), "spec": deployment}


def _pod_spec(template: dict[str, Any], secret_name: str, image: str) -> Object:
    """Merge the user's pod template with the defaults. The template wins, except for PgBouncer's volume mounts."""
    containers = {container["name"]: container for container in template.get("containers", [])}
    bouncer_overrides = containers.pop("pgbouncer", {})

    bouncer: Object = {
        "name": "pgbouncer",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["pgbouncer", f"{_CONFIG}/pgbouncer.ini"],
        "ports": [{"name": "pgbouncer", "containerPort": PORT}],
        "readinessProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 5, "timeoutSeconds": 5},
        **bouncer_overrides,
        "volumeMounts": [{"name": "settings", "mountPath": _CONFIG, "readOnly": True}],
    }

    return {
        "terminationGracePeriodSeconds": 10,
        "securityContext": {"runAsUser": POSTGRES_ID, "runAsGroup": POSTGRES_ID},
        **template,
        "containers": [bouncer, *containers.values()],
        "volumes": [*template.get("volumes", []), {"name": "settings", "secret": {"secretName": secret_name}}],
    }

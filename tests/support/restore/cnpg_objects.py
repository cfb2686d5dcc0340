"""The backed-up objects of a CloudNativePG cluster."""

from __future__ import annotations

import base64
from typing import Any

Object = dict[str, Any]
OWNER = {
    "apiVersion": "postgresql.cnpg.io/v1",
    "kind": "Cluster",
    "name": "main-db",
    "uid": "u1",
    "controller": True,
}
ID = "20260301t120000z-abc123"


def cluster(spec: Object | None = None, **metadata: Any) -> Object:
    """Return the reference Cluster as stored in the datastore."""
    return {
        "apiVersion": "postgresql.cnpg.io/v1",
        "kind": "Cluster",
        "metadata": {
            "name": "main-db",
            "namespace": "postgres",
            "uid": "u1",
            "resourceVersion": "7",
            "generation": 3,
            "managedFields": [{}],
            **metadata,
        },
        "spec": {
            "instances": 2,
            "imageName": "ghcr.io/cloudnative-pg/postgresql:17.2-1",
            "storage": {"size": "10Gi"},
            **(spec or {}),
        },
        "status": {"instanceNames": ["main-db-1"], "currentPrimary": "main-db-1"},
    }


def secret(name: str, *owners: Object, **data: str) -> Object:
    encoded = {key: base64.b64encode(value.encode()).decode() for key, value in data.items()}
    metadata: Object = {"name": name, "namespace": "postgres", "uid": name}
    return {"metadata": {**metadata, **({"ownerReferences": list(owners)} if owners else {})}, "data": encoded}


def make_object(name: str, *, labels: Object | None = None, spec: Object | None = None, **metadata: Any) -> Object:
    return {
        "metadata": {"name": name, "namespace": "postgres", "uid": f"uid {name}", "labels": labels or {}, **metadata},
        "spec": spec or {},
    }

"""Inputs of the stand-in for CloudNativePG."""

from __future__ import annotations

from typing import Any

from drkit_lab.cnpg.standin.cluster_spec import ClusterSpec, parse_cluster

OPERATOR = "lab/cnpg-stand-in:1"
IMAGE = "lab/postgresql:17-x"


def cluster(**extra: Any) -> ClusterSpec:
    """Return a cluster with two instances by default."""
    spec = {"instances": 2, "imageName": IMAGE, "storage": {"size": "1Gi"}, **extra}
    return parse_cluster({"metadata": {"name": "main-db", "namespace": "postgres", "uid": "u1"}, "spec": spec})

"""Dependencies along a request: the workload behind each Ingress, and the PostgreSQL services that it uses.

Database dependencies are inferred from host names in a workload's configuration. The configuration does not show which
requests need the database.
"""

from __future__ import annotations

import base64
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.posture.reading.routes import routes
from drkit.posture.reading.workloads import RUNNING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.cluster.kube import Object
    from drkit.posture.settings import Workload
    from drkit.posture.snapshot import Snapshot

_ROLES: Final = ("rw", "ro", "r")


def services(snapshot: Snapshot) -> tuple[str, ...]:
    """Return ``namespace/name`` of the services of all poolers and PostgreSQL clusters.

    Source: CloudNativePG, docs/src/service_management.md.
    """
    poolers = [f"{fields.namespace(pooler)}/{fields.name(pooler)}" for pooler in snapshot.of("poolers.postgresql.cnpg.io")]
    clusters = [f"{fields.namespace(cluster)}/{fields.name(cluster)}" for cluster in snapshot.of("clusters.postgresql.cnpg.io")]
    return (*poolers, *(f"{cluster}-{role}" for cluster in clusters for role in _ROLES))


def with_asked(snapshot: Snapshot, workloads: Iterable[Workload]) -> tuple[Workload, ...]:
    """Return the workloads with the PostgreSQL services that their configuration refers to."""
    candidates = services(snapshot)
    objects = {
        (kind, fields.namespace(obj), fields.name(obj)): obj
        for resource, kind in RUNNING.items()
        for obj in snapshot.of(resource)
    }
    return tuple(
        replace(workload, asks=_asks(snapshot, objects[workload.kind, workload.namespace, workload.name], candidates)) for workload in workloads
    )


def _asks(snapshot: Snapshot, workload: Object, known: Sequence[str]) -> tuple[str, ...]:
    namespace = fields.namespace(workload)
    used = {service for text in _written(snapshot, workload) for service in named(text, namespace, known)}
    used.update(service for name in secrets_of(workload) for service in snapshot.named.get(f"{namespace}/{name}", ()))
    return tuple(sorted(used))


def named(text: str, namespace: str, known: Iterable[str]) -> Iterator[str]:
    """Yield the services that a text mentions as ``name.namespace``, or as ``name`` within the same namespace."""
    for service in known:
        service_namespace, _, name = service.partition("/")
        suffix = "" if service_namespace == namespace else rf"\.{re.escape(service_namespace)}"
        if re.search(rf"(?<![\w.-]){re.escape(name)}{suffix}(?![\w-])", text):
            yield service


def named_by(secret: Object, known: Iterable[str]) -> tuple[str, ...]:
    """Return the services that the values of a Secret mention."""
    names = tuple(known)
    texts = []
    for value in fields.strings(secret, "data").values():
        try:
            texts.append(base64.b64decode(value).decode())
        except ValueError:
            continue
    return tuple(sorted({service for text in texts for service in named(text, fields.namespace(secret), names)}))


def secrets_behind(snapshot: Snapshot) -> set[tuple[str, str]]:
    """Return the namespace and name of each Secret that an ingress backend uses."""
    backends = {route.workload for route in routes(snapshot)}
    return {
        (fields.namespace(workload), name)
        for kind in RUNNING
        for workload in snapshot.of(kind)
        if f"{fields.namespace(workload)}/{fields.name(workload)}" in backends
        for name in secrets_of(workload)
    }


def secrets_of(workload: Object) -> tuple[str, ...]:
    """Return the names of the Secrets that a workload's containers and volumes refer to."""
    return tuple(sorted(set(_referred(workload, "secretKeyRef", "secretRef", "secret", "secretName")) - {""}))


def _referred(workload: Object, key: str, whole: str, volume: str, name: str) -> Iterator[str]:
    pod = fields.mapping(workload, "spec", "template", "spec")
    for container in fields.items(pod, "containers"):
        yield from (fields.text(entry, "valueFrom", key, "name") for entry in fields.items(container, "env"))
        yield from (fields.text(entry, whole, "name") for entry in fields.items(container, "envFrom"))
    yield from (fields.text(entry, volume, name) for entry in fields.items(pod, "volumes"))


def _written(snapshot: Snapshot, workload: Object) -> Iterator[str]:
    """Yield environment values, command-line arguments and ConfigMap values."""
    for container in fields.items(workload, "spec", "template", "spec", "containers"):
        yield from (fields.text(variable, "value") for variable in fields.items(container, "env"))
        for key in ("command", "args"):
            yield from (arg for arg in fields.items(container, key) if isinstance(arg, str))
    referenced = set(_referred(workload, "configMapKeyRef", "configMapRef", "configMap", "name"))
    for config_map in snapshot.of("configmaps"):
        if fields.namespace(config_map) == fields.namespace(workload) and fields.name(config_map) in referenced:
            yield from fields.strings(config_map, "data").values()

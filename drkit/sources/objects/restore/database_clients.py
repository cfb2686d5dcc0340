"""Find the workloads that connect to a database, by the Secrets that they read and the hosts that they mention."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.sources.objects.restore.suspend_workloads import NamespacedName, ObjectIdentity, object_identity, pod_spec

_SERVICE_SUFFIXES = ("-rw", "-ro", "-r")
_SECRET_SUFFIXES = ("-app", "-superuser", "-replication", "-ca", "-server")


@dataclass(frozen=True)
class DatabaseReferences:
    """The Services, Secrets and external host names through which workloads reach databases."""

    services: frozenset[NamespacedName]
    secrets: frozenset[NamespacedName]
    hosts: frozenset[str] = frozenset()


def find_database_references(
    clusters: Iterable[Object], poolers: Iterable[Object], secrets: Iterable[Object], hosts: Iterable[str] = ()
) -> DatabaseReferences:
    """Collect the Services and Secrets of CloudNativePG Clusters and Poolers.

    Args:
        secrets: all Secrets. Those that a Cluster owns count regardless of their names.
        hosts: the names and addresses of external databases, and other Services as ``NAMESPACE/NAME``.
    """
    addresses = [host.partition("/") for host in hosts]
    services = {(namespace, name) for namespace, _, name in addresses if name}
    external_hosts = frozenset(host for host, _, name in addresses if not name)
    credentials = set[NamespacedName]()
    owners = set[NamespacedName]()
    for cluster in clusters:
        namespace, name = fields.namespaced_name(cluster)
        owners.add((namespace, name))
        services |= {(namespace, name + suffix) for suffix in _SERVICE_SUFFIXES}
        services |= {(namespace, service) for service in _managed_services(cluster)}
        credentials |= {(namespace, name + suffix) for suffix in _SECRET_SUFFIXES}
        credentials |= {(namespace, secret_name) for secret_name in _login_secrets(cluster.get("spec") or {})}
    for secret in secrets:
        namespace, name = fields.namespaced_name(secret)
        references = secret["metadata"].get("ownerReferences") or []
        if any(owner.get("kind") == "Cluster" and (namespace, owner.get("name")) in owners for owner in references):
            credentials.add((namespace, name))
    services |= {fields.namespaced_name(pooler) for pooler in poolers}
    return DatabaseReferences(frozenset(services), frozenset(credentials), external_hosts)


def _managed_services(cluster: Object) -> Iterator[str]:
    for service in fields.items(cluster, "spec", "managed", "services", "additional"):
        if name := fields.text(service, "serviceTemplate", "metadata", "name"):
            yield name


def _login_secrets(spec: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names of the login Secrets in a Cluster's spec."""
    bootstrap = spec.get("bootstrap") or {}
    references = [spec.get("superuserSecret"), *((bootstrap.get(method) or {}).get("secret") for method in bootstrap)]
    references += [role.get("passwordSecret") for role in (spec.get("managed") or {}).get("roles") or []]
    for reference in references:
        if isinstance(reference, dict) and reference.get("name"):
            yield reference["name"]


def find_database_clients(
    workloads: Iterable[Object],
    references: DatabaseReferences,
    config_maps: Iterable[Object],
    secrets: Iterable[Object],
) -> set[ObjectIdentity]:
    """Return the workloads that use one of the databases.

    A workload uses a database if it reads one of the database's Secrets or mentions its host name in an environment
    variable, an argument, or a referenced ConfigMap or Secret. A bare Service name counts only within the same
    namespace (Kubernetes, "DNS for Services and Pods").
    """
    texts = _texts_by_name(config_maps, secrets)
    return {object_identity(workload) for workload in workloads if _uses_database(workload, references, texts)}


def find_workloads_that_name(
    databases: Iterable[str], workloads: Iterable[Object], config_maps: Iterable[Object], secrets: Iterable[Object]
) -> set[ObjectIdentity]:
    """Return the workloads whose settings have the name of one of the databases, other than in a host name."""
    names = "|".join(map(re.escape, databases))
    texts = _texts_by_name(config_maps, secrets)
    pattern = re.compile(rf"(?<![\w.-])(?:{names})(?![\w.@:-])")
    return {object_identity(obj) for obj in workloads if names and any(map(pattern.search, _settings(obj, texts)))}


def _settings(workload: Object, texts: Mapping[tuple[str, str, str], str]) -> list[str]:
    pod = pod_spec(workload)
    namespace = fields.namespace(workload)
    return [*_inline_values(pod), *(texts.get((kind, namespace, name), "") for kind, name in _config_sources(pod))]


def _texts_by_name(config_maps: Iterable[Object], secrets: Iterable[Object]) -> dict[tuple[str, str, str], str]:
    texts = {
        ("configMap", *fields.namespaced_name(config_map)): "\n".join(_config_map_texts(config_map))
        for config_map in config_maps
    }
    texts |= {("secret", *fields.namespaced_name(secret)): "\n".join(_secret_texts(secret)) for secret in secrets}
    return texts


def _config_map_texts(config_map: Object) -> Iterator[str]:
    yield from (str(value) for value in (config_map.get("data") or {}).values())


def _secret_texts(secret: Object) -> Iterator[str]:
    yield from (str(value) for value in (secret.get("stringData") or {}).values())
    for value in (secret.get("data") or {}).values():
        try:
            yield base64.b64decode(value, validate=True).decode(errors="replace")
        except (TypeError, ValueError):
            continue


def _uses_database(workload: Object, references: DatabaseReferences, texts: Mapping[tuple[str, str, str], str]) -> bool:
    namespace = workload["metadata"].get("namespace", "")
    pod = pod_spec(workload)
    inputs = set(_config_sources(pod))
    if any(kind == "secret" and (namespace, name) in references.secrets for kind, name in inputs):
        return True
    pattern = _host_pattern(references, namespace)
    return pattern is not None and any(pattern.search(text) for text in _settings(workload, texts))


def _containers(pod: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    for kind in ("initContainers", "containers"):
        yield from pod.get(kind) or []


def _inline_values(pod: Mapping[str, Any]) -> Iterator[str]:
    """Yield the commands, arguments and literal environment values of a pod's containers."""
    for container in _containers(pod):
        yield from map(str, (*(container.get("command") or []), *(container.get("args") or [])))
        yield from (str(variable["value"]) for variable in container.get("env") or [] if variable.get("value"))


def _config_sources(pod: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the kind and name of each ConfigMap and Secret that a pod reads."""
    for container in _containers(pod):
        sources = [variable.get("valueFrom") or {} for variable in container.get("env") or []]
        for source in (*sources, *(container.get("envFrom") or [])):
            for kind in ("configMap", "secret"):
                reference = source.get(f"{kind}KeyRef") or source.get(f"{kind}Ref") or {}
                if reference.get("name"):
                    yield kind, reference["name"]
    for volume in pod.get("volumes") or []:
        for source in (volume, *((volume.get("projected") or {}).get("sources") or [])):
            config_map = source.get("configMap") or {}
            secret = source.get("secret") or {}
            if config_map.get("name"):
                yield "configMap", config_map["name"]
            if secret.get("secretName") or secret.get("name"):
                yield "secret", secret.get("secretName") or secret["name"]


def _host_pattern(references: DatabaseReferences, namespace: str) -> re.Pattern[str] | None:
    """Return a pattern for the complete host names that resolve to a database from the namespace."""
    names = [
        rf"{re.escape(name)}\.{re.escape(service_namespace)}"
        if service_namespace != namespace
        else rf"{re.escape(name)}(?:\.{re.escape(service_namespace)})?"
        for service_namespace, name in sorted(references.services)
    ]
    names += [re.escape(host) for host in sorted(references.hosts)]
    if not names:
        return None
    return re.compile(rf"(?<![A-Za-z0-9_.-])(?:{'|'.join(names)})(?![A-Za-z0-9_-])(?!\.(?!svc\b)[A-Za-z0-9])")

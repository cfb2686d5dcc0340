"""Isolating a rehearsal from the live cluster, and managing the rehearsal's namespaces.

A rehearsal must not run scheduled jobs, request certificates, write to backups or take traffic. Therefore:

- CronJobs stay suspended.
- ACME issuers and certificate resolvers are dropped, because ACME rate limits apply per domain.
- The Secrets of drkit's own jobs, which unlock the vault, and CloudNativePG's backup settings are dropped.
- Controllers that change DNS or servers, and GitOps controllers, are dropped.
- Hetzner's cloud controller runs with load balancers and routes disabled.
- Static volumes are dropped unless they are node-local, because claiming one would attach it to the rehearsal.
- Hetzner's CSI driver labels new volumes, so that they are deleted with the rehearsal.
- Inside the live cluster, ingresses and routes are dropped, and LoadBalancer Services become ClusterIP.
"""

from __future__ import annotations

import copy
import io
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit import bounded_yaml
from drkit.clock import from_text
from drkit.cronjobs.pods import APPLICATION
from drkit.restore.programs import WAKE_LAST, containers, is_one_of, wakes_last

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from datetime import datetime

    from drkit.cluster.kube import Object

RESTORE: Final = "drkit.dev/rehearsal"
"""Holds the restore id. A namespace with this label is deleted when it expires."""
EXPIRES: Final = "drkit.dev/expires"
"""Holds the expiry as Unix time, because label values cannot contain colons."""

_ISSUERS: Final = frozenset({"Issuer", "ClusterIssuer"})
_ACME_GROUP: Final = "acme.cert-manager.io"
_CNPG: Final = "postgresql.cnpg.io"
_HELM: Final = "helm.cattle.io"
_RESOLVER: Final = re.compile(r"--certificatesresolvers\.", re.IGNORECASE)
"""See Traefik, "Certificate Resolvers"."""
_RESOLVERS: Final = frozenset({"certificatesresolvers", "certresolvers"})
"""The equivalent keys in the values of Traefik's chart, in lower case."""
_LEADING: Final = frozenset(
    {"Ingress", "IngressRoute", "IngressRouteTCP", "IngressRouteUDP"}
    | {f"{protocol}Route" for protocol in ("HTTP", "GRPC", "TLS", "TCP", "UDP")}
)
"""The kinds that route host names in Kubernetes, Traefik and the Gateway API."""
_OF_A_BALANCER: Final = frozenset(
    {"allocateLoadBalancerNodePorts", "loadBalancerClass", "loadBalancerIP", "loadBalancerSourceRanges", "externalIPs"}
    | {"externalTrafficPolicy", "healthCheckNodePort"}
)
_WITH_PODS: Final = frozenset({"Deployment", "DaemonSet", "StatefulSet", "ReplicaSet", "Pod", "Job"})
_CLOUD: Final = ("hcloud-cloud-controller-manager", "hetzner-cloud-controller-manager")
"""Image and chart names. The controller has to run, because nodes stay tainted until it initializes them."""
_LEFT_ALONE: Final = {"HCLOUD_LOAD_BALANCERS_ENABLED": "false", "HCLOUD_NETWORK_ROUTES_ENABLED": "false"}
"""Keeps the controller from retargeting the live load balancer and deleting the live cluster's routes.

Source: github.com/hetznercloud/hcloud-cloud-controller-manager, internal/config and hcloud/load_balancers.go.
"""
_DRIVER: Final = ("hcloud-csi",)
_LABELS: Final = "HCLOUD_VOLUME_EXTRA_LABELS"
"""Labels that the CSI driver (2.14 or later) adds to new volumes, as ``key=value,…``.

Source: github.com/hetznercloud/csi-driver, docs/kubernetes/explanation/volume-labels.md.
"""
_ON_A_NODE: Final = frozenset({"local", "hostPath"})
_ARCHIVES: Final = ("backup", "plugins")

Name = tuple[str, str]


@dataclass(frozen=True)
class Quarantine:
    """A transform that drops or modifies objects so that a rehearsal cannot affect the live cluster.

    Attributes:
        secrets: the Secrets to drop.
        in_live_cluster: whether the rehearsal runs in namespaces of the live cluster.
        provider_labels: the labels for the provider resources that the rehearsal creates.
    """

    secrets: frozenset[Name] = frozenset()
    beside: bool = False
    marks: tuple[tuple[str, str], ...] = ()

    def __call__(self, obj: Object) -> Object | None:
        """Return the object to apply, or None to skip it. The argument is not modified."""
        group, kind = str(obj.get("apiVersion", "")).rpartition("/")[0], obj.get("kind")
        if self._stays_out(group, kind, obj):
            return None
        if group == "batch" and kind == "CronJob":
            return _with_spec(obj, {**_spec(obj), "suspend": True})
        if group == _CNPG and kind == "Cluster":
            return _with_spec(obj, {key: value for key, value in _spec(obj).items() if key not in _ARCHIVES})
        if group == _HELM:
            return _without_resolvers(obj)
        if self.beside and kind == "Service" and _spec(obj).get("type") == "LoadBalancer":
            return _with_spec(obj, _inside(_spec(obj)))
        return self._tamed(obj) if kind in _WITH_PODS else obj

    def _tamed(self, obj: Object) -> Object:
        """Remove certificate resolver flags and restrict Hetzner's controllers."""
        changed = copy.deepcopy(obj)
        for container in containers(changed):
            if settings := self._settings(container.get("image")):
                others = [variable for variable in container.get("env") or () if variable.get("name") not in settings]
                container["env"] = [*others, *({"name": name, "value": value} for name, value in settings.items())]
            for key in ("args", "command"):
                if isinstance(container.get(key), list):
                    container[key] = [argument for argument in container[key] if not _RESOLVER.match(str(argument))]
        return changed

    def _settings(self, image: Any) -> Mapping[str, str]:
        if is_one_of(image, _DRIVER) and self.marks:
            return {_LABELS: ",".join(f"{key}={value}" for key, value in self.marks)}
        return _LEFT_ALONE if is_one_of(image, _CLOUD) else {}

    def _stays_out(self, group: str, kind: Any, obj: Object) -> bool:
        if (kind in _WITH_PODS and wakes_last(obj)) or (self.beside and kind in _LEADING):
            return True
        match group:
            case "":
                return (kind == "Secret" and _name(obj) in self.secrets) or (
                    kind == "PersistentVolume" and (self.beside or not _ON_A_NODE & _spec(obj).keys())
                )
            case "cert-manager.io":
                return kind in _ISSUERS and "acme" in _spec(obj)
            case "postgresql.cnpg.io":
                return kind in {"ScheduledBackup", "Backup"}
            case "helm.cattle.io":
                # The objects that the chart installed are in the backup too, and are filtered individually.
                return is_one_of(_spec(obj).get("chart"), WAKE_LAST + _CLOUD + _DRIVER)
            case _:
                return group == _ACME_GROUP


def backup_secrets(objects: Iterable[Object]) -> frozenset[Name]:
    """Return the Secrets that drkit's own jobs mount or read."""
    secrets = set()
    for obj in objects:
        labels = (obj.get("metadata") or {}).get("labels") or {}
        if obj.get("kind") in {"CronJob", "Job"} and APPLICATION.items() <= labels.items():
            secrets |= {(_name(obj)[0], name) for name in _secrets_in(_spec(obj))}
    return frozenset(secrets)


def _secrets_in(value: Any) -> Iterator[str]:
    """Yield the Secret names in a pod spec: volumes, projected volumes, ``env`` and ``envFrom``."""
    if isinstance(value, dict):
        if isinstance(value.get("secretName"), str):
            yield value["secretName"]
        for key in ("secret", "secretRef", "secretKeyRef"):
            child = value.get(key)
            if isinstance(child, dict) and isinstance(child.get("name"), str):
                yield child["name"]
        for child in value.values():
            yield from _secrets_in(child)
    elif isinstance(value, list):
        for child in value:
            yield from _secrets_in(child)


def labels(restore: str, expires: datetime) -> dict[str, str]:
    """Return the labels of a rehearsal's namespaces."""
    return {RESTORE: restore, EXPIRES: f"{expires.timestamp():.0f}"}


def outlived(namespaces: Iterable[Object], now: datetime) -> tuple[Object, ...]:
    """Return the expired rehearsal namespaces that are not already terminating."""
    return tuple(namespace for namespace in namespaces if _is_over(namespace, now))


def _is_over(namespace: Object, now: datetime) -> bool:
    metadata = namespace["metadata"]
    values = metadata.get("labels") or {}
    expires = values.get(EXPIRES, "")
    is_rehearsal = bool(values.get(RESTORE)) and expires.isascii() and expires.isdigit()
    return is_rehearsal and int(expires) <= now.timestamp() and "deletionTimestamp" not in metadata


def expiry(details: Mapping[str, Any]) -> datetime | None:
    """Return the expiry time in a step's details, or None if the restore is not a rehearsal."""
    text = details.get("expires")
    return from_text(text) if text else None


def _name(obj: Object) -> Name:
    metadata = obj.get("metadata") or {}
    return metadata.get("namespace", ""), metadata.get("name", "")


def _spec(obj: Object) -> Object:
    spec = obj.get("spec")
    return spec if isinstance(spec, dict) else {}


def _with_spec(obj: Object, spec: Object) -> Object:
    return {**obj, "spec": spec}


def _inside(spec: Object) -> Object:
    """Make a Service internal, because its annotations could select the live cluster's load balancer."""
    internal = {key: value for key, value in spec.items() if key not in _OF_A_BALANCER}
    ports = [{key: value for key, value in port.items() if key != "nodePort"} for port in spec.get("ports") or ()]
    return {**internal, "type": "ClusterIP", "ports": ports}


def _without_resolvers(obj: Object) -> Object | None:
    """Remove certificate resolvers from a chart's values, or return None if the values cannot be parsed."""
    spec = dict(_spec(obj))
    text = spec.get("valuesContent")
    if isinstance(text, str):
        loader = YAML(typ="rt", pure=True)
        try:
            values = bounded_yaml.load(text, loader)
        except YAMLError:
            return None
        if _clean(values):
            out = io.StringIO()
            loader.dump(values, out)
            spec["valuesContent"] = out.getvalue()
    overrides = spec.get("set")
    if isinstance(overrides, dict):
        spec["set"] = {key: value for key, value in overrides.items() if not _names_resolver(key, value)}
    return _with_spec(obj, spec)


def _names_resolver(key: Any, value: Any) -> bool:
    head = re.split(r"[.\[]", str(key), maxsplit=1)[0].lower()
    return head in _RESOLVERS or _RESOLVER.match(str(value)) is not None


def _clean(values: Any) -> bool:
    """Remove certificate resolvers in place and return whether there were any."""
    if not isinstance(values, dict):
        return False
    changed = [key for key in values if str(key).lower() in _RESOLVERS]
    for key in changed:
        del values[key]
    for key in ("additionalArguments", "globalArguments"):
        arguments = values.get(key)
        if isinstance(arguments, list):
            remaining = [argument for argument in arguments if not _RESOLVER.match(str(argument))]
            changed += [key] if len(remaining) < len(arguments) else []
            values[key] = remaining
    return bool(changed)

"""Isolating restored copies from the live objects: renamed namespaces, and the rules of a rehearsal.

A rehearsal must not run scheduled jobs, request certificates, write to backups or take traffic. Therefore:

- CronJobs stay suspended.
- ACME issuers and certificate resolvers are dropped, because ACME rate limits apply per domain.
- The Secrets of drkit's own jobs, which unlock the vault, and CloudNativePG's backup settings are dropped.
- Controllers that change DNS or servers, and GitOps controllers, are dropped.
- Hetzner's cloud controller runs with load balancers and routes disabled.
- Custom resources get no status, because it may identify external resources of the live cluster.
- Volumes are dropped unless they are node-local, because claiming one would attach it to the rehearsal.
- Volume snapshots are dropped, because they would be deleted with the rehearsal.
- Hetzner's CSI driver labels new volumes, so that they are deleted with the rehearsal.
- Inside the live cluster, ingresses and routes are dropped, and Services lose load balancers and external IPs.
"""

from __future__ import annotations

import base64
import copy
import io
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, is_drkit_object
from drkit.cluster.kube.restorable import unbind_claim
from drkit.common import safe_yaml
from drkit.sources.objects.apply_order import TypedObject
from drkit.sources.objects.restore.suspend_workloads import (
    DEFERRED_CONTROLLERS,
    NamespacedName,
    is_deferred_controller,
    list_containers,
    matches_name,
)

_ISSUERS: Final = frozenset({"Issuer", "ClusterIssuer"})
_ACME_GROUP: Final = "acme.cert-manager.io"
_CNPG_GROUP: Final = "postgresql.cnpg.io"
_HELM_GROUP: Final = "helm.cattle.io"
_RESOLVER_FLAG: Final = re.compile(r"--certificatesresolvers\.", re.IGNORECASE)
"""See Traefik, "Certificate Resolvers"."""
_RESOLVER_KEYS: Final = frozenset({"certificatesresolvers", "certresolvers"})
"""The equivalent keys in the values of Traefik's chart, in lower case."""
_INGRESS_KINDS: Final = frozenset(
    {"Ingress", "IngressRoute", "IngressRouteTCP", "IngressRouteUDP"}
    | {f"{protocol}Route" for protocol in ("HTTP", "GRPC", "TLS", "TCP", "UDP")}
)
"""The kinds that route host names in Kubernetes, Traefik and the Gateway API."""
_EXTERNAL_SERVICE_FIELDS: Final = frozenset(
    {"allocateLoadBalancerNodePorts", "loadBalancerClass", "loadBalancerIP", "loadBalancerSourceRanges", "externalIPs"}
    | {"externalTrafficPolicy", "healthCheckNodePort"}
)
_POD_KINDS: Final = frozenset({"Deployment", "DaemonSet", "StatefulSet", "ReplicaSet", "Pod", "Job"})
_CLOUD_CONTROLLER: Final = ("hcloud-cloud-controller-manager", "hetzner-cloud-controller-manager")
"""Image and chart names. The controller has to run, because nodes stay tainted until it initializes them."""
_CLOUD_CONTROLLER_ENV: Final = {"HCLOUD_LOAD_BALANCERS_ENABLED": "false", "HCLOUD_NETWORK_ROUTES_ENABLED": "false"}
"""Keeps the controller from retargeting the live load balancer and deleting the live cluster's routes.

Source: github.com/hetznercloud/hcloud-cloud-controller-manager, internal/config and hcloud/load_balancers.go.
"""
_CSI_DRIVER: Final = ("hcloud-csi",)
_VOLUME_LABELS_ENV: Final = "HCLOUD_VOLUME_EXTRA_LABELS"
"""Labels that the CSI driver (2.14 or later) adds to new volumes, as ``key=value,…``.

Source: github.com/hetznercloud/csi-driver, docs/kubernetes/explanation/volume-labels.md.
"""
_LOCAL_VOLUME_SOURCES: Final = frozenset({"local", "hostPath"})
_CNPG_BACKUP_FIELDS: Final = ("backup", "plugins")


_NAMESPACE_FIELD: Final = re.compile(r"namespace\Z|.*(Namespace|-namespace)\Z")
_NAMESPACE_LIST_FIELD: Final = re.compile(r"(namespaces|matchNames|.*Namespaces)\Z")
_NAME_LABEL: Final = "kubernetes.io/metadata.name"
_SERVICE_ACCOUNT_USER: Final = re.compile(r"(system:serviceaccounts?:)([^:]+)(:.*)?\Z")
_REFERENCE_ANNOTATIONS: Final = frozenset(
    {
        "cert-manager.io/inject-ca-from",
        "cert-manager.io/inject-ca-from-secret",
        "nginx.ingress.kubernetes.io/auth-secret",
        "nginx.ingress.kubernetes.io/auth-tls-secret",
        "nginx.ingress.kubernetes.io/proxy-ssl-secret",
    }
)
"""Annotations whose value is NAMESPACE/NAME."""
_HELM_RELEASE_NAMESPACE: Final = "meta.helm.sh/release-namespace"
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_FREE_TEXT_FIELDS: Final = {"ConfigMap": ("data", "binaryData"), "Secret": ("data", "stringData")}


@dataclass(frozen=True)
class RehearsalFilter:
    """A transform that drops or modifies objects so that a rehearsal cannot affect the live cluster.

    Attributes:
        secrets: the Secrets to drop.
        in_live_cluster: whether the rehearsal runs in namespaces of the live cluster.
        provider_labels: the labels for the provider resources that the rehearsal creates.
    """

    secrets: frozenset[NamespacedName] = frozenset()
    _: KW_ONLY
    in_live_cluster: bool = False
    provider_labels: tuple[tuple[str, str], ...] = ()

    def __call__(self, obj: Object) -> Object | None:
        """Return the object to apply, or None to skip it. The argument is not modified."""
        group = fields.api_group(obj)
        kind = obj.get("kind")
        if self._is_excluded(group, kind, obj):
            return None
        if not restorable.is_finished_job(obj):  # without its status, it would run again
            obj = unbind_claim({key: value for key, value in obj.items() if key != "status"})
        if group == "batch" and kind == "CronJob":
            return _with_spec(obj, {**_spec(obj), "suspend": True})
        if group == _CNPG_GROUP and kind == "Cluster":
            return _with_spec(obj, {key: value for key, value in _spec(obj).items() if key not in _CNPG_BACKUP_FIELDS})
        if group == _HELM_GROUP:
            return _without_resolvers(obj)
        exposed = _spec(obj).get("type") == "LoadBalancer" or _spec(obj).get("externalIPs")
        if self.in_live_cluster and kind == "Service" and exposed:
            return _with_spec(obj, _as_cluster_ip(_spec(obj)))
        return self._restrict_containers(obj) if kind in _POD_KINDS else obj

    def _restrict_containers(self, obj: Object) -> Object:
        """Remove certificate resolver flags and restrict Hetzner's controllers."""
        changed = copy.deepcopy(obj)
        for container in list_containers(changed):
            if settings := self._env_overrides(container.get("image")):
                others = [variable for variable in container.get("env") or () if variable.get("name") not in settings]
                container["env"] = [*others, *({"name": name, "value": value} for name, value in settings.items())]
            for key in ("args", "command"):
                if isinstance(container.get(key), list):
                    container[key] = [
                        argument for argument in container[key] if not _RESOLVER_FLAG.match(str(argument))
                    ]
        return changed

    def _env_overrides(self, image: Any) -> Mapping[str, str]:
        if matches_name(image, _CSI_DRIVER) and self.provider_labels:
            return {_VOLUME_LABELS_ENV: ",".join(f"{key}={value}" for key, value in self.provider_labels)}
        return _CLOUD_CONTROLLER_ENV if matches_name(image, _CLOUD_CONTROLLER) else {}

    def _is_excluded(self, group: str, kind: Any, obj: Object) -> bool:
        if (kind in _POD_KINDS and is_deferred_controller(obj)) or (self.in_live_cluster and kind in _INGRESS_KINDS):
            return True
        match group:
            case "":
                is_shared = self.in_live_cluster or not _LOCAL_VOLUME_SOURCES & _spec(obj).keys()
                is_mounted = (fields.namespace(obj), fields.name(obj)) in self.secrets
                is_backup_secret = kind == "Secret" and (is_mounted or is_drkit_object(obj))
                return is_backup_secret or (kind == "PersistentVolume" and is_shared)
            case "cert-manager.io":
                return kind in _ISSUERS and "acme" in _spec(obj)
            case "postgresql.cnpg.io":
                # A Subscription would consume the live subscriber's replication slot.
                return kind in {"ScheduledBackup", "Backup", "Subscription"}
            case "helm.cattle.io":
                # The objects that the chart installed are in the backup too, and are filtered individually.
                return matches_name(_spec(obj).get("chart"), DEFERRED_CONTROLLERS + _CLOUD_CONTROLLER + _CSI_DRIVER)
            case _:
                return group == _ACME_GROUP or _is_snapshot(obj)


def _is_snapshot(obj: Object) -> bool:
    """Return whether deleting a copy of this object could delete the original's volume snapshot."""
    group = fields.api_group(obj)
    return group == restorable.SNAPSHOT_GROUP and obj.get("kind") != "VolumeSnapshotClass"


def find_backup_secrets(objects: Iterable[Object]) -> frozenset[NamespacedName]:
    """Return the Secrets that drkit's own pods mount or read."""
    secrets = set()
    for obj in objects:
        if is_drkit_object(obj):
            secrets |= {(fields.namespace(obj), name) for name in _secrets_in(_spec(obj))}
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


def _spec(obj: Object) -> Object:
    return fields.mapping(obj, "spec")


def _with_spec(obj: Object, spec: Object) -> Object:
    return {**obj, "spec": spec}


def _as_cluster_ip(spec: Object) -> Object:
    """Make a Service internal, because its annotations could select the live cluster's load balancer."""
    internal = {key: value for key, value in spec.items() if key not in _EXTERNAL_SERVICE_FIELDS}
    ports = [{key: value for key, value in port.items() if key != "nodePort"} for port in spec.get("ports") or ()]
    return {**internal, "type": "ClusterIP", "ports": ports}


def _without_resolvers(obj: Object) -> Object | None:
    """Remove certificate resolvers from a chart's values, or return None if the values cannot be parsed."""
    spec = dict(_spec(obj))
    text = spec.get("valuesContent")
    if isinstance(text, str):
        loader = YAML(typ="rt", pure=True)
        try:
            values = safe_yaml.load(text, loader)
        except YAMLError:
            return None
        if _remove_resolvers(values):
            out = io.StringIO()
            loader.dump(values, out)
            spec["valuesContent"] = out.getvalue()
    overrides = spec.get("set")
    if isinstance(overrides, dict):
        spec["set"] = {key: value for key, value in overrides.items() if not _is_resolver_setting(key, value)}
    return _with_spec(obj, spec)


def _is_resolver_setting(key: Any, value: Any) -> bool:
    head = re.split(r"[.\[]", str(key), maxsplit=1)[0].lower()
    return head in _RESOLVER_KEYS or _RESOLVER_FLAG.match(str(value)) is not None


def _remove_resolvers(values: Any) -> bool:
    """Remove certificate resolvers in place and return whether there were any."""
    if not isinstance(values, dict):
        return False
    changed = [key for key in values if str(key).lower() in _RESOLVER_KEYS]
    for key in changed:
        del values[key]
    for key in ("additionalArguments", "globalArguments"):
        arguments = values.get(key)
        if isinstance(arguments, list):
            remaining = [argument for argument in arguments if not _RESOLVER_FLAG.match(str(argument))]
            changed += [key] if len(remaining) < len(arguments) else []
            values[key] = remaining
    return bool(changed)


NamespaceMap = Mapping[str, str]


def rename_in_objects(objects: Iterable[TypedObject], names: NamespaceMap) -> Iterator[TypedObject]:
    """Yield all objects with their namespaces renamed. A copy never gets the original's volume or status."""
    for kind, obj in objects:
        if kind.kind == "PersistentVolume" and fields.text(obj, "spec", "claimRef", "namespace") in names:
            continue
        snapshot_namespace = fields.namespace(obj) or fields.text(obj, "spec", "volumeSnapshotRef", "namespace")
        if snapshot_namespace in names and _is_snapshot(obj):
            continue
        renamed = rename_in_object(obj, names)
        if fields.namespace(obj) in names:
            renamed = restorable.unbind_claim(renamed)
            if not restorable.is_status_rebuilt(kind):
                renamed.pop("status", None)  # it may identify an external resource of the original
        yield kind, renamed


def rename_in_object(obj: Object, names: NamespaceMap) -> Object:
    """Return a copy of an object with its namespaces renamed.

    In built-in and custom resources alike, references are recognized by field name (``namespace``, ``matchNames``, …)
    or by content (the namespace name label, service account user names). Free text, such as environment variables and
    ConfigMap data, is never changed; ``find_mentions`` reports likely references in it.
    """
    text_fields = _FREE_TEXT_FIELDS.get(str(obj.get("kind")), ()) if obj.get("apiVersion") == "v1" else ()
    result = {key: value if key in text_fields else _rename_in_field(key, value, names) for key, value in obj.items()}
    metadata = result.get("metadata")
    if isinstance(metadata, dict):
        result["metadata"] = _rename_in_metadata(obj, metadata, names)
    return result


def _rename_in_metadata(obj: Object, metadata: dict[str, Any], names: NamespaceMap) -> dict[str, Any]:
    result = dict(metadata)
    if (obj.get("apiVersion"), obj.get("kind")) == ("v1", "Namespace"):
        result["name"] = _new_name(result.get("name"), names)
    annotations = obj["metadata"].get("annotations")
    if isinstance(annotations, dict):
        updated = {key: _rename_in_annotation(key, value, names) for key, value in annotations.items()}
        if result != obj["metadata"]:
            # kubectl would read the old namespace from this annotation.
            updated.pop(_LAST_APPLIED, None)
        result["annotations"] = updated
    return result


def _rename_in_annotation(key: str, value: Any, names: NamespaceMap) -> Any:
    if key == _HELM_RELEASE_NAMESPACE:
        return _new_name(value, names)
    if key in _REFERENCE_ANNOTATIONS and isinstance(value, str):
        namespace, slash, name = value.partition("/")
        return f"{_new_name(namespace, names)}{slash}{name}"
    return value


def _rename_in_field(key: str, value: Any, names: NamespaceMap) -> Any:
    if isinstance(value, dict):
        return _rename_in_mapping(value, names)
    if isinstance(value, list):
        are_names = _NAMESPACE_LIST_FIELD.match(key) is not None
        return [
            _new_name(item, names) if are_names and isinstance(item, str) else _rename_in_field("", item, names)
            for item in value
        ]
    if not isinstance(value, str):
        return value
    if key == _NAME_LABEL or _NAMESPACE_FIELD.match(key):
        return _new_name(value, names)
    account = _SERVICE_ACCOUNT_USER.match(value)
    return f"{account[1]}{_new_name(account[2], names)}{account[3] or ''}" if account else value


def _rename_in_mapping(value: dict[str, Any], names: NamespaceMap) -> dict[str, Any]:
    selected = value.get("values")
    if value.get("key") == _NAME_LABEL and isinstance(selected, list):
        return {**value, "values": [_new_name(item, names) for item in selected]}
    return {key: _rename_in_field(key, item, names) for key, item in value.items()}


def _new_name(name: Any, names: NamespaceMap) -> Any:
    return names.get(name, name) if isinstance(name, str) else name


def find_mentions(obj: Object, names: NamespaceMap) -> tuple[str, ...]:
    """Return the paths, such as ``data.url``, where a renamed object still seems to use an old name."""
    patterns = [_mention_pattern(old) for old in names]
    if not patterns:
        return ()
    pattern = re.compile("|".join(patterns))
    is_secret = (obj.get("apiVersion"), obj.get("kind")) == ("v1", "Secret")
    return tuple(
        path
        for path, text in _walk_strings(obj, "")
        if pattern.search(_decode_base64(text) if is_secret and path.startswith("data.") else text)
    )


def _mention_pattern(old: str) -> str:
    """Match a service's DNS name, a Traefik provider reference, or the value NAMESPACE/NAME."""
    name = re.escape(old)
    return rf"[\w-]\.{name}(?:\.svc\b|(?![\w.-]))|\b{name}-[\w-]+@kubernetescrd|\A{name}/[\w.-]+\Z"


def _walk_strings(value: Any, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _walk_strings(item, f"{path}.{key}" if path else str(key))
    elif isinstance(value, list):
        for number, item in enumerate(value):
            name = item.get("name") if isinstance(item, dict) else None
            yield from _walk_strings(item, f"{path}[{f'name={name}' if isinstance(name, str) else number}]")
    elif isinstance(value, str):
        yield path, value


def _decode_base64(text: str) -> str:
    try:
        return base64.b64decode(text, validate=True).decode(errors="replace")
    except ValueError:
        return ""

"""Isolate the objects of a rehearsal from the live cluster.

A rehearsal restores a backup onto other machines while the original cluster runs. Each object passes through
``RehearsalFilter`` before it is applied.

A rehearsal must not run scheduled jobs, request certificates, write to backups or take traffic. Therefore:

- CronJobs are suspended.
- ACME issuers and certificate resolvers are dropped, because ACME rate limits apply per domain.
- The Secrets of drkit's own jobs, which unlock the vault, and CloudNativePG's backup settings are dropped.
- Controllers that change DNS or machines, and GitOps controllers, are dropped.
- Hetzner's cloud controller runs with load balancers and routes disabled.
- Custom resources get no status, because it may identify external resources of the live cluster.
- Volumes are dropped unless they are node-local, because claiming one would attach it to the rehearsal.
- Volume snapshots are dropped, because they would be deleted with the rehearsal.
- Hetzner's CSI driver labels new volumes, so that they are deleted with the rehearsal.
"""

from __future__ import annotations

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
from drkit.sources.objects.restore.workloads import NamespacedName, list_containers

_ISSUERS: Final = frozenset({"Issuer", "ClusterIssuer"})
_ACME_GROUP: Final = "acme.cert-manager.io"
_CNPG_GROUP: Final = "postgresql.cnpg.io"
_HELM_GROUP: Final = "helm.cattle.io"

_RESOLVER_FLAG: Final = re.compile(r"--certificatesresolvers\.", re.IGNORECASE)
"""See Traefik, "Certificate Resolvers"."""
_RESOLVER_KEYS: Final = frozenset({"certificatesresolvers", "certresolvers"})
"""The equivalent keys in the values of Traefik's chart, in lower case."""

_POD_KINDS: Final = frozenset({"Deployment", "DaemonSet", "StatefulSet", "ReplicaSet", "Pod", "Job"})

# Controllers are recognized by the beginning of the name of their image or chart.
_PROVIDER_CONTROLLERS: Final = ("external-dns", "cluster-autoscaler")
"""These would point DNS at the rehearsal, or delete machines that are not its nodes."""
_GITOPS_CONTROLLERS: Final = ("argocd", "argo-cd", "kustomize-controller", "helm-controller", "flux2")
"""These would bring back what the rehearsal has left out."""
_UPGRADE_CONTROLLERS: Final = ("system-upgrade-controller", "k3s-upgrade")
_OUTWARD_CONTROLLERS: Final = (*_PROVIDER_CONTROLLERS, *_GITOPS_CONTROLLERS, *_UPGRADE_CONTROLLERS)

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


@dataclass(frozen=True)
class RehearsalFilter:
    """A transform that drops or modifies objects so that a rehearsal cannot affect the live cluster.

    Attributes:
        secrets: the Secrets to drop.
        provider_labels: the labels for the provider resources that the rehearsal creates.
    """

    secrets: frozenset[NamespacedName] = frozenset()
    _: KW_ONLY
    provider_labels: tuple[tuple[str, str], ...] = ()

    def __call__(self, obj: Object) -> Object | None:
        """Return the object to apply, or None to skip it. The argument is not modified."""
        group = fields.api_group(obj)
        kind = obj.get("kind")
        if self._is_excluded(group, kind, obj):
            return None

        if not restorable.is_finished_job(obj):  # without its status, a finished Job would run again
            without_status = {key: value for key, value in obj.items() if key != "status"}
            obj = unbind_claim(without_status)

        return self._restrict(group, kind, obj)

    def _is_excluded(self, group: str, kind: Any, obj: Object) -> bool:
        if kind in _POD_KINDS and acts_on_original(obj):
            return True

        match group:
            case "":
                return self._is_excluded_core_object(kind, obj)
            case "cert-manager.io":
                return kind in _ISSUERS and "acme" in _spec(obj)
            case "postgresql.cnpg.io":
                # A Subscription would consume the live subscriber's replication slot.
                return kind in {"ScheduledBackup", "Backup", "Subscription"}
            case "helm.cattle.io":
                # The objects that the chart installed are in the backup too, and are filtered individually.
                return _matches_name(_spec(obj).get("chart"), _OUTWARD_CONTROLLERS + _CLOUD_CONTROLLER + _CSI_DRIVER)
            case _:
                return group == _ACME_GROUP or is_volume_snapshot(obj)

    def _is_excluded_core_object(self, kind: Any, obj: Object) -> bool:
        if kind == "Secret":
            return fields.namespaced_name(obj) in self.secrets or is_drkit_object(obj)

        if kind == "PersistentVolume":
            is_node_local = any(source in _spec(obj) for source in _LOCAL_VOLUME_SOURCES)
            return not is_node_local

        return False

    def _restrict(self, group: str, kind: Any, obj: Object) -> Object | None:
        """Return the object without its unsafe settings, or None for a chart whose values cannot be parsed."""
        spec = _spec(obj)

        if group == "batch" and kind == "CronJob":
            return _with_spec(obj, {**spec, "suspend": True})
        if group == _CNPG_GROUP and kind == "Cluster":
            return _with_spec(obj, {key: value for key, value in spec.items() if key not in _CNPG_BACKUP_FIELDS})
        if group == _HELM_GROUP:
            return _without_resolvers(obj)
        if kind in _POD_KINDS:
            return self._restrict_containers(obj)

        return obj

    def _restrict_containers(self, obj: Object) -> Object:
        """Remove certificate resolver flags and restrict Hetzner's controllers."""
        restricted = copy.deepcopy(obj)

        for container in list_containers(restricted):
            if overrides := self._env_overrides(container.get("image")):
                others = [variable for variable in container.get("env") or () if variable.get("name") not in overrides]
                added = [{"name": name, "value": value} for name, value in overrides.items()]
                container["env"] = [*others, *added]

            for key in ("args", "command"):
                if isinstance(container.get(key), list):
                    container[key] = _without_resolver_flags(container[key])

        return restricted

    def _env_overrides(self, image: Any) -> Mapping[str, str]:
        if _matches_name(image, _CSI_DRIVER) and self.provider_labels:
            labels = ",".join(f"{key}={value}" for key, value in self.provider_labels)
            return {_VOLUME_LABELS_ENV: labels}

        if _matches_name(image, _CLOUD_CONTROLLER):
            return _CLOUD_CONTROLLER_ENV
        return {}


def acts_on_original(workload: Object) -> bool:
    """Return whether a second instance of a workload or pod is known to reach beyond its own cluster or namespace."""
    is_drkit_service = workload.get("kind") in {"Deployment", "ReplicaSet", "Pod"} and is_drkit_object(workload)
    images = [container.get("image") for container in list_containers(workload)]
    return is_drkit_service or any(_matches_name(image, _OUTWARD_CONTROLLERS) for image in images)


def _matches_name(reference: Any, prefixes: tuple[str, ...]) -> bool:
    """Return whether an image or chart name, without its repository, starts with one of the prefixes."""
    _repository, _, name = str(reference).rpartition("/")
    return name.startswith(prefixes)


def is_volume_snapshot(obj: Object) -> bool:
    """Return whether the object stands for a volume snapshot. Deleting a restored one could delete the original's."""
    return fields.api_group(obj) == restorable.SNAPSHOT_GROUP and obj.get("kind") != "VolumeSnapshotClass"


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


def _without_resolvers(chart: Object) -> Object | None:
    """Remove certificate resolvers from a chart's values, or return None if the values cannot be parsed."""
    spec = dict(_spec(chart))

    values_text = spec.get("valuesContent")
    if isinstance(values_text, str):
        yaml = YAML(typ="rt", pure=True)
        try:
            values = safe_yaml.load(values_text, yaml)
        except YAMLError:
            return None

        if _remove_resolvers(values):
            output = io.StringIO()
            yaml.dump(values, output)
            spec["valuesContent"] = output.getvalue()

    overrides = spec.get("set")
    if isinstance(overrides, dict):
        spec["set"] = {key: value for key, value in overrides.items() if not _is_resolver_setting(key, value)}

    return _with_spec(chart, spec)


def _is_resolver_setting(key: Any, value: Any) -> bool:
    """Check an entry of a chart's ``set``, whose key is a path such as ``certResolvers.le.email`` or ``args[0]``."""
    top_level_key, *_ = re.split(r"[.\[]", str(key), maxsplit=1)
    return top_level_key.lower() in _RESOLVER_KEYS or _RESOLVER_FLAG.match(str(value)) is not None


def _remove_resolvers(values: Any) -> bool:
    """Remove certificate resolvers in place and return whether there were any."""
    if not isinstance(values, dict):
        return False

    resolver_keys = [key for key in values if str(key).lower() in _RESOLVER_KEYS]
    for key in resolver_keys:
        del values[key]

    had_flags = False
    for key in ("additionalArguments", "globalArguments"):
        arguments = values.get(key)
        if isinstance(arguments, list):
            remaining = _without_resolver_flags(arguments)
            if len(remaining) < len(arguments):
                had_flags = True
            values[key] = remaining

    return bool(resolver_keys) or had_flags


def _without_resolver_flags(arguments: list[Any]) -> list[Any]:
    return [argument for argument in arguments if not _RESOLVER_FLAG.match(str(argument))]

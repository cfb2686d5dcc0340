"""The operator's reconcile loop and entry point."""

from __future__ import annotations

import hashlib
import json
import secrets
import time
from typing import TYPE_CHECKING

from . import certificates, log, objects, observed, pooler
from .kube import ApiError
from .observed import LEADER_ANNOTATION, Observed, is_leaving
from .patroni import POOLER_USER, REPLICATION_USER
from .spec import (
    API_VERSION,
    CLUSTER_LABEL,
    INSTANCE_ROLE_LABEL,
    OLD_ROLE_LABEL,
    POD_ROLE_LABEL,
    REPLICA,
    owner,
    parse,
)

if TYPE_CHECKING:
    from .kube import Kube
    from .spec import ClusterSpec, Object

_GROUP = f"/apis/{API_VERSION}"
_REFRESH_SECONDS = 30.0
"""Interval for reapplying unchanged objects, which reverts outside changes to them."""


class Reconciler:
    """The controller for Clusters and Poolers. ``image`` is the operator's own image."""

    def __init__(self, kube: Kube, image: str) -> None:
        self._kube = kube
        self._image = image
        self._applied: dict[str, tuple[str, float]] = {}
        self._said: dict[str, str] = {}

    def all(self) -> None:
        """Reconcile every Cluster and Pooler once. Log rejected requests and continue.

        Raises:
            OperatorApiError: the API server is unreachable.
        """
        for kind, reconcile in (("clusters", self._cluster), ("poolers", self._pooler)):
            for resource in self._kube.list(f"{_GROUP}/{kind}"):
                name = f"{kind}/{resource['metadata']['namespace']}/{resource['metadata']['name']}"
                if is_leaving(resource):
                    continue
                try:
                    reconcile(resource)
                    self._say(name, "")
                except ApiError as error:
                    if not error.status:
                        raise
                    self._say(name, f"{name}: {error}")

    def _cluster(self, cluster: Object) -> None:
        spec = parse(cluster)
        if self._leftovers(spec):
            self._say(spec.name, f"{spec.name}: waiting for an earlier cluster of this name to be deleted")
            return
        secret_list = self._kube.list(f"/api/v1/namespaces/{spec.namespace}/secrets")
        existing = {secret["metadata"]["name"]: secret for secret in secret_list}
        poolers = self._kube.list(f"{_GROUP}/namespaces/{spec.namespace}/poolers")
        integrated = pooler.is_integrated(spec.name, poolers, existing.get(spec.pooler_secret))
        self._secrets(spec, existing, integrated=integrated)
        self._apply(objects.shared(spec))
        before = cluster.get("status", {})
        state = self._look(spec, before)
        self._act(spec, state)
        after = observed.status(spec, state, before)
        after["poolerIntegrations"] = {"pgBouncerIntegration": {"secrets": [spec.pooler_secret] if integrated else []}}
        if any(before.get(key) != value for key, value in after.items()):
            path = f"{_GROUP}/namespaces/{spec.namespace}/clusters/{spec.name}/status"
            self._kube.patch(path, {"status": after})
            primary, ready = after.get("currentPrimary"), after["readyInstances"]
            self._say(f"{spec.name} status", f"{spec.name}: {after['phase']}; primary {primary}, {ready} ready")

    def _pooler(self, found: Object) -> None:
        spec = found["spec"]
        namespace, name = found["metadata"]["namespace"], found["metadata"]["name"]
        prefix = f"/api/v1/namespaces/{namespace}/secrets/{spec['cluster']['name']}"
        secret, ca = self._kube.get(f"{prefix}-pooler"), self._kube.get(f"{prefix}-ca")
        if secret is None or ca is None:
            self._say(name, f"{name}: waiting for the cluster {spec['cluster']['name']}")
            return
        files = {**certificates.files(secret), "ca.crt": certificates.files(ca)["ca.crt"]}
        self._apply(pooler.objects(found, self._image, files))
        deployment = self._kube.get(f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}") or {}
        ready = deployment.get("status", {}).get("readyReplicas", 0)
        if found.get("status", {}).get("instances") != ready:
            self._kube.patch(f"{_GROUP}/namespaces/{namespace}/poolers/{name}/status", {"status": {"instances": ready}})

    def _list(self, spec: ClusterSpec, kind: str, label: str = "") -> list[Object]:
        selector = f"{CLUSTER_LABEL}%3D{spec.name}{label}"
        return self._kube.list(f"/api/v1/namespaces/{spec.namespace}/{kind}?labelSelector={selector}")

    def _leftovers(self, spec: ClusterSpec) -> bool:
        """Return whether objects of an earlier cluster remain. Adopt Patroni's ownerless ConfigMaps."""
        has_leftovers = False
        for kind in ("persistentvolumeclaims", "configmaps", "secrets"):
            for resource in self._list(spec, kind):
                owners = resource["metadata"].get("ownerReferences", [])
                clusters = [reference["uid"] for reference in owners if reference["kind"] == "Cluster"]
                path = f"/api/v1/namespaces/{spec.namespace}/{kind}/{resource['metadata']['name']}"
                if not owners and kind == "configmaps":
                    self._kube.patch(path, {"metadata": {"ownerReferences": [owner(spec)]}})
                elif clusters and spec.uid not in clusters:
                    has_leftovers = True
        return has_leftovers

    def _secrets(self, spec: ClusterSpec, existing: dict[str, Object], *, integrated: bool) -> None:
        logins = [(spec.app_secret, spec.bootstrap.owner, spec.bootstrap.database)]
        if spec.superuser_access:
            logins.append((spec.superuser_secret, "postgres", "*"))
        collection = f"/api/v1/namespaces/{spec.namespace}/secrets"
        for name, user, database in logins:
            if name not in existing:
                password = secrets.token_urlsafe(48)
                self._kube.create(collection, objects.secret(spec, name, user, database, password))
        ca = existing.get(spec.ca_secret) or certificates.authority(spec)
        if spec.ca_secret not in existing and not self._kube.create(collection, ca):
            return  # another CA was created meanwhile; the next pass signs with that one
        common_names = {spec.server_secret: f"{spec.name}-rw", spec.replication_secret: REPLICATION_USER}
        if integrated:
            common_names[spec.pooler_secret] = POOLER_USER
        for name in common_names.keys() - existing.keys():
            self._kube.create(collection, certificates.leaf(spec, name, ca, common_names[name]))

    def _apply(self, wanted: dict[str, Object]) -> None:
        now = time.monotonic()
        for path, body in wanted.items():
            digest = hashlib.sha256(json.dumps(body).encode()).hexdigest()
            applied_digest, applied_at = self._applied.get(path, ("", 0.0))
            if applied_digest != digest or now - applied_at > _REFRESH_SECONDS:
                self._kube.apply(path, body)
                self._applied[path] = (digest, now)

    def _look(self, spec: ClusterSpec, before: Object) -> Observed:
        pods = {pod["metadata"]["name"]: pod for pod in self._list(spec, "pods", f",{POD_ROLE_LABEL}%3Dinstance")}
        claims = {claim["metadata"]["name"]: claim for claim in self._list(spec, "persistentvolumeclaims")}
        leader = self._kube.get(f"/api/v1/namespaces/{spec.namespace}/configmaps/{spec.name}-leader") or {}
        numbers = [spec.number(name) for name in (*claims, *pods)]
        return Observed(
            pods=pods,
            claims=claims,
            leader=leader.get("metadata", {}).get("annotations", {}).get(LEADER_ANNOTATION),
            last_number=max([before.get("latestGeneratedNode", 0), *numbers]),
        )

    def _act(self, spec: ClusterSpec, seen: Observed) -> None:
        core = f"/api/v1/namespaces/{spec.namespace}"
        plan = observed.actions(spec, seen, self._image)
        for name in plan.failed_pods:
            log.say(f"{spec.name}: removing exited pod {name}")
            self._kube.delete(f"{core}/pods/{name}")
        for name in plan.removed:
            log.say(f"{spec.name}: removing surplus instance {name}")
            self._kube.delete(f"{core}/persistentvolumeclaims/{name}")
            self._kube.delete(f"{core}/pods/{name}")
        for number in plan.new_claims:
            self._kube.create(f"{core}/persistentvolumeclaims", objects.claim(spec, number))
        for number in plan.new_pods:
            log.say(f"{spec.name}: creating pod {spec.instance(number)}")
            self._kube.create(f"{core}/pods", objects.pod(spec, number, self._image))
        for name in plan.replaced:
            log.say(f"{spec.name}: replacing the pod {name}, whose images have changed")
            self._kube.delete(f"{core}/pods/{name}")
        for name in plan.relabelled:
            log.say(f"{spec.name}: {name} is a replica; the primary is {seen.leader}")
            labels = {INSTANCE_ROLE_LABEL: REPLICA, OLD_ROLE_LABEL: REPLICA}
            self._kube.patch(f"{core}/pods/{name}", {"metadata": {"labels": labels}})

    def _say(self, about: str, text: str) -> None:
        if text and self._said.get(about) != text:
            log.say(text)
        self._said[about] = text

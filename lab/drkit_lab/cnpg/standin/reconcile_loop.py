"""The operator's reconcile loop and entry point."""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import sys
import time

from . import BANNER, cluster_objects, next_actions, pooler
from .cluster_spec import (
    API_VERSION,
    CLUSTER_LABEL,
    INSTANCE_ROLE_LABEL,
    LEADER_ANNOTATION,
    OLD_ROLE_LABEL,
    POD_ROLE_LABEL,
    POOLER_USER,
    REPLICA,
    REPLICATION_USER,
    ClusterSpec,
    Object,
    owner_reference,
    parse_cluster,
)
from .next_actions import ObservedInstances, is_terminating
from .operator_client import LeaderElection, OperatorApiError, OperatorClient

_GROUP = f"/apis/{API_VERSION}"
_REFRESH_SECONDS = 30.0
"""Interval for reapplying unchanged objects, which reverts outside changes to them."""

_POLL_SECONDS = 1.5
_FAILOVER_POLL_SECONDS = 0.25


def _belongs_to_earlier_cluster(resource: Object, spec: ClusterSpec) -> bool:
    owners = resource["metadata"].get("ownerReferences", [])
    clusters = [reference["uid"] for reference in owners if reference["kind"] == "Cluster"]

    return bool(clusters) and spec.uid not in clusters


class Reconciler:
    """The controller for Clusters and Poolers. ``image`` is the operator's own image."""

    def __init__(self, kube: OperatorClient, image: str) -> None:
        self._kube = kube
        self._image = image
        self._lease_waits = next_actions.LeaseWaits()
        self.pause = _POLL_SECONDS
        """The seconds until the next pass is due."""
        self._applied: dict[str, tuple[str, float]] = {}
        self._last_messages: dict[str, str] = {}

    def reconcile_all(self) -> None:
        """Reconcile every Cluster and Pooler once. Log rejected requests and continue.

        Raises:
            OperatorApiError: the API server is unreachable.
        """
        self.pause = _POLL_SECONDS
        for kind, reconcile in (("clusters", self._reconcile_cluster), ("poolers", self._reconcile_pooler)):
            for resource in self._kube.list(f"{_GROUP}/{kind}"):
                name = f"{kind}/{resource['metadata']['namespace']}/{resource['metadata']['name']}"
                if is_terminating(resource):
                    continue
                try:
                    reconcile(resource)
                    self._log_if_changed(name, "")
                except OperatorApiError as error:
                    if not error.status:
                        raise
                    self._log_if_changed(name, f"{name}: {error}")

    def _reconcile_cluster(self, cluster: Object) -> None:
        spec = parse_cluster(cluster)
        if self._check_leftovers(spec):
            self._log_if_changed(spec.name, f"{spec.name}: waiting for an earlier cluster of this name to be deleted")
            return
        secret_list = self._kube.list(f"/api/v1/namespaces/{spec.namespace}/secrets")
        existing = {secret["metadata"]["name"]: secret for secret in secret_list}
        poolers = self._kube.list(f"{_GROUP}/namespaces/{spec.namespace}/poolers")
        integrated = pooler.is_integrated(spec.name, poolers, existing.get(spec.pooler_secret))
        self._create_missing_secrets(spec, existing, integrated=integrated)
        self._apply(cluster_objects.build_shared_objects(spec))
        previous_status = cluster.get("status", {})
        leader = self._kube.get(f"/api/v1/namespaces/{spec.namespace}/configmaps/{spec.name}-leader") or {}
        lock = leader.get("metadata", {}).get("annotations", {})
        state = self._observe(spec, previous_status, lock.get(LEADER_ANNOTATION))
        self._apply_actions(spec, state)
        status = next_actions.build_status(spec, state, previous_status)
        if self._expire_lock(spec, state, leader):
            status |= {"targetPrimary": "pending", "phase": next_actions.FAILING_OVER}
        if status["phase"] == next_actions.FAILING_OVER and status["readyInstances"]:
            self.pause = _FAILOVER_POLL_SECONDS
        status["poolerIntegrations"] = {"pgBouncerIntegration": {"secrets": [spec.pooler_secret] if integrated else []}}
        if any(previous_status.get(key) != value for key, value in status.items()):
            path = f"{_GROUP}/namespaces/{spec.namespace}/clusters/{spec.name}/status"
            self._kube.patch(path, {"status": status})
            primary = status.get("currentPrimary")
            ready = status["readyInstances"]
            self._log_if_changed(
                f"{spec.name} status", f"{spec.name}: {status['phase']}; primary {primary}, {ready} ready"
            )
        # Last, because the API server refuses this while an earlier cluster's Lease awaits the garbage collector.
        lease = f"/apis/coordination.k8s.io/v1/namespaces/{spec.namespace}/leases/{spec.name}"
        self._apply({lease: cluster_objects.build_primary_lease(spec, lock)})

    def _expire_lock(self, spec: ClusterSpec, state: ObservedInstances, lock: Object) -> bool:
        """Remove a failed primary's lock once its Lease has expired, and return whether a failover is in progress."""
        annotations = lock.get("metadata", {}).get("annotations", {})
        remaining = self._lease_waits.remaining(spec, state, annotations.get("renewTime", ""), time.monotonic())
        if remaining is None:
            return False
        if remaining <= 0:
            log_line(f"{spec.name}: the Lease of {state.leader} has expired")
            metadata = {
                "resourceVersion": lock["metadata"]["resourceVersion"],
                "annotations": {LEADER_ANNOTATION: None},
            }
            self._kube.patch(
                f"/api/v1/namespaces/{spec.namespace}/configmaps/{spec.name}-leader", {"metadata": metadata}
            )
        return True

    def _reconcile_pooler(self, resource: Object) -> None:
        spec = resource["spec"]
        namespace = resource["metadata"]["namespace"]
        name = resource["metadata"]["name"]
        prefix = f"/api/v1/namespaces/{namespace}/secrets/{spec['cluster']['name']}"
        secret = self._kube.get(f"{prefix}-pooler")
        ca = self._kube.get(f"{prefix}-ca")
        if secret is None or ca is None:
            self._log_if_changed(name, f"{name}: waiting for the cluster {spec['cluster']['name']}")
            return
        files = {**cluster_objects.decode_secret(secret), "ca.crt": cluster_objects.decode_secret(ca)["ca.crt"]}
        self._apply(pooler.build_pooler_objects(resource, self._image, files))
        deployment = self._kube.get(f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}") or {}
        ready = deployment.get("status", {}).get("readyReplicas", 0)
        if resource.get("status", {}).get("instances") != ready:
            self._kube.patch(f"{_GROUP}/namespaces/{namespace}/poolers/{name}/status", {"status": {"instances": ready}})

    def _list(self, spec: ClusterSpec, kind: str, label: str = "") -> list[Object]:
        selector = f"{CLUSTER_LABEL}%3D{spec.name}{label}"
        return self._kube.list(f"/api/v1/namespaces/{spec.namespace}/{kind}?labelSelector={selector}")

    def _check_leftovers(self, spec: ClusterSpec) -> bool:
        """Return whether objects of an earlier cluster remain. Adopt or delete Patroni's ownerless ConfigMaps."""
        claims = self._list(spec, "persistentvolumeclaims")
        config_maps = self._list(spec, "configmaps")
        resources = [*claims, *config_maps, *self._list(spec, "secrets")]
        if any(_belongs_to_earlier_cluster(resource, spec) for resource in resources):
            return True

        for config_map in config_maps:
            if config_map["metadata"].get("ownerReferences"):
                continue

            path = f"/api/v1/namespaces/{spec.namespace}/configmaps/{config_map['metadata']['name']}"
            if claims:
                self._kube.patch(path, {"metadata": {"ownerReferences": [owner_reference(spec)]}})
            else:
                # No instance has run yet. An earlier cluster's Patroni wrote it while its pod was being deleted.
                self._kube.delete(path)

        return False

    def _create_missing_secrets(self, spec: ClusterSpec, existing: dict[str, Object], *, integrated: bool) -> None:
        logins = [(spec.app_secret, spec.bootstrap.owner, spec.bootstrap.database)]
        if spec.superuser_access:
            logins.append((spec.superuser_secret, "postgres", "*"))
        collection = f"/api/v1/namespaces/{spec.namespace}/secrets"
        for name, user, database in logins:
            if name not in existing:
                password = secrets.token_urlsafe(48)
                self._kube.create(collection, cluster_objects.build_login_secret(spec, name, user, database, password))
        ca = existing.get(spec.ca_secret) or cluster_objects.generate_ca_secret(spec)
        if spec.ca_secret not in existing and not self._kube.create(collection, ca):
            return  # another CA was created meanwhile; the next pass signs with that one
        common_names = {spec.server_secret: f"{spec.name}-rw", spec.replication_secret: REPLICATION_USER}
        if integrated:
            common_names[spec.pooler_secret] = POOLER_USER
        for name in common_names.keys() - existing.keys():
            self._kube.create(collection, cluster_objects.generate_tls_secret(spec, name, ca, common_names[name]))

    def _apply(self, desired: dict[str, Object]) -> None:
        now = time.monotonic()
        for path, body in desired.items():
            digest = hashlib.sha256(json.dumps(body).encode()).hexdigest()
            applied_digest, applied_at = self._applied.get(path, ("", 0.0))
            if applied_digest != digest or now - applied_at > _REFRESH_SECONDS:
                self._kube.apply(path, body)
                self._applied[path] = (digest, now)

    def _observe(self, spec: ClusterSpec, previous_status: Object, leader: str | None) -> ObservedInstances:
        pods = {pod["metadata"]["name"]: pod for pod in self._list(spec, "pods", f",{POD_ROLE_LABEL}%3Dinstance")}
        claims = {claim["metadata"]["name"]: claim for claim in self._list(spec, "persistentvolumeclaims")}
        numbers = [spec.instance_number(name) for name in (*claims, *pods)]
        return ObservedInstances(
            pods=pods,
            claims=claims,
            leader=leader,
            last_number=max([previous_status.get("latestGeneratedNode", 0), *numbers]),
        )

    def _apply_actions(self, spec: ClusterSpec, state: ObservedInstances) -> None:
        core = f"/api/v1/namespaces/{spec.namespace}"
        plan = next_actions.plan_actions(spec, state, self._image)
        for name in plan.failed_pods:
            log_line(f"{spec.name}: removing exited pod {name}")
            self._kube.delete(f"{core}/pods/{name}")
        for name in plan.to_remove:
            log_line(f"{spec.name}: removing surplus instance {name}")
            self._kube.delete(f"{core}/persistentvolumeclaims/{name}")
            self._kube.delete(f"{core}/pods/{name}")
        for number in plan.new_claims:
            self._kube.create(f"{core}/persistentvolumeclaims", cluster_objects.build_claim(spec, number))
        for number in plan.new_pods:
            log_line(f"{spec.name}: creating pod {spec.instance_name(number)}")
            self._kube.create(f"{core}/pods", cluster_objects.build_pod(spec, number, self._image))
        for name in plan.to_replace:
            log_line(f"{spec.name}: replacing the pod {name}, whose images have changed")
            self._kube.delete(f"{core}/pods/{name}")
        for name in plan.to_relabel:
            log_line(f"{spec.name}: {name} is a replica; the primary is {state.leader}")
            labels = {INSTANCE_ROLE_LABEL: REPLICA, OLD_ROLE_LABEL: REPLICA}
            self._kube.patch(f"{core}/pods/{name}", {"metadata": {"labels": labels}})

    def _log_if_changed(self, topic: str, text: str) -> None:
        if text and self._last_messages.get(topic) != text:
            log_line(text)
        self._last_messages[topic] = text


def log_line(text: str) -> None:
    """Write a line to the pod's log. The kubelet adds the timestamp."""
    print(f"cnpg-stand-in: {text}", file=sys.stderr, flush=True)  # noqa: T201 - a pod's log is its standard error


def main() -> None:
    """Reconcile in a loop while this pod is the leader."""
    log_line(BANNER)
    kube = OperatorClient()
    election = LeaderElection(kube, os.environ["POD_NAMESPACE"], os.environ["POD_NAME"], sys.argv[1:])
    reconciler = Reconciler(kube, os.environ["OPERATOR_IMAGE_NAME"])
    was_leader = False
    while True:
        is_leader = election.acquire_or_renew()
        if is_leader != was_leader:
            log_line("acquired the leader lease" if is_leader else "lost the leader lease")
            was_leader = is_leader
        if is_leader:
            try:
                reconciler.reconcile_all()
            except OperatorApiError as error:
                log_line(str(error))
        time.sleep(reconciler.pause if is_leader else _POLL_SECONDS)


if __name__ == "__main__":
    main()

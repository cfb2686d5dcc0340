"""The operator's reconcile loop and entry point.

The operator polls. In each pass it reads a Cluster's pods and claims, lets ``next_actions`` decide what to change, and
writes the status. The package's docstring explains Patroni's lock and the two Leases.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import sys
import time
from typing import NamedTuple

from . import BANNER, cluster_objects, next_actions, pooler
from .cluster_spec import (
    API_VERSION,
    CLUSTER_LABEL,
    INSTANCE_ROLE_LABEL,
    LEADER_ANNOTATION,
    OLD_ROLE_LABEL,
    POD_ROLE_LABEL,
    POOLER_USER,
    REPLICATION_USER,
    ClusterSpec,
    Object,
    owner_reference,
    parse_cluster,
)
from .next_actions import ObservedInstances, ReconcileActions, is_terminating
from .operator_client import LeaderElection, OperatorApiError, OperatorClient

_GROUP = f"/apis/{API_VERSION}"
_REFRESH_SECONDS = 30.0
"""Interval for reapplying unchanged objects, which reverts outside changes to them."""

_POLL_SECONDS = 1.5
_FAILOVER_POLL_SECONDS = 0.25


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


class _AppliedObject(NamedTuple):
    digest: str
    applied_at: float
    """Monotonic seconds."""


class Reconciler:
    """The controller for Clusters and Poolers. ``image`` is the operator's own image."""

    def __init__(self, kube: OperatorClient, image: str) -> None:
        self._kube = kube
        self._image = image
        self._lease_waits = next_actions.LeaseWaits()
        self._label_waits = next_actions.LabelWaits()
        self.pause = _POLL_SECONDS
        """The seconds until the next pass is due."""
        self._applied: dict[str, _AppliedObject] = {}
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
                    is_unreachable = not error.status
                    if is_unreachable:
                        raise
                    self._log_if_changed(name, f"{name}: {error}")

    def _reconcile_cluster(self, cluster: Object) -> None:
        spec = parse_cluster(cluster)
        if self._check_leftovers(spec):
            self._log_if_changed(spec.name, f"{spec.name}: waiting for an earlier cluster of this name to be deleted")
            return

        has_integrated_pooler = self._reconcile_secrets(spec)
        self._apply(cluster_objects.build_shared_objects(spec))

        previous_status = cluster.get("status", {})
        lock_config_map = self._kube.get(_lock_path(spec)) or {}
        lock = lock_config_map.get("metadata", {}).get("annotations", {})
        state = self._observe(spec, previous_status, lock.get(LEADER_ANNOTATION))
        plan = next_actions.plan_actions(spec, state, self._image)
        self._apply_actions(spec, plan)
        self._label_roles(spec, state, plan)

        status = next_actions.build_status(spec, state, previous_status)
        is_failing_over = self._expire_lock(spec, state, lock_config_map)
        if is_failing_over:
            status |= {"targetPrimary": "pending", "phase": next_actions.FAILING_OVER}
        elif state.leader and plan.switch_to:
            self._request_promotion(spec, plan.switch_to, primary=state.leader)
            status |= {"targetPrimary": plan.switch_to, "phase": next_actions.SWITCHING_OVER}

        changes_primary = status["phase"] in {next_actions.FAILING_OVER, next_actions.SWITCHING_OVER}
        if changes_primary and status["readyInstances"]:
            self.pause = _FAILOVER_POLL_SECONDS

        pooler_secrets = [spec.pooler_secret] if has_integrated_pooler else []
        status["poolerIntegrations"] = {"pgBouncerIntegration": {"secrets": pooler_secrets}}
        self._update_status(spec, status, previous_status)

        # Last, because the API server refuses this while an earlier cluster's Lease awaits the garbage collector.
        lease = f"/apis/coordination.k8s.io/v1/namespaces/{spec.namespace}/leases/{spec.name}"
        self._apply({lease: cluster_objects.build_primary_lease(spec, lock)})

    def _update_status(self, spec: ClusterSpec, status: Object, previous_status: Object) -> None:
        if all(previous_status.get(key) == value for key, value in status.items()):
            return

        self._kube.patch(f"{_GROUP}/namespaces/{spec.namespace}/clusters/{spec.name}/status", {"status": status})

        primary = status.get("currentPrimary")
        ready = status["readyInstances"]
        self._log_if_changed(f"{spec.name} status", f"{spec.name}: {status['phase']}; primary {primary}, {ready} ready")

    def _expire_lock(self, spec: ClusterSpec, state: ObservedInstances, lock_config_map: Object) -> bool:
        """Remove a failed primary's lock once its Lease has expired, and return whether a failover is in progress."""
        lock = lock_config_map.get("metadata", {}).get("annotations", {})
        remaining = self._lease_waits.remaining(spec, state, lock.get("renewTime", ""), time.monotonic())
        if remaining is None:
            return False

        if remaining <= 0:
            log_line(f"{spec.name}: the Lease of {state.leader} has expired")
            self._name_successor(spec, state)

            metadata = {
                # With the version, the patch fails if the lock has been renewed or taken since it was read.
                "resourceVersion": lock_config_map["metadata"]["resourceVersion"],
                "annotations": {LEADER_ANNOTATION: None},
            }
            self._kube.patch(_lock_path(spec), {"metadata": metadata})

        return True

    def _reconcile_pooler(self, resource: Object) -> None:
        cluster_name = resource["spec"]["cluster"]["name"]
        namespace = resource["metadata"]["namespace"]
        name = resource["metadata"]["name"]

        collection = f"/api/v1/namespaces/{namespace}/secrets"
        client_secret = self._kube.get(f"{collection}/{cluster_name}-pooler")
        ca_secret = self._kube.get(f"{collection}/{cluster_name}-ca")
        if client_secret is None or ca_secret is None:
            self._log_if_changed(name, f"{name}: waiting for the cluster {cluster_name}")
            return

        files = cluster_objects.decode_secret(client_secret)
        files["ca.crt"] = cluster_objects.decode_secret(ca_secret)["ca.crt"]
        self._apply(pooler.build_pooler_objects(resource, self._image, files))

        deployment = self._kube.get(f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}") or {}
        ready = deployment.get("status", {}).get("readyReplicas", 0)
        if resource.get("status", {}).get("instances") != ready:
            self._kube.patch(f"{_GROUP}/namespaces/{namespace}/poolers/{name}/status", {"status": {"instances": ready}})

    def _list(self, spec: ClusterSpec, kind: str, pod_role: str = "") -> list[Object]:
        """List the objects that are labeled with the cluster's name, and with ``pod_role`` if it is given."""
        selector = f"{CLUSTER_LABEL}%3D{spec.name}"
        if pod_role:
            selector += f",{POD_ROLE_LABEL}%3D{pod_role}"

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

    def _reconcile_secrets(self, spec: ClusterSpec) -> bool:
        """Create the cluster's missing Secrets, and return whether the operator sets up PgBouncer's login."""
        secret_list = self._kube.list(f"/api/v1/namespaces/{spec.namespace}/secrets")
        existing = {secret["metadata"]["name"]: secret for secret in secret_list}

        poolers = self._kube.list(f"{_GROUP}/namespaces/{spec.namespace}/poolers")
        has_integrated_pooler = pooler.is_integrated(spec.name, poolers, existing.get(spec.pooler_secret))

        self._create_missing_logins(spec, existing)
        self._create_missing_certificates(spec, existing, for_pooler=has_integrated_pooler)
        return has_integrated_pooler

    def _create_missing_logins(self, spec: ClusterSpec, existing: dict[str, Object]) -> None:
        logins = [(spec.app_secret, spec.bootstrap.owner, spec.bootstrap.database)]
        if spec.superuser_access:
            logins.append((spec.superuser_secret, "postgres", "*"))

        collection = f"/api/v1/namespaces/{spec.namespace}/secrets"
        for name, user, database in logins:
            if name not in existing:
                password = secrets.token_urlsafe(48)
                self._kube.create(collection, cluster_objects.build_login_secret(spec, name, user, database, password))

    def _create_missing_certificates(self, spec: ClusterSpec, existing: dict[str, Object], *, for_pooler: bool) -> None:
        collection = f"/api/v1/namespaces/{spec.namespace}/secrets"

        ca = existing.get(spec.ca_secret)
        if ca is None:
            ca = cluster_objects.generate_ca_secret(spec)
            if not self._kube.create(collection, ca):
                return  # another CA was created meanwhile; the next pass signs with that one

        common_names = {spec.server_secret: f"{spec.name}-rw", spec.replication_secret: REPLICATION_USER}
        if for_pooler:
            common_names[spec.pooler_secret] = POOLER_USER

        for name in common_names.keys() - existing.keys():
            self._kube.create(collection, cluster_objects.generate_tls_secret(spec, name, ca, common_names[name]))

    def _apply(self, desired: dict[str, Object]) -> None:
        """Apply objects by API path, except those that were recently applied with the same content."""
        now = time.monotonic()

        for path, body in desired.items():
            digest = hashlib.sha256(json.dumps(body).encode()).hexdigest()
            previous = self._applied.get(path)

            if previous is None or previous.digest != digest or now - previous.applied_at > _REFRESH_SECONDS:
                self._kube.apply(path, body)
                self._applied[path] = _AppliedObject(digest, applied_at=now)

    def _observe(self, spec: ClusterSpec, previous_status: Object, leader: str | None) -> ObservedInstances:
        pods = {pod["metadata"]["name"]: pod for pod in self._list(spec, "pods", pod_role="instance")}
        claims = {claim["metadata"]["name"]: claim for claim in self._list(spec, "persistentvolumeclaims")}
        numbers = [spec.instance_number(name) for name in (*claims, *pods)]
        cordoned = self._kube.list("/api/v1/nodes?fieldSelector=spec.unschedulable%3Dtrue")

        return ObservedInstances(
            pods=pods,
            claims=claims,
            leader=leader,
            last_number=max([previous_status.get("latestGeneratedNode", 0), *numbers]),
            cordoned_nodes=frozenset(node["metadata"]["name"] for node in cordoned),
        )

    def _apply_actions(self, spec: ClusterSpec, plan: ReconcileActions) -> None:
        core = f"/api/v1/namespaces/{spec.namespace}"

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
            log_line(f"{spec.name}: replacing the pod {name}, whose spec has changed")
            self._kube.delete(f"{core}/pods/{name}")

    def _label_roles(self, spec: ClusterSpec, state: ObservedInstances, plan: ReconcileActions) -> None:
        if not plan.new_roles:
            return
        if not self._label_waits.is_over(spec, state, time.monotonic()):
            self.pause = _FAILOVER_POLL_SECONDS
            return

        # Replicas come first, so that the Service never has two primaries.
        for name in sorted(plan.new_roles, key=lambda name: name == state.leader):
            role = plan.new_roles[name]
            log_line(f"{spec.name}: {name} is a {role}")
            labels = {INSTANCE_ROLE_LABEL: role, OLD_ROLE_LABEL: role}
            self._kube.patch(f"/api/v1/namespaces/{spec.namespace}/pods/{name}", {"metadata": {"labels": labels}})

    def _name_successor(self, spec: ClusterSpec, state: ObservedInstances) -> None:
        record = self._kube.get(f"/api/v1/namespaces/{spec.namespace}/configmaps/{spec.name}-sync") or {}
        standbys = record.get("metadata", {}).get("annotations", {}).get("sync_standby", "")

        if successor := next_actions.forced_successor(spec, state, standbys.split(",")):
            log_line(f"{spec.name}: promoting {successor}, which is not synchronous")
            self._request_promotion(spec, successor, primary=None)

    def _request_promotion(self, spec: ClusterSpec, candidate: str, primary: str | None) -> None:
        request = cluster_objects.build_promotion_request(spec, candidate, primary)
        self._kube.apply(f"/api/v1/namespaces/{spec.namespace}/configmaps/{request['metadata']['name']}", request)

    def _log_if_changed(self, topic: str, text: str) -> None:
        """Log a text unless it repeats the topic's last one. An empty text only makes the topic forget that one."""
        if text and self._last_messages.get(topic) != text:
            log_line(text)
        self._last_messages[topic] = text


def _lock_path(spec: ClusterSpec) -> str:
    """Return the API path of the ConfigMap whose annotations are Patroni's lock."""
    return f"/api/v1/namespaces/{spec.namespace}/configmaps/{spec.name}-leader"


def _belongs_to_earlier_cluster(resource: Object, spec: ClusterSpec) -> bool:
    owners = resource["metadata"].get("ownerReferences", [])
    cluster_uids = [reference["uid"] for reference in owners if reference["kind"] == "Cluster"]

    return bool(cluster_uids) and spec.uid not in cluster_uids


def log_line(text: str) -> None:
    """Write a line to the pod's log. The kubelet adds the timestamp."""
    print(f"cnpg-stand-in: {text}", file=sys.stderr, flush=True)  # noqa: T201 - a pod's log is its standard error


if __name__ == "__main__":
    main()

"""Choose the changes to the Kubernetes objects on the path of a failover. Nothing here contacts the cluster.

That path has the cluster's DNS, the ingress, the workloads behind the health URLs, PostgreSQL, its poolers and its
operator. A setting that is already stricter than the profile is never loosened.

``drkit drill harden --failover`` uses this while it plans. The *profile* is the set of timeouts that it has chosen, and
the *health URLs* are those under ``health`` in drkit.yaml. The poolers (PgBouncer) and the operator are
CloudNativePG's.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from drkit.availability.audit.failover.placement import (
    anti_affinity_terms,
    needs_own_node,
    needs_spare_node,
)
from drkit.availability.audit.node_loss_timing import UNREACHABLE_TAINT, eviction_delay
from drkit.availability.audit.rules.failure_timing import short_tolerations
from drkit.availability.audit.rules.postgres_availability import is_operator
from drkit.availability.audit.rules.redundancy import agent_only_affinity
from drkit.availability.audit.snapshot import AuditSnapshot
from drkit.availability.drill.verdict import DETECTION, ENDPOINTS, LEASE, PROMOTION, RECONNECTION, RESCHEDULING, SERVICE
from drkit.availability.failover_profiles import FailoverProfile, SettingChange
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.nodes import CONTROL_PLANE_LABEL, HOSTNAME_LABEL, NodeView, eligible_nodes, selects_node
from drkit.cluster.views.pods import BudgetView
from drkit.cluster.views.postgres import POOLER_LABEL, PoolerView, PostgresView
from drkit.cluster.views.workloads import AutoscalerView, DaemonSetView, DeploymentView, WorkloadView
from drkit.common.values import Ref
from drkit.config.patch_section import merge_fields
from drkit.config.time_formats import try_parse_duration

_log = logging.getLogger(__name__)

_REVISION_LABEL = "pod-template-hash"
_JOB_LABEL = "job-name"
_TIME_ZONE_FILES = ("/etc/localtime", "/etc/timezone", "/usr/share/zoneinfo")
_PROBE_PERIOD_SECONDS = 5
_PROBE_FAILURES = 2
_MIN_NODES = 2
_MIN_DOMAINS_SINCE = (1, 27, 0)
"""The oldest Kubernetes that gets a spread constraint, because the constraint needs ``minDomains``."""
_DEFAULT_LEADER_LEASE_SECONDS = 15

_DRAIN = "the outage of a drain"
_SMART_SHUTDOWN_SECONDS = 5
_STOP_DELAY_SECONDS = 3
"""How long an evicted pod keeps serving, while every node removes it from the Services."""
_SLEEP_ACTION_SINCE = (1, 30, 0)
"""The oldest Kubernetes whose kubelet can delay a container's stop without a program in the image."""
_DEFAULT_TERMINATION_SECONDS = 30


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """New values for fields of one object's ``spec``. The three texts are for the plan that the user reads.

    Attributes:
        change: such as ``2 replicas``.
        shortens: the part of an outage that becomes shorter, such as ``RESCHEDULING``.
        price: the drawback.
        governs_rollout: these fields decide how the object's other changes replace its pods. They are applied in a
            step of their own, before the others, and so are reverted after them.
    """

    target: ObjectView
    spec: Object
    change: str
    shortens: str
    price: str
    governs_rollout: bool = False

    @property
    def line(self) -> SettingChange:
        return SettingChange(subject=self.target.subject, change=self.change, shortens=self.shortens, price=self.price)


def tune_objects(
    snapshot: AuditSnapshot, profile: FailoverProfile, backends: Sequence[WorkloadView], leased: Sequence[Ref]
) -> Iterator[Tuning]:
    """Yield the changes in the order in which to apply them.

    Args:
        backends: the workloads that serve the health URLs.
        leased: the PostgreSQL clusters whose primary holds a Lease, which means CloudNativePG 1.30 or later.
    """
    for workload in snapshot.active_workloads:
        if workload.is_dns:
            # Its tolerations and probes stay as they are, because k3s would reset them at every start.
            yield from _place_dns(snapshot, workload)
            yield from _keep_redundant(snapshot, workload, min_replicas=2)
            yield from _replace_smoothly(snapshot, workload)
        elif workload.is_ingress or workload in backends:
            yield from _keep_redundant(snapshot, workload, min_replicas=2 if workload.is_ingress else 1)
            yield from _evict_sooner(snapshot, workload, profile)
            yield from _probe_sooner(workload)
            yield from _replace_smoothly(snapshot, workload)

    replicated_databases = [database for database in snapshot.postgres if database.instances > 1]
    for database in replicated_databases:
        has_lease = database.ref in leased
        yield from _evict_lost_instance(database)
        yield from _promote_sooner(database, profile, has_lease=has_lease)

        for pooler in snapshot.poolers_of(database):
            yield from _reconnect_sooner(pooler, profile, has_recent_operator=has_lease)
            yield from _keep_pooler_redundant(snapshot, pooler)
            yield from _delay_stop(snapshot, pooler, ["pgbouncer"])

    if replicated_databases:
        for operator in filter(is_operator, snapshot.active_workloads):
            yield from _keep_operator_leading(snapshot, operator, profile)


def find_objection(tuning: Tuning, snapshot: AuditSnapshot, autoscalers: Sequence[AutoscalerView]) -> str:
    """Return why a change is left to the user, or an empty string."""
    target = tuning.target

    sets_replicas = "replicas" in tuning.spec or "instances" in tuning.spec
    if sets_replicas and any(autoscaler.scales(target) for autoscaler in autoscalers):
        return "an autoscaler sets its replicas"  # a declared count would scale it down under load

    replaces_pods = "template" in tuning.spec
    if replaces_pods and isinstance(target, DeploymentView | PoolerView) and target.strategy == "Recreate":
        return "its strategy Recreate would stop all its pods"

    replaces_instances = tuning.governs_rollout or "affinity" in tuning.spec
    if replaces_instances and isinstance(target, PostgresView) and target.update_strategy == "supervised":
        return "its primary is only updated by hand"

    if (sets_replicas or replaces_pods) and target.ref in snapshot.with_own_data:
        return "its database is in no claim, so a new pod would start without the data"

    if (sets_replicas or replaces_pods) and isinstance(target, DeploymentView | PoolerView):
        return _find_local_state(target.raw_pod_spec) or _find_missing_node(snapshot, target, tuning.spec)

    return ""


def _find_local_state(pod_spec: Object) -> str:
    """Return why a new pod could not take the place of an old one, or an empty string."""
    for volume in fields.items(pod_spec, "volumes"):
        path = fields.text(volume, "hostPath", "path")
        if path and not path.startswith(_TIME_ZONE_FILES):
            return f"a new pod could start on another node, without the files in {path}"

    # Several Traefik pods cannot answer each other's challenges, and Let's Encrypt limits repeated certificates.
    for container in fields.items(pod_spec, "containers"):
        flags = [flag.lower() for flag in fields.items(container, "args")]
        if any(flag.startswith("--certificatesresolvers.") for flag in flags):
            return "each new pod would request its own certificates"

    return ""


def _find_missing_node(snapshot: AuditSnapshot, owner: DeploymentView | PoolerView, changes: Object) -> str:
    """Return why a pod would stay pending, now or in the next rollout, or an empty string."""
    pod_spec = merge_fields(owner.raw_pod_spec, fields.mapping(changes, "template", "spec"))
    if not needs_own_node(pod_spec, snapshot.pods_of(owner)):
        return ""

    pod_count = changes.get("replicas") or changes.get("instances") or _pod_count(owner)
    node_count = len(eligible_nodes(pod_spec, snapshot.nodes))
    if pod_count > node_count:
        return "its pods cannot share a node, and no other node suits them"

    waits_for_new_pod = owner.strategy == "RollingUpdate" and needs_spare_node(owner.rolling_update, pod_count)
    if pod_count == node_count and waits_for_new_pod:
        return "its rollout would wait for a free node (set maxUnavailable to 1)"

    return ""


def _pod_count(owner: WorkloadView | PoolerView) -> int:
    return owner.instances if isinstance(owner, PoolerView) else owner.replicas


def _in_pod_template(**pod_spec: Any) -> Object:
    return {"template": {"spec": pod_spec}}


def _is_stateless(workload: WorkloadView) -> bool:
    return isinstance(workload, DeploymentView) and not workload.claims


def _has_redundant_agents(snapshot: AuditSnapshot) -> bool:
    """Return whether applications can fail over between agents, and leave the k3s servers to the control plane."""
    return bool(snapshot.servers) and len(snapshot.agents) > 1


def _place_dns(snapshot: AuditSnapshot, dns: WorkloadView) -> Iterator[Tuning]:
    """Keep DNS off the k3s servers: while the control plane is down or elects its leaders, no endpoint is removed."""
    if not _has_redundant_agents(snapshot):
        return

    placement = [dns.raw_pod_spec.get("affinity"), dns.raw_pod_spec.get("nodeSelector")]
    if CONTROL_PLANE_LABEL in json.dumps(placement):
        _log.info("not moving %s: it already has a placement rule for the control plane", dns.subject)
        return

    agents = eligible_nodes(dns.raw_pod_spec, snapshot.agents)
    if len(agents) < _MIN_NODES:
        _log.info("not moving %s: fewer than two agents accept its pods", dns.subject)
        return

    spec = _in_pod_template(affinity={"nodeAffinity": agent_only_affinity(dns.raw_pod_spec)})
    change = "run on agents only"

    # With required anti-affinity, more pods than agents could not be scheduled.
    if dns.required_apart and dns.replicas > len(agents):
        spec["replicas"] = len(agents)
        change += ", one pod on each"

    yield Tuning(
        target=dns,
        spec=spec,
        change=change,
        shortens="failed lookups while a k3s server is down",
        price="no DNS without agents",
    )


def _keep_redundant(snapshot: AuditSnapshot, workload: WorkloadView, *, min_replicas: int) -> Iterator[Tuning]:
    """Give a stateless Deployment enough replicas, spread them over nodes, and protect them from drains."""
    if not _is_stateless(workload):
        _log.info("not scaling or spreading %s: it has a volume claim, or is not a Deployment", workload.subject)
        return

    replicas = max(workload.replicas, min_replicas)
    if replicas == 1:
        return

    if replicas > workload.replicas:
        yield Tuning(
            target=workload,
            spec={"replicas": replicas},
            change=f"{replicas} replicas",
            shortens=RESCHEDULING,
            price="the memory of one more pod",
        )

    yield from _spread_pods(snapshot, workload, workload.selector_labels)
    yield from _add_budget(snapshot, workload, workload.selector_labels)


def _keep_pooler_redundant(snapshot: AuditSnapshot, pooler: PoolerView) -> Iterator[Tuning]:
    if pooler.instances == 1:
        yield Tuning(
            target=pooler,
            spec={"instances": 2},
            change="2 instances",
            shortens=RESCHEDULING,
            price="twice as many connections to PostgreSQL",
        )

    labels = {POOLER_LABEL: pooler.name}
    yield from _spread_pods(snapshot, pooler, labels)
    yield from _spread_each_revision(snapshot, pooler, labels)
    yield from _add_budget(snapshot, pooler, labels)


def _spread_pods(
    snapshot: AuditSnapshot, owner: WorkloadView | PoolerView, labels: Mapping[str, str]
) -> Iterator[Tuning]:
    """Require the pods with these labels to run on at least two nodes.

    This uses a spread constraint, because required anti-affinity would block a rollout with as many pods as nodes.
    """
    pod_spec = owner.raw_pod_spec
    if _already_requires_spread(pod_spec):
        return
    if not _can_spread(snapshot, pod_spec):
        _log.info("not spreading %s: that needs Kubernetes 1.27, and two nodes for its pods", owner.subject)
        return

    constraint = {
        "maxSkew": 1,
        "minDomains": _MIN_NODES,
        "topologyKey": HOSTNAME_LABEL,
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        "labelSelector": {"matchLabels": dict(labels)},
        "matchLabelKeys": [_REVISION_LABEL],
    }

    # With ``minDomains``, evicted pods wait for their node. The user's own budget may never let a second one go.
    if _pod_count(owner) > _MIN_NODES and _covering_budget(snapshot, owner, labels):
        del constraint["minDomains"]

    existing = fields.items(pod_spec, "topologySpreadConstraints")
    changes: Object = {"topologySpreadConstraints": [*existing, constraint]}

    # A Pooler may have no template yet, and this field is mandatory in a new one.
    if "containers" not in pod_spec:
        changes["containers"] = []

    yield Tuning(
        target=owner,
        spec=_in_pod_template(**changes),
        change="require pods on two nodes",
        shortens=RESCHEDULING,
        price="with one node left, lost pods are replaced only when a second is back",
    )


def _already_requires_spread(pod_spec: Object) -> bool:
    constraints = fields.items(pod_spec, "topologySpreadConstraints")
    return any(map(_spreads_over_nodes, constraints)) or bool(anti_affinity_terms(pod_spec))


def _spreads_over_nodes(constraint: Object) -> bool:
    return constraint.get("topologyKey") == HOSTNAME_LABEL and constraint.get("whenUnsatisfiable") == "DoNotSchedule"


def _spread_each_revision(
    snapshot: AuditSnapshot, owner: WorkloadView | PoolerView, labels: Mapping[str, str]
) -> Iterator[Tuning]:
    """Make an existing spread constraint, such as that of k3s's CoreDNS, ignore the pods that a rollout replaces.

    Otherwise all new pods can end up on one node. And a tainted node counts as empty, so no other gets a surge pod.
    """

    def counts_old_pods(constraint: Object) -> bool:
        selects_own_pods = constraint.get("labelSelector") == {"matchLabels": labels}
        return _spreads_over_nodes(constraint) and selects_own_pods and "matchLabelKeys" not in constraint

    existing = fields.items(owner.raw_pod_spec, "topologySpreadConstraints")
    if not any(map(counts_old_pods, existing)) or not _can_spread(snapshot, owner.raw_pod_spec):
        return

    by_revision = {"matchLabelKeys": [_REVISION_LABEL]}
    constraints = [entry | by_revision if counts_old_pods(entry) else entry for entry in existing]

    yield Tuning(
        target=owner,
        spec=_in_pod_template(topologySpreadConstraints=constraints),
        change="spread the pods of each rollout",
        shortens=RESCHEDULING,
        price="an old and a new pod can share a node during a rollout",
    )


def _can_spread(snapshot: AuditSnapshot, pod_spec: Object) -> bool:
    version = snapshot.server_version
    if version is not None and version < _MIN_DOMAINS_SINCE:
        return False

    return len(eligible_nodes(pod_spec, snapshot.nodes)) >= _MIN_NODES


def _covering_budget(
    snapshot: AuditSnapshot, owner: WorkloadView | PoolerView, labels: Mapping[str, str]
) -> BudgetView | None:
    label_sets = [labels, *(pod.labels for pod in snapshot.pods_of(owner))]

    for budget in snapshot.budgets:
        if any(budget.covers(owner.namespace, label_set) for label_set in label_sets):
            return budget

    return None


def _add_budget(
    snapshot: AuditSnapshot, owner: WorkloadView | PoolerView, labels: Mapping[str, str]
) -> Iterator[Tuning]:
    """Add a disruption budget, but never a second one: the API refuses to evict a pod that has two."""
    if budget := _covering_budget(snapshot, owner, labels):
        _log.info("adding no disruption budget for %s: %s covers its pods", owner.subject, budget.name)
        return

    # A Job has no replicas to take a percentage of. While a budget covers even a finished one, it allows no eviction.
    selector = {"matchLabels": dict(labels), "matchExpressions": [{"key": _JOB_LABEL, "operator": "DoesNotExist"}]}

    yield Tuning(
        target=BudgetView(namespace=owner.namespace, name=f"{owner.name}-failover"),
        # One of two nodes has up to half of the pods, and the spread constraint lets none of them move. A smaller
        # budget would block that node's drain for good. Kubernetes rounds the percentage up.
        spec={"maxUnavailable": "50%", "selector": selector},
        change="evict at most half of the pods at a time",
        shortens=_DRAIN,
        price="a drain waits for ready pods",
    )


def _evict_sooner(snapshot: AuditSnapshot, workload: WorkloadView, profile: FailoverProfile) -> Iterator[Tuning]:
    if not _is_stateless(workload):
        return

    seconds = eviction_delay(snapshot, workload).seconds
    if seconds == math.inf:
        _log.info("keeping the tolerations of %s: its pods are set never to be evicted", workload.subject)
        return

    if seconds > profile.eviction:
        yield Tuning(
            target=workload,
            spec=_in_pod_template(tolerations=short_tolerations(workload, profile.eviction)),
            change=f"tolerationSeconds {seconds:g} -> {profile.eviction}",
            shortens=RESCHEDULING,
            price=f"pods are replaced once their node has been unready for {profile.eviction} s",
        )


def _probe_sooner(workload: WorkloadView) -> Iterator[Tuning]:
    probe = workload.readiness_probe
    if probe and probe.period_seconds * probe.failure_threshold <= _PROBE_PERIOD_SECONDS * _PROBE_FAILURES:
        return

    has_other_pods = isinstance(workload, DaemonSetView) or workload.replicas > 1
    if not has_other_pods:
        _log.info("not probing %s more often: no other pod could take its requests", workload.subject)
        return

    if container_patch := _readiness_patch(workload):
        yield Tuning(
            target=workload,
            spec=_in_pod_template(containers=[container_patch]),
            change="readiness probe every 5 s, 2 failures",
            shortens=ENDPOINTS,
            price="a pod that fails two probes receives no requests",
        )


def _readiness_patch(workload: WorkloadView) -> Object | None:
    """Return a container's fields that speed up the first readiness probe, or else add a probe of the first TCP port.

    Return None if the workload has neither a probe nor a TCP port.
    """
    timing = {"periodSeconds": _PROBE_PERIOD_SECONDS, "failureThreshold": _PROBE_FAILURES}
    has_probe = workload.readiness_probe is not None

    for container in fields.items(workload.raw_pod_spec, "containers"):
        if has_probe and "readinessProbe" in container:
            return {"name": container["name"], "readinessProbe": timing}

        tcp_ports = [port for port in fields.items(container, "ports") if port.get("protocol", "TCP") == "TCP"]
        if not has_probe and tcp_ports:
            new_probe: Object = {"tcpSocket": {"port": tcp_ports[0]["containerPort"]}, **timing}
            return {"name": container["name"], "readinessProbe": new_probe}

    return None


def _replace_smoothly(snapshot: AuditSnapshot, workload: WorkloadView) -> Iterator[Tuning]:
    """Prepare a workload with several pods for drains and rollouts."""
    has_other_pods = workload.is_dns or workload.is_ingress or workload.replicas > 1

    if _is_stateless(workload) and has_other_pods:
        yield from _delay_stop(snapshot, workload, [container.name for container in workload.containers])
        yield from _spread_each_revision(snapshot, workload, workload.selector_labels)


def _delay_stop(
    snapshot: AuditSnapshot, owner: WorkloadView | PoolerView, container_names: Sequence[str]
) -> Iterator[Tuning]:
    """Let evicted pods keep serving for a moment: Kubernetes stops a pod while it is still removing its endpoints."""
    if not snapshot.all_nodes_run_at_least(_SLEEP_ACTION_SINCE):
        _log.info("not delaying the stop of %s: that needs Kubernetes 1.30", owner.subject)
        return

    containers = fields.items(owner.raw_pod_spec, "containers")
    if any(fields.at(container, "lifecycle", "preStop") for container in containers):
        return

    # The delay counts toward the grace period, so the application would otherwise have less time to stop.
    grace_seconds = owner.raw_pod_spec.get("terminationGracePeriodSeconds", _DEFAULT_TERMINATION_SECONDS)
    lifecycle = {"preStop": {"sleep": {"seconds": _STOP_DELAY_SECONDS}}}

    yield Tuning(
        target=owner,
        spec=_in_pod_template(
            containers=[{"name": name, "lifecycle": lifecycle} for name in container_names],
            terminationGracePeriodSeconds=grace_seconds + _STOP_DELAY_SECONDS,
        ),
        change=f"keep serving for {_STOP_DELAY_SECONDS} s after an eviction",
        shortens=_DRAIN,
        price=f"each pod takes {_STOP_DELAY_SECONDS} s longer to stop",
    )


def _evict_lost_instance(database: PostgresView) -> Iterator[Tuning]:
    """Delete an instance's pod as soon as its node counts as lost.

    Until then, each pass of the operator waits two seconds for that pod's status. One such pass starts the failover,
    and later ones put the new primary behind the Service (CloudNativePG 1.30: ``GetStatusFromInstances``).
    """
    delays = [entry.toleration_seconds for entry in database.tolerations if entry.delays_eviction(UNREACHABLE_TAINT)]
    if delays and not delays[0]:
        _log.info("keeping the tolerations of %s: its pods are evicted at once, or never", database.subject)
        return

    at_once = {"key": UNREACHABLE_TAINT, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}
    others = [entry for entry in database.raw_tolerations if entry.get("key") != UNREACHABLE_TAINT]

    # New tolerations replace the pods. By default, the primary would be restarted in place, after it has refused new
    # connections for three minutes because a pooler keeps its old ones.
    shutdown_seconds = min(database.smart_shutdown_seconds, _SMART_SHUTDOWN_SECONDS)

    yield Tuning(
        target=database,
        spec={"primaryUpdateMethod": "switchover", "smartShutdownTimeout": shutdown_seconds},
        change=f"updates by switchover, smartShutdownTimeout {shutdown_seconds}",
        shortens="the outage when its pods are replaced",
        price="image and parameters can no longer change in one edit",
        governs_rollout=True,
    )
    yield Tuning(
        target=database,
        spec={"affinity": {"tolerations": [at_once, *others]}},
        change="tolerationSeconds 0 on a lost node",
        shortens=SERVICE,
        price="a node that stalls or loses the API for longer than the grace period restarts its instance;"
        " this change switches the primary once",
    )


def _promote_sooner(database: PostgresView, profile: FailoverProfile, *, has_lease: bool) -> Iterator[Tuning]:
    loss_warning = "; each failover can lose the last commits" if database.has_asynchronous_replicas else ""

    if database.failover_delay:
        yield Tuning(
            target=database,
            spec={"failoverDelay": 0},
            change=f"failoverDelay {database.failover_delay} -> 0",
            shortens=DETECTION,
            price=f"a primary that restarts is replaced{loss_warning}",
        )

    lease = profile.primary_lease
    if has_lease and database.lease_seconds > lease.duration:
        timing = {
            "leaseDurationSeconds": lease.duration,
            "renewDeadlineSeconds": lease.renew_deadline,
            "retryPeriodSeconds": lease.retry_period,
        }
        yield Tuning(
            target=database,
            spec={"primaryLease": timing},
            change=f"primaryLease {database.lease_seconds} -> {lease.duration} s",
            shortens=LEASE,
            price=f"an isolated primary has less time to stop before its replica is promoted{loss_warning}",
        )


def _reconnect_sooner(pooler: PoolerView, profile: FailoverProfile, *, has_recent_operator: bool) -> Iterator[Tuning]:
    stall_seconds = profile.connect_timeout + 1
    limits = {
        "server_connect_timeout": profile.connect_timeout,
        "server_login_retry": 1,
        "tcp_user_timeout": 1000 * stall_seconds,  # only this one is in milliseconds
    }
    if has_recent_operator:
        limits["dns_nxdomain_ttl"] = 1  # by default, one failed lookup blocks all logins for 15 s

    parameters = {}
    for name, limit in limits.items():
        current = try_parse_duration(pooler.parameters.get(name, ""))
        if not current or current > limit:  # a missing value and 0 both count as no limit
            parameters[name] = str(limit)

    if parameters:
        yield Tuning(
            target=pooler,
            spec={"pgbouncer": {"parameters": parameters}},
            change=", ".join(f"{name}={value}" for name, value in parameters.items()),
            shortens=RECONNECTION,
            price=f"connections break if the network stalls for {stall_seconds} s",
        )


def _keep_operator_leading(
    snapshot: AuditSnapshot, operator: WorkloadView, profile: FailoverProfile
) -> Iterator[Tuning]:
    """Make sure that an operator can promote a replica soon after a node is lost.

    Its best place is on the k3s servers, since it could do nothing without them anyway. Unless that is a single node,
    it also gets a second pod and a faster leader election.
    """
    selector = fields.strings(operator.raw_pod_spec, "nodeSelector")
    selects_servers = all(selects_node(operator.raw_pod_spec, node) for node in snapshot.servers)
    fits_servers = _has_redundant_agents(snapshot) and selects_servers

    if fits_servers and CONTROL_PLANE_LABEL not in selector:
        yield _move_to_servers(operator, snapshot.servers)
    if not fits_servers or len(snapshot.servers) > 1:
        yield from _elect_sooner(snapshot, operator, profile)


def _move_to_servers(operator: WorkloadView, servers: Sequence[NodeView]) -> Tuning:
    selector = fields.strings(operator.raw_pod_spec, "nodeSelector")
    server_label = {CONTROL_PLANE_LABEL: servers[0].labels.get(CONTROL_PLANE_LABEL, "true")}

    tolerations = list(fields.items(operator.raw_pod_spec, "tolerations"))
    for taint in (taint for server in servers for taint in server.permanent_taints):
        needed = {"key": taint.key, "operator": "Exists", "effect": taint.effect}
        if needed not in tolerations:
            tolerations.append(needed)

    template = _in_pod_template(nodeSelector=selector | server_label, tolerations=tolerations)
    if len(servers) > 1:
        return Tuning(
            target=operator,
            spec=template,
            change="run on the k3s servers, so that a lost agent needs no leader election",
            shortens=PROMOTION,
            price="its memory on those nodes",
        )

    return Tuning(
        target=operator,
        spec={"replicas": 1, **template},
        change="one pod on the k3s server, so that a lost agent needs no leader election",
        shortens=PROMOTION,
        price="no failover while that pod restarts",
    )


def _elect_sooner(snapshot: AuditSnapshot, operator: WorkloadView, profile: FailoverProfile) -> Iterator[Tuning]:
    container = operator.containers[0]
    elects_leader = "--leader-elect" in container.args or "--leader-elect=true" in container.args
    if not elects_leader:
        _log.info("not changing %s: it runs without leader election", operator.subject)
        return

    yield from _keep_redundant(snapshot, operator, min_replicas=2)

    # The last of several equal flags applies, so the new ones can be appended.
    configured = list(fields.flag_values(container.args, "leader-lease-duration"))
    current_seconds = try_parse_duration(configured[-1]) if configured else _DEFAULT_LEADER_LEASE_SECONDS

    lease = profile.operator_lease
    if current_seconds is not None and current_seconds > lease.duration:
        flags = [f"--leader-lease-duration={lease.duration}", f"--leader-renew-deadline={lease.renew_deadline}"]
        yield Tuning(
            target=operator,
            spec=_in_pod_template(containers=[{"name": container.name, "args": [*container.args, *flags]}]),
            change=" ".join(flags),
            shortens=PROMOTION,
            price=f"the operator restarts if the API stalls for {lease.renew_deadline} s",
        )

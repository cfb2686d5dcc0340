"""Building blocks of audit rules: rules, findings, fixes, and the workload helpers that rules share."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, asdict, dataclass, field
from typing import Any, Final

from drkit.audit import outage_model
from drkit.audit.audit_snapshot import AuditSnapshot, is_server, pod_nodes
from drkit.audit.settings.kubernetes_timing import DEFAULT_EVICTION, WORKLOAD_KINDS, desired_replicas, is_ingress
from drkit.audit.settings.timing_model import TimingSettings, WorkloadTiming
from drkit.cluster.cnpg import POOLER_LABEL
from drkit.cluster.k3s import node_api_port
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object

CNPG_API_VERSION: Final = "postgresql.cnpg.io/v1"
CRITICAL, HIGH, MEDIUM, LOW = "critical", "high", "medium", "low"
SEVERITIES: Final = (CRITICAL, HIGH, MEDIUM, LOW)
"""Severities, worst first.

- critical: a single failure loses data or the cluster.
- high: a single failure causes an outage that lasts minutes or needs manual action.
- medium: an outage lasts longer than necessary.
- low: informational.
"""

HOSTNAME_LABEL = "kubernetes.io/hostname"


@dataclass(frozen=True)
class Fix:
    """The remedy for a finding.

    Attributes:
        advice: a one-sentence description.
        patch: an object for server-side apply, or keys of a configuration file.
        patch_kind: ``apply`` for an object, ``k3s`` or ``drkit`` for their configuration file; empty without a patch.
        commands: shell commands. The user fills in placeholders in angle brackets.
    """

    advice: str
    patch: Mapping[str, Any] = field(default_factory=dict)
    patch_kind: str = ""
    commands: tuple[str, ...] = ()


@dataclass(frozen=True)
class Finding:
    """A violation of a rule.

    Attributes:
        subject: such as ``Deployment kube-system/coredns``.
        message: the problem in one sentence.
        seconds: the longest outage that a failure causes; None if it cannot be quantified.
        data: the data at risk, if any.
        lasting: whether the outage lasts until it is fixed manually.
    """

    subject: str
    message: str
    fix: Fix
    seconds: float | None = None
    data: str = ""
    _: KW_ONLY
    lasting: bool = False

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True)
class RuleInput:
    """The snapshot and the settings that rules evaluate."""

    snapshot: AuditSnapshot
    settings: TimingSettings

    @property
    def api_ports(self) -> dict[str, int]:
        """The port of the Kubernetes API, by server."""
        return {fields.name(node): node_api_port(node) for node in self.snapshot.objects("nodes") if is_server(node)}


@dataclass(frozen=True)
class AuditRule:
    """An audit rule.

    Attributes:
        id: a stable identifier, in lower case with hyphens.
        runbook: repository path of the rule's runbook.
        needs: the optional snapshot parts that the rule requires; see ``drkit.audit.audit_snapshot``.
    """

    id: str
    severity: str
    title: str
    runbook: str
    check: Callable[[RuleInput], Iterable[Finding]]
    needs: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {"id": self.id, "severity": self.severity, "title": self.title, "runbook": self.runbook}


def runbook_path(name: str) -> str:
    """Return the repository path of an audit runbook."""
    return f"runbooks/audit/{name}.md"


def shell_command(*argv: object) -> str:
    """Join arguments into a shell command, quoting them because names come from the cluster and the provider."""
    return shlex.join(str(arg) for arg in argv)


def object_patch(api_version: str, kind: str, namespace: str, name: str, **rest: Any) -> dict[str, Any]:
    """Build a patch for server-side apply."""
    return {
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": name, **({"namespace": namespace} if namespace else {})},
        **rest,
    }


@dataclass(frozen=True)
class WorkloadObject:
    """A Deployment, StatefulSet or DaemonSet from a snapshot.

    Attributes:
        spec: the pod spec.
        labels: the pod labels.
        selector_labels: the labels in the workload's selector. Fixes use only these, because other labels, such as a
            version, change between releases.
        nodes: the node of each pod.
    """

    kind: str
    namespace: str
    name: str
    replicas: int
    obj: Object
    spec: dict[str, Any]
    labels: dict[str, str]
    selector_labels: dict[str, str]
    nodes: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"

    @property
    def role(self) -> str:
        """``dns``, ``operator`` or ``ingress`` for workloads that the entire cluster depends on; otherwise empty."""
        if self.namespace == "kube-system" and self.labels.get("k8s-app") == "kube-dns":
            return "dns"
        names = {labels.get("app.kubernetes.io/name") for labels in (self.labels, fields.labels(self.obj))}
        if names & {"cloudnative-pg", "cnpg-stand-in"}:
            return "operator"
        return "ingress" if is_ingress(self.obj) else ""

    @property
    def claims_volumes(self) -> bool:
        claims = [fields.mapping(volume, "persistentVolumeClaim") for volume in fields.items(self.spec, "volumes")]
        return any(claims) or bool(fields.items(self.obj, "spec", "volumeClaimTemplates"))

    def patch_fix(self, advice: str, pod: Mapping[str, Any], **spec: Any) -> Fix:
        """Return a fix that patches the pod spec with ``pod`` and the workload spec with ``spec``."""
        template = {"template": {"spec": pod}} if pod else {}
        patch = object_patch("apps/v1", self.kind, self.namespace, self.name, spec={**spec, **template})
        return Fix(advice, patch, "apply")


def active_workloads(context: RuleInput, *kinds: str) -> Iterator[WorkloadObject]:
    """Yield the workloads with at least one replica, except poolers, which have their own rules."""
    for resource, kind in WORKLOAD_KINDS.items():
        for obj in context.snapshot.objects(resource) if kind in kinds or not kinds else ():
            if POOLER_LABEL in fields.labels(obj) or not (count := desired_replicas(kind, obj)):
                continue
            selector = fields.mapping(obj, "spec", "selector")
            labels = fields.strings(obj, "spec", "template", "metadata", "labels")
            yield WorkloadObject(
                kind=kind,
                namespace=fields.namespace(obj),
                name=fields.name(obj),
                replicas=count,
                obj=obj,
                spec=fields.mapping(obj, "spec", "template", "spec"),
                labels=labels,
                selector_labels=fields.strings(selector, "matchLabels") or labels,
                nodes=pod_nodes(context.snapshot.select_pods(fields.namespace(obj), selector)),
            )


def count_schedulable_nodes(snapshot: AuditSnapshot) -> int:
    """Count the nodes without a permanent NoSchedule or NoExecute taint."""
    return sum(not _is_tainted(node) for node in snapshot.objects("nodes"))


def _is_tainted(node: Object) -> bool:
    permanent = [
        taint
        for taint in fields.items(node, "spec", "taints")
        if not fields.text(taint, "key").startswith("node.kubernetes.io/")
    ]
    return any(fields.text(taint, "effect") in {"NoSchedule", "NoExecute"} for taint in permanent)


def is_schedulable_server(node: Object) -> bool:
    """Return whether a node is a server that also accepts workloads."""
    return is_server(node) and not _is_tainted(node)


def spread_constraint(labels: Mapping[str, str]) -> dict[str, Any]:
    """Return a pod spec patch that prefers different nodes for pods with these labels."""
    return {
        "topologySpreadConstraints": [
            {
                "maxSkew": 1,
                "topologyKey": HOSTNAME_LABEL,
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": {"matchLabels": dict(labels)},
            }
        ]
    }


def replacement_seconds(context: RuleInput, workload: WorkloadObject) -> float | None:
    """Return the longest time until a pod on a lost node is replaced, or None if it never is."""
    timing = _find_settings(context, workload)
    if timing is None or timing.kind != "Deployment" or timing.eviction.value == float("inf"):
        return None
    return outage_model.pod_replacement_time(
        outage_model.node_timeout(context.settings.loss), timing.eviction.value, outage_model.pod_ready_time(timing)
    ).high


def startup_seconds(context: RuleInput, workload: WorkloadObject) -> float | None:
    """Return the longest time until a new pod is ready, assuming that it can be scheduled."""
    timing = _find_settings(context, workload)
    return outage_model.pod_ready_time(timing).high if timing else None


def _find_settings(context: RuleInput, workload: WorkloadObject) -> WorkloadTiming | None:
    for timing in context.settings.workloads:
        if (timing.kind, timing.namespace, timing.name) == (workload.kind, workload.namespace, workload.name):
            return timing
    return None


def pooler_replacement_seconds(context: RuleInput) -> float:
    """Return the longest time until a pooler pod on a lost node is replaced, with the default toleration."""
    return outage_model.pod_replacement_time(
        outage_model.node_timeout(context.settings.loss), DEFAULT_EVICTION.value, outage_model.POD_START
    ).high

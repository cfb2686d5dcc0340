"""Deployments, StatefulSets and DaemonSets, with the templates of their pods.

Each view reads fields of a Kubernetes object: from the path in ``at``, or else from the key with the field's name in
camel case. A missing or malformed field has its default. An ``IsSet`` field says only whether there is a value.
"""

from __future__ import annotations

from collections.abc import Iterator

from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import Items, LabelSelector, ObjectView, Strings, View, api_resource, at
from drkit.cluster.views.nodes import REQUIRED_AFFINITY
from drkit.cluster.views.pods import PodView
from drkit.common.values import Ref

NAME_LABEL = "app.kubernetes.io/name"
_WEB_PORTS = frozenset({80, 443})
_INGRESS_CONTROLLERS = frozenset(
    {"traefik", "ingress-nginx", "haproxy-ingress", "kubernetes-ingress", "contour", "envoy"}
)


class KubeletProbe(View):
    """A readiness or liveness probe, with the defaults of the Pod API."""

    period_seconds: int = 10
    failure_threshold: int = 3
    timeout_seconds: int = 1
    initial_delay_seconds: int = 0

    @property
    def seconds_to_fail(self) -> int:
        """The longest time until the probe of an unresponsive container reaches its threshold."""
        return self.period_seconds * self.failure_threshold + self.timeout_seconds


class ContainerPort(View):
    """A port of a container, which may be published on its node."""

    name: str = ""
    container_port: int = 0
    host_port: int = 0
    """0 if the port is not published."""


class EnvVariable(View):
    """An environment variable: its value, or the name of the object that holds it."""

    name: str = ""
    value: str = ""
    secret: str = at("valueFrom.secretKeyRef.name", default="")
    config_map: str = at("valueFrom.configMapKeyRef.name", default="")


class EnvSource(View):
    """An object whose keys all become environment variables."""

    secret: str = at("secretRef.name", default="")
    config_map: str = at("configMapRef.name", default="")


class PodVolume(View):
    """A volume and the name of the object behind it."""

    name: str = ""
    claim: str = at("persistentVolumeClaim.claimName", default="")
    secret: str = at("secret.secretName", default="")
    config_map: str = at("configMap.name", default="")


class ContainerView(View):
    """A container of a pod template."""

    name: str = ""
    image: str = ""
    image_pull_policy: str = ""
    command: Items[str] = ()
    args: Items[str] = ()
    env: Items[EnvVariable] = ()
    env_from: Items[EnvSource] = ()
    ports: Items[ContainerPort] = ()
    readiness_probe: KubeletProbe | None = None
    liveness_probe: KubeletProbe | None = None


class Toleration(View):
    """Lets a pod stay on a tainted node. Without seconds, it never expires."""

    key: str = ""
    operator: str = ""
    value: str = ""
    effect: str = ""
    toleration_seconds: int | None = None

    def delays_eviction(self, taint: str) -> bool:
        """Return whether the toleration matches the ``NoExecute`` taint with this key and no value."""
        if self.effect not in {"", "NoExecute"}:
            return False

        if self.operator == "Exists":
            return self.key in {"", taint}  # an empty key matches every taint

        return self.key == taint and not self.value


class SpreadTerm(View):
    """A spread constraint or anti-affinity term. A preferred term has its values in ``pod_affinity_term``."""

    topology_key: str = ""
    label_selector: LabelSelector | None = None
    pod_affinity_term: SpreadTerm | None = None


_ANTI_AFFINITY = "spec.template.spec.affinity.podAntiAffinity"


class WorkloadView(ObjectView):
    """A controller of pods."""

    generation: int = at("metadata.generation", default=0)
    replicas: int = at("spec.replicas", default=1)
    selector: LabelSelector | None = at("spec.selector", default=None)
    claim_templates: Items[ObjectView] = at("spec.volumeClaimTemplates", default=())
    observed_generation: int = at("status.observedGeneration", default=0)
    ready_replicas: int = at("status.readyReplicas", default=0)

    pod_labels: Strings = at("spec.template.metadata.labels", default={})
    containers: Items[ContainerView] = at("spec.template.spec.containers", default=())
    init_containers: Items[ContainerView] = at("spec.template.spec.initContainers", default=())
    volumes: Items[PodVolume] = at("spec.template.spec.volumes", default=())
    tolerations: Items[Toleration] = at("spec.template.spec.tolerations", default=())
    spread_constraints: Items[SpreadTerm] = at("spec.template.spec.topologySpreadConstraints", default=())
    required_apart: Items[SpreadTerm] = at(f"{_ANTI_AFFINITY}.{REQUIRED_AFFINITY}", default=())
    preferred_apart: Items[SpreadTerm] = at(
        f"{_ANTI_AFFINITY}.preferredDuringSchedulingIgnoredDuringExecution", default=()
    )
    raw_pod_spec: Object = at("spec.template.spec", default={})
    """The pod template's spec as a raw document, for a patch that has to repeat an entire list."""

    @property
    def selector_labels(self) -> dict[str, str]:
        """The labels that identify its pods. Their other labels, such as a version, change between releases."""
        if self.selector is not None and self.selector.match_labels:
            return self.selector.match_labels
        return self.pod_labels

    @property
    def readiness_probe(self) -> KubeletProbe | None:
        """The first readiness probe. An earlier container may be a sidecar without one."""
        for container in self.containers:
            if container.readiness_probe is not None:
                return container.readiness_probe

        return None

    @property
    def is_dns(self) -> bool:
        """Whether the workload is the cluster's DNS server."""
        return self.namespace == "kube-system" and self.pod_labels.get("k8s-app") == "kube-dns"

    @property
    def is_ingress(self) -> bool:
        """Whether the workload is an ingress controller, judging by its host ports or its labels."""
        host_ports = {port.host_port for container in self.containers for port in container.ports}
        if host_ports & _WEB_PORTS:
            return True

        app_names = {self.pod_labels.get(NAME_LABEL), self.pod_labels.get("app")}
        return bool(app_names & _INGRESS_CONTROLLERS)

    @property
    def claims(self) -> dict[str, str]:
        """The names of the PersistentVolumeClaims by volume name, such as ``{"data": "data-web-0"}``.

        A StatefulSet creates claims for each of its pods. Only those of the pod with the ordinal 0 are included.
        """
        declared = {volume.name: volume.claim for volume in self.volumes if volume.claim}

        # A StatefulSet names the claims that it creates TEMPLATE-NAME-ORDINAL.
        generated = {template.name: f"{template.name}-{self.name}-0" for template in self.claim_templates}
        return declared | generated

    @property
    def secrets(self) -> set[Ref]:
        """The Secrets behind volumes and variables. Projected volumes and init containers are not searched."""
        return {Ref(self.namespace, use.secret) for use in self._references() if use.secret}

    @property
    def config_maps(self) -> set[Ref]:
        """The ConfigMaps behind volumes and variables, with the same limits as ``secrets``."""
        return {Ref(self.namespace, use.config_map) for use in self._references() if use.config_map}

    def owns(self, pod: PodView) -> bool:
        """Return whether the workload's selector matches the pod. Owner references are not checked."""
        return pod.namespace == self.namespace and self.selector is not None and self.selector.matches(pod.labels)

    def _references(self) -> Iterator[EnvVariable | EnvSource | PodVolume]:
        for container in self.containers:
            yield from container.env
            yield from container.env_from
        yield from self.volumes


class DeploymentView(WorkloadView):
    """The only workload whose pods are replaced elsewhere when their node is lost."""

    resource = api_resource("apps/v1", "deployments", "Deployment")

    strategy: str = at("spec.strategy.type", default="RollingUpdate")
    rolling_update: Object = at("spec.strategy.rollingUpdate", default={})
    paused: bool = at("spec.paused", default=False)
    updated_replicas: int = at("status.updatedReplicas", default=0)


class StatefulSetView(WorkloadView):
    """A workload whose pods are replaced only after their termination is confirmed."""

    resource = api_resource("apps/v1", "statefulsets", "StatefulSet")


class DaemonSetView(WorkloadView):
    """A workload whose number of replicas follows from the nodes."""

    resource = api_resource("apps/v1", "daemonsets", "DaemonSet")

    replicas: int = at("status.desiredNumberScheduled", default=0)
    ready_replicas: int = at("status.numberReady", default=0)


class AutoscalerView(ObjectView):
    """Sets the replicas of a workload or a Pooler."""

    resource = api_resource("autoscaling/v2", "horizontalpodautoscalers", "HorizontalPodAutoscaler")

    target_kind: str = at("spec.scaleTargetRef.kind", default="")
    target_name: str = at("spec.scaleTargetRef.name", default="")

    def scales(self, view: ObjectView) -> bool:
        """Return whether an object is the target of this autoscaler."""
        return view.resource.kind == self.target_kind and view.ref == Ref(self.namespace, self.target_name)


WORKLOAD_VIEWS = (DeploymentView, StatefulSetView, DaemonSetView)

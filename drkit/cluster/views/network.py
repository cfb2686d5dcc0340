"""The objects that route requests: Services, their endpoints, Ingresses and NetworkPolicies.

Each view reads fields of a Kubernetes object: from the path in ``at``, or else from the key with the field's name in
camel case. A missing or malformed field has its default.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import NamedTuple

from drkit.cluster.views.base import Items, LabelSelector, ObjectView, Strings, View, api_resource, at
from drkit.cluster.views.pods import PodView
from drkit.common.values import Ref, Timestamp

_USUAL_HTTP_PORTS = frozenset({80, 3000, 8000, 8080})


class ServicePort(View):
    """A port of a Service or of its endpoints."""

    port: int = 0
    node_port: int = 0
    """0 if the port is not published on the nodes."""
    name: str = ""
    app_protocol: str = ""

    @property
    def is_for_pages(self) -> bool:
        """Whether its name, its protocol or else its number says that it serves plain HTTP, and not only metrics."""
        words = {*self.name.split("-"), self.app_protocol} - {""}
        if not words:
            return self.port in _USUAL_HTTP_PORTS

        return bool(words & {"http", "web"}) and "metrics" not in words


class ServiceView(ObjectView):
    """A Service. The ``cluster_ip`` of a headless one is the text ``None``."""

    resource = api_resource("v1", "services", "Service")

    cluster_ip: str = at("spec.clusterIP", default="")
    ports: Items[ServicePort] = at("spec.ports", default=())
    selector: Strings = at("spec.selector", default={})
    external_traffic_policy: str = at("spec.externalTrafficPolicy", default="")

    @property
    def cluster_ports(self) -> list[int]:
        """The ports at the Service's cluster IP; empty if it has no such address."""
        if self.cluster_ip in {"", "None"}:
            return []

        return [entry.port for entry in self.ports if entry.port]

    def selects(self, namespace: str, labels: Mapping[str, str]) -> bool:
        """Return whether the Service sends requests to pods with these labels. Without a selector, it selects none."""
        if namespace != self.namespace or not self.selector:
            return False

        return self.selector.items() <= labels.items()


class EndpointView(View):
    """A backend of a Service. As in Kubernetes, unknown readiness counts as ready."""

    addresses: Items[str] = ()
    ready: bool = at("conditions.ready", default=True)
    pod: str = at("targetRef.name", default="")
    node: str = at("nodeName", default="")


class ManagedFields(View):
    """The last write of one field manager."""

    time: Timestamp | None = None


class SliceView(ObjectView):
    """Some of the endpoints of a Service."""

    resource = api_resource("discovery.k8s.io/v1", "endpointslices", "EndpointSlice")

    endpoints: Items[EndpointView] = ()
    ports: Items[ServicePort] = ()
    writes: Items[ManagedFields] = at("metadata.managedFields", default=())

    @property
    def service(self) -> Ref:
        """The Service that the slice belongs to."""
        return Ref(self.namespace, self.labels.get("kubernetes.io/service-name") or self.name)

    @property
    def changed(self) -> datetime | None:
        """When the slice was last written. Endpoints have no times of their own."""
        return max((write.time for write in self.writes if write.time), default=None)


class IngressPath(View):
    """A path prefix and the Service that answers it."""

    path: str = ""
    service: str = at("backend.service.name", default="")


class IngressRule(View):
    """The paths of one host, or of all hosts if it is empty."""

    host: str = ""
    paths: Items[IngressPath] = at("http.paths", default=())


class IngressTls(View):
    """The Secret with the certificate of some hosts."""

    hosts: Items[str] = ()
    secret_name: str = ""


class IngressBackend(NamedTuple):
    """A host and path of an Ingress, and the Service that answers them."""

    host: str
    """Empty for all hosts."""
    path: str
    service: Ref


class IngressView(ObjectView):
    """Routes from host names to the Services of its namespace."""

    resource = api_resource("networking.k8s.io/v1", "ingresses", "Ingress")

    rules: Items[IngressRule] = at("spec.rules", default=())
    tls: Items[IngressTls] = at("spec.tls", default=())
    default_service: str = at("spec.defaultBackend.service.name", default="")

    @property
    def tls_secrets(self) -> set[Ref]:
        return {Ref(self.namespace, entry.secret_name) for entry in self.tls if entry.secret_name}

    def backends(self) -> Iterator[IngressBackend]:
        """Yield the backend of each path of each rule, and then the default backend."""
        for rule in self.rules:
            for entry in rule.paths:
                yield IngressBackend(host=rule.host, path=entry.path or "/", service=Ref(self.namespace, entry.service))

        if self.default_service:
            yield IngressBackend(host="", path="/", service=Ref(self.namespace, self.default_service))


class PolicyPeer(View):
    """The sources that a rule admits: pods, or a range of addresses."""

    namespace_selector: LabelSelector | None = None
    pod_selector: LabelSelector | None = None
    cidr: str = at("ipBlock.cidr", default="")
    excluded: Items[str] = at("ipBlock.except", default=())


class PolicyPort(View):
    """A port by number or name, or a range. If ``port`` is None, it stands for all ports of the protocol."""

    protocol: str = "TCP"
    port: int | str | None = None
    end_port: int = 0
    """The last port of a range; 0 for a single port."""

    def covers(self, name: str, number: int) -> bool:
        """Return whether this entry includes a container's TCP port, which has this name and number."""
        if self.protocol != "TCP":
            return False

        if isinstance(self.port, int):
            last_port = max(self.port, self.end_port)
            return self.port <= number <= last_port

        return self.port is None or self.port == name


class PolicyRule(View):
    """Admits connections. An empty list admits all sources, or all ports."""

    peers: Items[PolicyPeer] = at("from", default=())
    ports: Items[PolicyPort] = ()


class NetworkPolicyView(ObjectView):
    """Limits the connections of some pods of its namespace."""

    resource = api_resource("networking.k8s.io/v1", "networkpolicies", "NetworkPolicy")

    selector: LabelSelector | None = at("spec.podSelector", default=None)
    policy_types: Items[str] = at("spec.policyTypes", default=())
    ingress: Items[PolicyRule] = at("spec.ingress", default=())

    def restricts_ingress(self, pod: PodView) -> bool:
        """Return whether the policy applies to the connections that the pod receives."""
        if pod.namespace != self.namespace:
            return False

        selects_pod = self.selector is None or self.selector.matches(pod.labels)
        covers_ingress = not self.policy_types or "Ingress" in self.policy_types
        return selects_pod and covers_ingress

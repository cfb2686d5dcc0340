"""Whether the public names answer in a rehearsal as they did at the backup.

A rehearsal has no load balancer and no DNS, and admits only SSH. So each request goes through a tunnel to an
*endpoint*: the port of a node at which production gets that request. Where production gets it from a tunnel or at the
address of a Service, the Services of the ingress controller are endpoints too.

Behind a proxy or a load balancer that ends TLS, the backup may know only that proxy's answer, such as its login page.
The cluster then has to route the name, and answer without a server error.

A tunnel may lead straight to a Service, and only its provider knows to which. Then each web Service has to answer.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from http import HTTPStatus
from http.client import HTTP_PORT, HTTPS_PORT
from typing import NamedTuple
from urllib.parse import urlsplit

from drkit.availability.drill.target_cluster import DrillCluster, InnerEndpoint
from drkit.cluster.health_urls import SiteAnswer, check_health_url, request_site
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import PODS
from drkit.cluster.nodes.base import Node
from drkit.cluster.topology import hetzner_resources
from drkit.cluster.views.network import IngressView, ServiceView
from drkit.cluster.views.nodes import NodeView
from drkit.cluster.workloads.account_permissions import ROUTES_TRAFFIC, accounts_with, service_account
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.cluster.workloads.pod_specs import selects
from drkit.common.text_format import join_host_port
from drkit.common.values import Ref
from drkit.common.waiting import run_within
from drkit.config.health_section import HealthUrl
from drkit.config.model import Config
from drkit.restore.engine.rehearsal_record import SYSTEM
from drkit.restore.rehearsal.production import Production
from drkit.sources.objects.ready_pods import is_ready
from drkit.target.providers.hetzner.project import SERVICE_UID_LABEL
from drkit.target.traffic.model import EntranceKind, PublicName, recorded_traffic
from drkit.target.traffic.routes import HostRoute

_ROUND_SECONDS = 90.0
"""For all requests together. A namespace's owner can send an answer byte by byte."""


@dataclass(frozen=True, kw_only=True)
class PublicSite:
    """A URL that has to answer, and how production gets its requests.

    Attributes:
        expected: the answer at the backup, if that is known to be the cluster's own.
        public_status: the status that users got, which may be that of a proxy.
        health: the entry of drkit.yaml with this URL.
        node_port: the port of the nodes to which a load balancer sends the requests; 0 for that of the URL.
        arrives_at_nodes: no Service may answer in place of the nodes.
        is_approximate: the request cannot be made as production gets it.
        service: the Service to which the request goes, if a tunnel may lead straight to it.
    """

    application: str
    url: str
    expected: SiteAnswer | None = None
    public_status: int = 0
    health: HealthUrl | None = field(default=None, compare=False)
    node_port: int = 0
    proxy_protocol: bool = False
    arrives_at_nodes: bool = False
    is_approximate: bool = False
    service: Ref | None = None

    @property
    def label(self) -> str:
        """The URL without its user information and query, which may hold credentials."""
        parts = urlsplit(self.url)
        _user, _, host = parts.netloc.rpartition("@")
        return f"{parts.scheme}://{host}{parts.path}"


@dataclass(kw_only=True)
class SitePlan:
    """The sites to request, and a description of each thing that no request can show."""

    sites: list[PublicSite] = field(default_factory=list)
    not_tested: list[str] = field(default_factory=list)
    has_tunnel_to_service: bool = False


class SiteResult(NamedTuple):
    """``problem`` is empty if the site works. With ``is_routed``, the problem is that of the workload behind it."""

    problem: str = ""
    is_routed: bool = False
    has_answer: bool = True


def plan_sites(production: Production, config: Config) -> SitePlan:
    """Return a site for each public name that answered at the backup, and for each health URL of the cluster."""
    traffic = recorded_traffic(production.topology)
    names = {name.name: name for name in traffic.names}
    routes = production.routes

    health_urls = config.health_or(traffic.working_urls())

    plan = SitePlan(not_tested=[f"some public names: {problem}" for problem in traffic.problems])
    for check in health_urls:
        name = names.get(check.host) or PublicName(name=check.host, record=check.host)
        _add_site(plan, production, routes, name, PublicSite(application=SYSTEM, url=check.url, health=check))

    for name in names.values():
        answer = name.direct_answer or name.answer
        if answer and all(check.url != answer.url for check in health_urls):
            _add_site(plan, production, routes, name, PublicSite(application=SYSTEM, url=answer.url))
        elif not answer and all(check.host != name.name for check in health_urls):
            plan.not_tested.append(f"{name.name}: it gave no HTTP answer at the backup")

    has_unknown_names = bool(traffic.tunnels) and not plan.sites
    if plan.has_tunnel_to_service or has_unknown_names:
        plan.sites += _web_services(production)

    return plan


def _web_services(production: Production) -> Iterator[PublicSite]:
    """Yield a site for each HTTP port of an application's Service that had a ready pod."""
    ready_pods = list(filter(is_ready, production.of_kind(PODS)))

    for obj in production.of_kind(ServiceView.resource):
        service = ServiceView.of(obj)
        if service.namespace == SYSTEM or not any(selects(obj, pod) for pod in ready_pods):
            continue

        for port in service.ports:
            if port.is_for_pages and port.port in service.cluster_ports:
                yield PublicSite(
                    application=service.namespace,
                    url=f"http://{service.name}.{service.namespace}.svc:{port.port}/",
                    public_status=HTTPStatus.NOT_FOUND,  # an application need not have a front page
                    is_approximate=True,
                    service=Ref(service.namespace, service.name),
                )


def _add_site(
    plan: SitePlan, production: Production, routes: Sequence[HostRoute], name: PublicName, site: PublicSite
) -> None:
    path = urlsplit(site.url).path or "/"
    own_routes = [route for route in routes if route.host == name.name]
    is_indirect = bool(name.entrances) and not name.direct_entrances

    # An annotation for external-dns only asks for a record, and a tunnel may lead straight to a Service.
    has_ingress_route = any(route.path and not route.is_assigned for route in own_routes)
    if is_indirect and not has_ingress_route:
        plan.not_tested.append(f"{name.name}: only the {name.describe_entrances()} leads to it")
        plan.has_tunnel_to_service |= name.has_tunnel
        return

    if own_routes:
        closest = max(own_routes, key=lambda route: (path.startswith(route.path), len(route.path)))
        site = replace(site, application=closest.namespace)

    if name.answer and name.answer.url == site.url:
        site = replace(site, public_status=name.answer.status)

    expected = name.direct_answer if name.direct_answer and name.direct_answer.url == site.url else None
    if expected and expected.has_valid_certificate and not _has_stored_certificate(production, name.name):
        plan.not_tested.append(f"the certificate of {name.name}: no Ingress names its Secret")
        expected = expected.replace(has_valid_certificate=False)

    site = replace(site, expected=expected, is_approximate=not expected and (is_indirect or name.is_proxied))
    site = _with_entrance(site, name, hetzner_resources(production.topology, "load_balancers"))
    if site.is_approximate:
        plan.not_tested.append(f"the exact answer of {name.name}: production gives it through a proxy")

    plan.sites.append(site)


def _has_stored_certificate(production: Production, host: str) -> bool:
    """Any other certificate may be requested when the ingress controller starts, which the isolation prevents."""
    ingresses = map(IngressView.of, production.of_kind(IngressView.resource))
    return any(host in entry.hosts and entry.secret_name for ingress in ingresses for entry in ingress.tls)


def _with_entrance(site: PublicSite, name: PublicName, balancers: Sequence[Object]) -> PublicSite:
    """Return the site with what its load balancer does to a request (Hetzner Cloud API, "Load Balancers")."""
    owners = {entrance.owner for entrance in name.entrances if entrance.kind is EntranceKind.BALANCER}

    for balancer in balancers:
        is_entrance = balancer["name"] in owners or fields.text(balancer, "public_net", "ipv4", "ip") == name.name
        for service in fields.items(balancer, "services"):
            if is_entrance and service["listen_port"] == _port_of(site.url):
                return replace(
                    site,
                    node_port=service["destination_port"],
                    proxy_protocol=bool(service.get("proxyprotocol")),
                    arrives_at_nodes=SERVICE_UID_LABEL not in fields.strings(balancer, "labels"),
                    is_approximate=site.is_approximate or service["protocol"] == "https",
                )

    return replace(site, arrives_at_nodes=any(entrance.is_node for entrance in name.entrances))


def _port_of(url: str) -> int:
    parts = urlsplit(url)
    return parts.port or (HTTPS_PORT if parts.scheme == "https" else HTTP_PORT)


class SiteRequests:
    """Requests sites from a rehearsal, whose objects are those of one moment."""

    def __init__(self, nodes: Mapping[str, Node], cluster: ClusterPods) -> None:
        self._nodes = nodes
        self._node_views = [NodeView.of(node) for node in cluster.objects(NodeView.resource)]

        accounts = accounts_with(ROUTES_TRAFFIC, cluster)
        controllers = [pod for pod in cluster.existing() if service_account(pod) in accounts]

        self._addresses: dict[Ref, str] = {}
        self._services = []
        for service in cluster.objects(ServiceView.resource):
            self._addresses[Ref(*fields.namespaced_name(service))] = fields.text(service, "spec", "clusterIP")

            is_published = fields.text(service, "spec", "type") == "LoadBalancer"
            if is_published or any(selects(service, pod) for pod in controllers):
                self._services.append(ServiceView.of(service))

    def check_all(self, sites: Sequence[PublicSite]) -> dict[PublicSite, SiteResult]:
        """Return the result of each site. It works if any of its endpoints gives the right answer."""
        results = run_within(_ROUND_SECONDS, {site: partial(self._check, site) for site in sites})
        return {site: results.get(site, SiteResult("it did not finish its answer")) for site in sites}

    def working_endpoints(self, site: PublicSite) -> list[InnerEndpoint]:
        """Return the endpoints at which a probe of a drill would succeed. It verifies TLS, and sends no PROXY line."""
        as_probed = replace(site, expected=None, proxy_protocol=False, is_approximate=False)
        results = {endpoint: self._request(as_probed, endpoint, verify=True) for endpoint in self._endpoints(site)}
        return [endpoint for endpoint, result in results.items() if not result.problem]

    def _check(self, site: PublicSite) -> SiteResult:
        variants = [site]
        if site.is_approximate and site.url.startswith("https:"):  # a proxy often passes requests on without TLS
            variants.append(replace(site, url=site.url.replace("https:", "http:", 1)))

        failures = []
        for variant in variants:
            for endpoint in self._endpoints(variant):
                result = self._request(variant, endpoint)
                if not result.problem:
                    return result
                failures.append(result)

        no_endpoint = SiteResult("no node has an address")
        return max(failures, key=lambda failure: (failure.is_routed, failure.has_answer), default=no_endpoint)

    def _endpoints(self, site: PublicSite) -> Iterator[InnerEndpoint]:
        port = _port_of(site.url)

        if site.service:
            # A network policy lets only a pod's own node in.
            address = self._addresses.get(site.service)
            yield from (InnerEndpoint(address, port, node) for node in self._nodes if address)
            return

        for node in self._node_views:
            if node.ips and node.name in self._nodes:
                yield InnerEndpoint(node.ips[0], site.node_port or port, node.name)

        for service in self._services:
            if port in service.cluster_ports and not site.arrives_at_nodes:
                yield InnerEndpoint(service.cluster_ip, port)

    def _request(self, site: PublicSite, endpoint: InnerEndpoint, *, verify: bool = False) -> SiteResult:
        node = self._nodes[endpoint.node or next(iter(self._nodes))]

        with node.forward(endpoint.host, endpoint.port, private=True) as (address, port):
            if site.health and site.health.is_tcp:
                return _request_banner(site.health, address, port, proxy_protocol=site.proxy_protocol)

            try:
                answer = request_site(site.url, address, port=port, proxy_protocol=site.proxy_protocol)
            except TimeoutError:
                return SiteResult("it does not answer in time", is_routed=True, has_answer=False)
            except OSError:
                return SiteResult(f"nothing answers on port {endpoint.port}", has_answer=False)

        if verify and site.url.startswith("https:") and not answer.has_valid_certificate:
            return SiteResult("its certificate is not valid")
        return judge_answer(site, answer)


def _request_banner(check: HealthUrl, address: str, port: int, *, proxy_protocol: bool) -> SiteResult:
    url = f"{urlsplit(check.url).scheme}://{join_host_port(check.host, port)}"
    at_tunnel = check.model_copy(update={"url": url, "proxy_protocol": proxy_protocol or check.proxy_protocol})

    if check_health_url(at_tunnel, address):
        return SiteResult(f"it does not send {check.expect!r}", is_routed=True)
    return SiteResult()


def judge_answer(site: PublicSite, answer: SiteAnswer) -> SiteResult:
    """Compare an answer with the recorded one. A health URL without a record needs a status below 400."""
    is_server_error = answer.status >= HTTPStatus.INTERNAL_SERVER_ERROR
    wrong_status = SiteResult(f"it answers {answer.status}", is_routed=is_server_error)
    expected = site.expected

    if site.is_approximate:
        has_no_route = answer.status == HTTPStatus.NOT_FOUND and site.public_status != HTTPStatus.NOT_FOUND
        return wrong_status if is_server_error or has_no_route else SiteResult()
    if expected is None:
        return wrong_status if answer.status >= HTTPStatus.BAD_REQUEST else SiteResult()

    if answer.status != expected.status:
        return wrong_status._replace(problem=f"{wrong_status.problem} instead of {expected.status}")
    if expected.has_valid_certificate and not answer.has_valid_certificate:
        return SiteResult("it no longer has a valid certificate")
    return SiteResult()


def with_health_urls(cluster: DrillCluster, sites: Sequence[PublicSite]) -> DrillCluster:
    """Return a rehearsal's cluster with those health URLs that the probes of a drill can reach in it."""
    requests = SiteRequests(cluster.nodes, ClusterPods(cluster.kube))

    health_urls = []
    endpoints = {}
    for site in sites:
        if site.health and (working := requests.working_endpoints(site)):
            health_urls.append(site.health)
            endpoints[urlsplit(site.url).netloc if site.health.is_tcp else site.url] = working

    config = cluster.config.model_copy(update={"health": health_urls})
    return replace(cluster, config=config, inner_endpoints=endpoints)

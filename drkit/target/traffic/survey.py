"""Record the cluster's public names at a backup: where each one points, and how it answers.

A name that cannot be followed never fails the backup. The record says why, and ``status`` shows it as a risk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus

from drkit.cluster.health_urls import SiteAnswer, request_site
from drkit.cluster.kube.api import Object
from drkit.cluster.topology import ClusterTopology
from drkit.common.errors import DrkitError
from drkit.common.waiting import run_within
from drkit.config.model import Config
from drkit.target.providers.dns_zones import open_zones
from drkit.target.traffic.entrances import Entrances, TunnelConnector
from drkit.target.traffic.external_dns import find_external_dns
from drkit.target.traffic.follow import NameFollower
from drkit.target.traffic.model import PublicName, RecordedTraffic, sample_host
from drkit.target.traffic.routes import HostRoute, shortest_path, with_valid_hosts
from drkit.target.traffic.zones import KnownRecords, NameResolver, SystemResolver

_PHASE_SECONDS = 45.0
"""For all lookups together, and again for all requests. A namespace's owner can name servers that never finish."""
_REQUEST_SECONDS = 4.0
_ADDRESSES_TO_TRY = 2
_MAX_ENTRIES = 2000
"""Of names, and of fixed addresses. A namespace's owner must not be able to inflate the topology."""


@dataclass(frozen=True, kw_only=True)
class TrafficObjects:
    """What the cluster's API shows about its traffic. Empty if the backup has no access to the API."""

    routes: Sequence[HostRoute] = ()
    services: Sequence[Object] = ()
    ready_pods: Sequence[Object] = ()
    connectors: Sequence[TunnelConnector] = ()
    problems: Sequence[str] = ()
    """Why objects are missing."""


def survey_traffic(
    config: Config, topology: ClusterTopology, objects: TrafficObjects, hetzner_zones: Iterable[Object]
) -> RecordedTraffic:
    """Follow and request each name that the cluster or ``drkit.yaml`` has, or whose record points at the cluster."""
    routes = with_valid_hosts([*objects.routes, *_tunnel_routes(objects.connectors), *_configured_routes(config)])
    claimed_names = list(dict.fromkeys(route.host for route in routes))

    records = KnownRecords()
    problems = [*objects.problems, *_read_accounts(config, records)]
    for zone in hetzner_zones:
        records.add_hetzner_zone(zone)

    resolver = SystemResolver()
    entrances = Entrances(topology, objects.services, objects.connectors)
    follower = NameFollower(
        routes=routes,
        entrances=entrances,
        records=records,
        resolver=resolver,
        external_dns=find_external_dns(objects.ready_pods),
        connectors=objects.connectors,
    )
    names = list(dict.fromkeys((*follower.names_in_zones(), *claimed_names[:_MAX_ENTRIES])))
    if len(claimed_names) > _MAX_ENTRIES:
        problems.append(f"the cluster has more than {_MAX_ENTRIES} names, such as {claimed_names[-1]}")

    found = {name: PublicName(name=name, record=name, problem="the lookup took too long") for name in names}
    found |= run_within(_PHASE_SECONDS, {name: partial(follower.follow, name) for name in names})

    requests = {name: partial(_add_answers, found[name], follower.routes_of(name), resolver) for name in names}
    found |= run_within(_PHASE_SECONDS, requests)

    return RecordedTraffic(
        names=tuple(found[name] for name in sorted(names)),
        tunnels=tuple(sorted({connector.workload for connector in objects.connectors})),
        fixed_addresses=tuple(entrances.fixed_by_services()[:_MAX_ENTRIES]),
        problems=tuple(problems),
    )


def _tunnel_routes(connectors: Iterable[TunnelConnector]) -> Iterator[HostRoute]:
    for connector in connectors:
        namespace, _, _name = connector.workload.partition("/")
        for host in connector.hosts:
            yield HostRoute(host=host, namespace=namespace, path="/")


def _configured_routes(config: Config) -> list[HostRoute]:
    routes = [HostRoute(host=name) for target in config.targets.values() for name in target.dns]
    for check in config.health:
        is_web = f"//{check.host}/" in f"{check.url}/"  # with a port, it is a service of its own
        routes.append(HostRoute(host=check.host, path="/" if is_web else ""))

    return routes


def _read_accounts(config: Config, records: KnownRecords) -> list[str]:
    """Add the zones of the section ``dns`` to ``records``, and return the errors."""
    problems = []
    for account in config.dns:
        try:
            zones = open_zones(account)
            for zone in zones.zone_names():
                records.add(account.provider, zones.records(zone) or ())
        except DrkitError as error:
            problems.append(error.message)

    return problems


def _add_answers(name: PublicName, routes: Sequence[HostRoute], resolver: NameResolver) -> PublicName:
    if not name.entrances:
        return name

    # Only the cluster gets the path. A namespace's owner chooses it, and could point the name at any server.
    is_cluster = name.has_tunnel or len(name.direct_entrances) == len(name.entrances)
    path = shortest_path(route.path for route in routes) if is_cluster else "/"
    host = sample_host(name.name)

    public_first = sorted(name.direct_entrances, key=lambda entrance: entrance.is_private)
    direct_answer = _find_answer(host, path, [entrance.address for entrance in public_first])
    if name.direct_entrances and not name.is_proxied:
        return name.replace(answer=direct_answer, direct_answer=direct_answer)

    answer = None
    with suppress(OSError):
        answer = _find_answer(host, path, resolver.resolve(host).addresses)
    return name.replace(answer=answer, direct_answer=direct_answer)


def _find_answer(host: str, path: str, addresses: Sequence[str]) -> SiteAnswer | None:
    """Return the answer that says most about the site, or None if the site does not work."""
    ipv4_first = sorted(addresses, key=lambda address: ":" in address)

    for address in ipv4_first[:_ADDRESSES_TO_TRY]:
        answer = None
        for scheme in ("https", "http"):
            with suppress(OSError):
                answer = request_site(f"{scheme}://{host}{path}", address, seconds=_REQUEST_SECONDS)

                # An ingress controller answers like this if it routes the name only without TLS.
                is_default_answer = answer.status == HTTPStatus.NOT_FOUND and not answer.has_valid_certificate
                if not is_default_answer:
                    break

        if answer and answer.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            return answer

    return None

"""Follow a host name through DNS to the cluster's entrances."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from drkit.target.machines import ip_family
from drkit.target.traffic.entrances import CLOUDFLARE_TUNNELS, Entrances, TunnelConnector
from drkit.target.traffic.external_dns import ExternalDns
from drkit.target.traffic.model import Entrance, EntranceKind, PublicName, sample_host
from drkit.target.traffic.routes import HostRoute
from drkit.target.traffic.zones import KnownRecords, NameResolver

_MAX_ALIASES = 8


class NameFollower:
    """Finds out where names point. Its only effects are the questions to ``resolver``."""

    def __init__(
        self,
        *,
        routes: Iterable[HostRoute],
        entrances: Entrances,
        records: KnownRecords,
        resolver: NameResolver,
        external_dns: Sequence[ExternalDns],
        connectors: Sequence[TunnelConnector],
    ) -> None:
        self._entrances = entrances
        self._records = records
        self._resolver = resolver
        self._external_dns = external_dns
        self._connectors = connectors

        self._routes: defaultdict[str, list[HostRoute]] = defaultdict(list)
        for route in routes:
            self._routes[route.host].append(route)

    def routes_of(self, name: str) -> list[HostRoute]:
        return self._routes.get(name, [])

    def names_in_zones(self) -> list[str]:
        """Return the records that point at the cluster, such as that of a mail server, which has no route.

        A private address does not count, because other networks have the same one.
        """
        names = []
        for name in self._records.names:
            values = [value for record in self._records.find(name) for value in record.values]
            entrances = map(self._entrances.identify, values)
            if any(entrance.kind is not EntranceKind.OUTSIDE and not entrance.is_private for entrance in entrances):
                names.append(name)

        return names

    def follow(self, name: str) -> PublicName:
        """Return where a name points, without its answers. A failed lookup becomes its ``problem``."""
        has_web_route = any(route.path for route in self.routes_of(name))
        start = PublicName(name=name, record=name, has_web_route=has_web_route)

        try:
            found = self._follow_record(start, aliases_left=_MAX_ALIASES)
        except (OSError, UnicodeError) as error:
            found = start.replace(problem=str(error))

        is_explained = found.direct_entrances or found.has_tunnel or self._records.find(found.record)
        if not is_explained and (tunnel := self._find_declared_tunnel(name)):
            return start.replace(entrances=(tunnel,))
        return found

    def _follow_record(self, name: PublicName, *, aliases_left: int) -> PublicName:
        if not aliases_left:
            return name.replace(problem="its CNAME records form a loop")

        record_sets = self._records.find(name.record)
        if not record_sets:
            return self._ask_resolver(name, aliases_left=aliases_left)

        record = record_sets[0].name
        values = [value for record_set in record_sets for value in record_set.values]
        name = name.replace(
            record=record,
            dns_provider=self._records.provider_of(record),
            is_proxied=name.is_proxied or any(record_set.proxied for record_set in record_sets),
        )

        owners = self._find_owners(record, self._records.texts)
        return self._follow_values(name, values, owners, aliases_left=aliases_left)

    def _ask_resolver(self, name: PublicName, *, aliases_left: int) -> PublicName:
        host = sample_host(name.record)
        canonical_name, addresses = self._resolver.resolve(host)
        name = name.replace(dns_provider="")

        if canonical_name != host:
            return self._follow_record(name.replace(record=canonical_name), aliases_left=aliases_left - 1)
        if not addresses:
            return name

        owners = self._find_owners(name.record, self._resolver.texts)
        is_hidden = not any(self._entrances.identify(address).is_direct for address in addresses)

        # A proxy hides the record's values, but the cluster shows what external-dns has written there.
        written = self._targets_of_external_dns(name.record, owners)
        if is_hidden and written:
            return self._follow_values(name.replace(is_proxied=True), written, owners, aliases_left=aliases_left)

        return self._follow_values(name, addresses, owners, aliases_left=aliases_left)

    def _follow_values(
        self, name: PublicName, values: Sequence[str], owners: Sequence[ExternalDns], *, aliases_left: int
    ) -> PublicName:
        """Continue with a record's values: addresses, or the target of a CNAME."""
        aliases = [value for value in values if not (ip_family(value) or value.endswith(CLOUDFLARE_TUNNELS))]
        if aliases:
            canonical_name = aliases[0].lower().rstrip(".")
            return self._follow_record(name.replace(record=canonical_name), aliases_left=aliases_left - 1)

        fixed_targets = self._fixed_targets(name.record, owners)
        entrances = []
        for value in sorted(set(values)):
            entrance = self._entrances.identify(value)
            entrances.append(entrance.replace(pinned_by=fixed_targets.get(value, entrance.pinned_by)))

        return name.replace(entrances=tuple(entrances), has_external_dns=bool(owners))

    def _find_owners(self, record: str, read_texts: Callable[[str], Iterable[str]]) -> list[ExternalDns]:
        """Return the instances that update a record. Their TXT record may outlive the object that asked for it."""
        watching = [instance for instance in self._external_dns if any(map(instance.watches, self.routes_of(record)))]
        return [instance for instance in watching if instance.owns(record, read_texts)]

    def _targets_of_external_dns(self, record: str, owners: Sequence[ExternalDns]) -> list[str]:
        if not owners:
            return []

        published = [address for route in self.routes_of(record) for address in route.published]
        return list(self._fixed_targets(record, owners)) or published

    def _fixed_targets(self, record: str, owners: Sequence[ExternalDns]) -> dict[str, str]:
        """Return the values that external-dns writes wherever the cluster is, each with the place that sets it."""
        if not owners:
            return {}

        of_routes = {target: route.subject for route in self.routes_of(record) for target in route.fixed_targets}
        defaults = {target: "external-dns" for instance in owners for target in instance.default_targets}
        return of_routes or defaults

    def _find_declared_tunnel(self, name: str) -> Entrance | None:
        """Return the tunnel that has the name in its settings, or whose controller has assigned the name."""
        for connector in self._connectors:
            is_published = any(connector.address in route.published for route in self.routes_of(name))
            if is_published or name in connector.hosts:
                return self._entrances.identify(connector.address)

        for route in self.routes_of(name):
            if route.is_assigned:
                return Entrance(kind=EntranceKind.TUNNEL, address=name, owner=route.subject)

        return None

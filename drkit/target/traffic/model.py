"""What a backup records about the cluster's public names. The topology has it under the key ``traffic``."""

from __future__ import annotations

from enum import StrEnum

from drkit.cluster.health_urls import MAX_SITES, SiteAnswer
from drkit.cluster.topology import ClusterTopology
from drkit.common.values import Value

HETZNER_DNS = "hetzner"
"""The ``dns_provider`` of a record in a zone of the cluster's Hetzner project."""


class EntranceKind(StrEnum):
    """What has an address."""

    BALANCER = "load balancer"
    FLOATING_IP = "floating IP"
    PRIMARY_IP = "primary IP of node"
    NODE = "node"
    VIRTUAL_IP = "virtual IP in"
    """The nodes announce the address in their own network, as with MetalLB or kube-vip."""
    TUNNEL = "tunnel"
    """A pod keeps a connection to a service outside, which sends the requests through it."""
    OUTSIDE = "outside address"
    """It is not known to belong to the cluster. It may be a proxy, a router, or an unrelated server."""


class Entrance(Value):
    """An address to which a name points, and what has that address."""

    kind: EntranceKind
    address: str
    """An IP address, or the host name of a tunnel."""
    owner: str = ""
    """The name of the load balancer, floating IP or node; the network of a virtual IP; the workload of a tunnel."""
    is_private: bool = False
    """A node or load balancer has this address in the cluster's private network."""
    pinned_by: str = ""
    """An object that has the address in its settings, and so would not follow a new one."""

    def __str__(self) -> str:
        return f"{self.kind} {self.owner or self.address}"

    @property
    def is_node(self) -> bool:
        return self.kind in {EntranceKind.NODE, EntranceKind.PRIMARY_IP}

    @property
    def is_direct(self) -> bool:
        """Whether a connection to the address arrives at the cluster, with no outside service in between."""
        return self.kind not in {EntranceKind.TUNNEL, EntranceKind.OUTSIDE}


class PublicName(Value):
    """A host name of the cluster, such as ``shop.example.org`` or ``*.example.org``."""

    name: str
    record: str
    """The DNS name that has the addresses. It differs from ``name`` after a CNAME or a wildcard."""
    entrances: tuple[Entrance, ...] = ()
    """Empty if the name does not exist in DNS, or if there is a ``problem``."""
    problem: str = ""
    """Why the name could not be looked up."""
    dns_provider: str = ""
    """Where drkit has found the record with a credential, such as ``cloudflare``. Empty if it cannot change it."""
    is_proxied: bool = False
    """Users connect to a proxy, which connects to the entrances."""
    has_web_route: bool = False
    """The ingress controller serves the name."""
    has_external_dns: bool = False
    """The cluster's external-dns owns the record, and keeps it up to date."""
    answer: SiteAnswer | None = None
    """What users got. None if they got no HTTP response, or a server error."""
    direct_answer: SiteAnswer | None = None
    """The same at an entrance. Behind a proxy it often differs, and a firewall may admit only the proxy."""

    @property
    def direct_entrances(self) -> list[Entrance]:
        return [entrance for entrance in self.entrances if entrance.is_direct]

    @property
    def has_tunnel(self) -> bool:
        return any(entrance.kind is EntranceKind.TUNNEL for entrance in self.entrances)

    @property
    def is_hidden(self) -> bool:
        """Whether drkit can neither see that the name leads to the cluster, nor read its record."""
        return not (self.direct_entrances or self.has_tunnel or self.dns_provider)

    @property
    def is_at_account(self) -> bool:
        """Whether an account of the section ``dns`` has the record."""
        return self.dns_provider not in {"", HETZNER_DNS}

    def describe_entrances(self) -> str:
        """Return a text such as ``node k3s-1, behind a proxy``."""
        text = ", ".join(dict.fromkeys(map(str, self.entrances)))
        return f"{text}, behind a proxy" if self.is_proxied and not self.has_tunnel else text


class RecordedTraffic(Value):
    """The public names, sorted."""

    names: tuple[PublicName, ...] = ()
    tunnels: tuple[str, ...] = ()
    """The workloads that open a tunnel. Its names may be known only to its provider."""
    fixed_addresses: tuple[Entrance, ...] = ()
    """Those of Services. A router or a private DNS server may lead there, which no public name shows."""
    problems: tuple[str, ...] = ()
    """Why names may be missing, such as a DNS provider that did not answer."""

    def working_urls(self) -> tuple[str, ...]:
        """Return a URL for each name that only the cluster serves, and that has answered without an error."""
        own_names = [
            name for name in self.names if all(item.kind is not EntranceKind.OUTSIDE for item in name.entrances)
        ]
        answers = [name.answer for name in own_names if name.answer and name.answer.is_healthy]

        return tuple(answer.url for answer in answers)[:MAX_SITES]


def recorded_traffic(topology: ClusterTopology) -> RecordedTraffic:
    """Return the record in a topology; an empty one if the recovery point has no topology."""
    return RecordedTraffic.model_validate(topology.get("traffic", {}))


def sample_host(name: str) -> str:
    """Return a host that can be looked up and requested: the name itself, or one that its wildcard covers."""
    return name.replace("*", "drkit-check")

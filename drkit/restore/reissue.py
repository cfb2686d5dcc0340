"""What outside depends on a cluster, and has to be issued or entered anew after its machines changed. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.restore.wanted import MANIFESTS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from drkit.providers.values import WantedFirewall


def of_machine(node: str, before: Sequence[str], now: Sequence[str]) -> Iterator[str]:
    """Yield a reminder to update external references if a node's addresses have changed."""
    obsolete = [address for address in before if address not in now]
    if obsolete:
        new = ", ".join(now)
        yield f"firewall entries, allow-lists and known_hosts for {node} ({', '.join(obsolete)}): now at {new}"


def of_firewalls(
    firewalls: Iterable[WantedFirewall], node: str, before: Collection[str], now: Sequence[str]
) -> Iterator[str]:
    """Yield a warning for each provider firewall whose rules list a node's old addresses.

    Without a private network, nodes cannot reach each other until the rules allow the new public addresses.
    """
    obsolete = set(before) - set(now)
    for firewall in firewalls:
        ranges = {cidr for rule in firewall.rules for cidr in (*rule.source_ips, *rule.destination_ips)}
        stale = sorted(cidr for cidr in ranges if cidr.removesuffix("/32").removesuffix("/128") in obsolete)
        if stale:
            new = ", ".join(now)
            yield f"the firewall {firewall.name} lists {', '.join(stale)} of the old {node}: also allow {new}"


def of_cluster(mode: str, first: Sequence[str]) -> Iterator[str]:
    """Yield reminders to update the clients of the API, given the first server's addresses."""
    api = ", ".join(first)
    if mode == MANIFESTS:
        yield f"every kubeconfig, such as CI's: the cluster has new certificates, and its API is at {api}"
        yield "service account tokens used outside the cluster: they are no longer valid"
    else:
        yield f"every kubeconfig, such as CI's, that contains an old server address: the API is at {api}"
    yield "drkit.yaml: cluster (servers, kubeconfig), if it refers to the old machines"

"""The lab's DNS: dnsmasq's configuration and hosts files, and a minimal client to query it."""

from __future__ import annotations

import ipaddress
import json
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.lab.topology import Topology

HOSTS = "/etc/lab/hosts"
"""A directory of hosts files. dnsmasq watches it: a record that changes is served at once, without a restart."""

RECORDS = f"{HOSTS}/records"
"""Records added after the lab was created. The containers' own names are in a separate file."""
_SAID = "# drkit: "
"""Marks the comment that stores the ``LabDnsState`` as JSON."""

TTL_SECONDS = 10
"""Short, so that a rehearsed move to another load balancer is seen within seconds."""


def configuration(topology: Topology) -> str:
    """Return a dnsmasq configuration that serves the lab's zone and forwards all other queries."""
    lines = [
        "# drkit lab: the lab's DNS server",
        "no-hosts",
        "no-resolv",
        f"hostsdir={HOSTS}",
        f"local=/{topology.zone}/",
        f"local-ttl={TTL_SECONDS}",
        # Docker's resolver forwards to the host's.
        "server=127.0.0.11",
    ]
    return "\n".join([*lines, ""])


def hosts(topology: Topology) -> str:
    """Return the hosts file of the lab's containers, with names such as ``server-1.<lab>.test``."""
    members = {container.member: container.address for container in topology.containers}
    return records({f"{member}.{topology.zone}": address for member, address in members.items()})


def records(addresses: Mapping[str, str]) -> str:
    """Return a hosts file for a mapping of names to addresses."""
    return "".join(f"{address} {name}\n" for name, address in addresses.items())


@dataclass(frozen=True)
class Answers:
    """The records that the DNS server serves in addition to the containers' names.

    Attributes:
        records: the addresses of each name.
        ttls: the requested TTL of each name, in seconds. The server always uses ``TTL_SECONDS``.
        before: by restore ID, the previous ``[addresses, ttl]`` of each name that the restore changed.
    """

    records: Mapping[str, Sequence[str]] = field(default_factory=dict)
    ttls: Mapping[str, int | None] = field(default_factory=dict)
    before: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)


def hosts_file(answers: Answers) -> str:
    """Return the hosts file for a DNS state.

    Raises:
        ValueError: a record's value is not an IP address.
    """
    lines = [_SAID + json.dumps(asdict(answers), sort_keys=True)]
    for name, addresses in answers.records.items():
        lines += [f"{ipaddress.ip_address(address)} {name}" for address in addresses]
    return "\n".join([*lines, ""])


def answers(file: str) -> Answers:
    """Return the state stored in a hosts file, or an empty state."""
    comment = next((line for line in file.splitlines() if line.startswith(_SAID)), None)
    return Answers() if comment is None else Answers(**json.loads(comment.removeprefix(_SAID)))

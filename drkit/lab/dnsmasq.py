"""The lab's DNS: dnsmasq's configuration and hosts files, and a minimal client to query it."""

from __future__ import annotations

import ipaddress
import json
import socket
import struct
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from drkit.lab.topology import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.lab.topology import LabTopology


HOSTS_DIRECTORY = "/etc/lab/hosts"
"""A directory of hosts files. dnsmasq watches it: a record that changes is served at once, without a restart."""

RECORDS_FILE = f"{HOSTS_DIRECTORY}/records"
"""Records added after the lab was created. The containers' own names are in a separate file."""
_STATE_PREFIX = "# drkit: "
"""Marks the comment in which a configuration file stores its state as JSON."""

TTL_SECONDS = 10
"""Short, so that a rehearsed move to another load balancer is seen within seconds."""

_QUERY_TIMEOUT_SECONDS = 5.0
_TYPE_A, _CLASS_IN = 1, 1
_MAX_RESPONSE_BYTES = 512


def render_dnsmasq_config(topology: LabTopology) -> str:
    """Return a dnsmasq configuration that serves the lab's zone and forwards all other queries."""
    lines = [
        "# drkit lab: the lab's DNS server",
        "no-hosts",
        "no-resolv",
        f"hostsdir={HOSTS_DIRECTORY}",
        f"local=/{topology.zone}/",
        f"local-ttl={TTL_SECONDS}",
        # Docker's resolver forwards to the host's.
        "server=127.0.0.11",
    ]
    return "\n".join([*lines, ""])


def render_member_hosts(topology: LabTopology) -> str:
    """Return the hosts file of the lab's containers, with names such as ``server-1.<lab>.test``."""
    members = {container.member: container.address for container in topology.containers}
    return render_hosts({f"{member}.{topology.zone}": address for member, address in members.items()})


def render_hosts(addresses: Mapping[str, str]) -> str:
    """Return a hosts file for a mapping of names to addresses."""
    return "".join(f"{address} {name}\n" for name, address in addresses.items())


@dataclass(frozen=True)
class LabDnsState:
    """The records that the DNS server serves in addition to the containers' names.

    Attributes:
        records: the addresses of each name.
        ttls: the requested TTL of each name, in seconds. The server always uses ``TTL_SECONDS``.
        before: by restore ID, the previous ``[addresses, ttl]`` of each name that the restore changed.
    """

    records: Mapping[str, Sequence[str]] = field(default_factory=dict)
    ttls: Mapping[str, int | None] = field(default_factory=dict)
    before: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)


def render_records(state: LabDnsState) -> str:
    """Return the hosts file for a DNS state.

    Raises:
        ValueError: a record's value is not an IP address.
    """
    lines = [_STATE_PREFIX + json.dumps(asdict(state), sort_keys=True)]
    for name, addresses in state.records.items():
        lines += [f"{ipaddress.ip_address(address)} {name}" for address in addresses]
    return "\n".join([*lines, ""])


def parse_records(text: str) -> LabDnsState:
    """Return the state stored in a hosts file, or an empty state."""
    comment = next((line for line in text.splitlines() if line.startswith(_STATE_PREFIX)), None)
    return LabDnsState() if comment is None else LabDnsState(**json.loads(comment.removeprefix(_STATE_PREFIX)))


def resolve_ipv4(name: str, server: str) -> str:
    """Query ``server`` for a name's IPv4 address (RFC 1035, 4.1). Return an empty string if it has none.

    This bypasses the host's resolver, which does not know the lab's zone.

    Raises:
        OSError: the server does not respond.
    """
    question = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    # One question, recursion desired.
    query = struct.pack(">6H", 1, 0x0100, 1, 0, 0, 0) + question + b"\0" + struct.pack(">2H", _TYPE_A, _CLASS_IN)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(_QUERY_TIMEOUT_SECONDS)
        sock.sendto(query, (server, DNS_PORT))
        response = sock.recv(_MAX_RESPONSE_BYTES)
    (answer_count,) = struct.unpack(">H", response[6:8])
    return socket.inet_ntoa(response[-4:]) if answer_count else ""

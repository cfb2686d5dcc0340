"""The two views of DNS: the zones that drkit reads with a credential, and what this machine's resolver answers.

Only a zone shows where a proxied name really points.
"""

from __future__ import annotations

import socket
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.target.providers.base import DnsRecordSet
from drkit.target.traffic.model import HETZNER_DNS

_ADDRESS_TYPES = frozenset({"A", "AAAA", "CNAME"})
_NO_SUCH_NAME = frozenset({socket.EAI_NONAME, socket.EAI_NODATA})
_QUERY_SECONDS = 5.0


class KnownRecords:
    """The record sets of the zones that drkit has read."""

    def __init__(self) -> None:
        self._sets: defaultdict[str, dict[str, DnsRecordSet]] = defaultdict(dict)
        self._providers: dict[str, str] = {}

    def add(self, provider: str, records: Iterable[DnsRecordSet]) -> None:
        """Add record sets that can be changed at ``provider``, or nowhere if that is empty. A name's first one wins."""
        for record in records:
            is_text = record.kind not in _ADDRESS_TYPES
            if is_text or self._providers.setdefault(record.name, provider) == provider:
                self._sets[record.name][record.kind] = record

    def add_hetzner_zone(self, zone: Object) -> None:
        """Add a zone of ``read_project``, unless the domain is delegated to other name servers."""
        if fields.text(zone, "authoritative_nameservers", "delegation_status") == "invalid":
            return

        for rrset in fields.items(zone, "rrsets"):
            values = [fields.text(record, "value") for record in fields.items(rrset, "records")]
            if rrset["type"] == "CNAME":
                values = [_qualify(value, zone["name"]) for value in values]

            record = DnsRecordSet(_qualify(rrset["name"], zone["name"]), rrset["type"], tuple(values))
            is_protected = fields.at(rrset, "protection", "change")
            self.add("" if is_protected else HETZNER_DNS, [record])

    @property
    def names(self) -> list[str]:
        """The names that have an address or a CNAME."""
        return sorted(self._providers)

    def find(self, name: str) -> list[DnsRecordSet]:
        """Return the A, AAAA and CNAME sets that answer for a name: its own, or the closest wildcard's (RFC 4592)."""
        candidate = name
        parent = name
        while parent and parent not in self._sets and candidate not in self._sets:
            _, _, parent = parent.partition(".")
            candidate = f"*.{parent}"

        return [record for record in self._sets.get(candidate, {}).values() if record.kind in _ADDRESS_TYPES]

    def provider_of(self, name: str) -> str:
        return self._providers.get(name, "")

    def texts(self, name: str) -> tuple[str, ...]:
        record = self._sets.get(name, {}).get("TXT")
        return record.values if record else ()


def _qualify(name: str, zone: str) -> str:
    """Complete a name of a zone file: ``@`` is the zone itself, and a name without a final dot lies in it."""
    if name.endswith("."):
        return name.rstrip(".").lower()
    return f"{name}.{zone}".removeprefix("@.").lower()


class Resolved(NamedTuple):
    """The name at the end of a chain of CNAMEs, and its addresses."""

    canonical_name: str
    addresses: tuple[str, ...]


class NameResolver(Protocol):
    """DNS as users see it."""

    def resolve(self, host: str) -> Resolved:
        """Return no addresses if the name does not exist. Raise ``OSError`` if that is not known."""
        ...

    def texts(self, name: str) -> Sequence[str]:
        """Return the values of a name's TXT records; none if they cannot be read."""
        ...


class SystemResolver:
    """This machine's ``NameResolver``."""

    def resolve(self, host: str) -> Resolved:
        try:
            answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=socket.AI_CANONNAME)
        except socket.gaierror as error:
            if error.errno in _NO_SUCH_NAME:
                return Resolved(host, ())
            raise

        canonical_name = next((name for *_, name, _address in answers if name), host)
        addresses = {str(address) for *_, (address, *_port) in answers}
        return Resolved(canonical_name.lower(), tuple(sorted(addresses)))

    def texts(self, name: str) -> Sequence[str]:
        import dns.exception  # noqa: PLC0415 - slow to import
        import dns.resolver  # noqa: PLC0415 - slow to import

        try:
            records = dns.resolver.Resolver().resolve(f"{name}.", "TXT", lifetime=_QUERY_SECONDS)
        except dns.exception.DNSException:
            return ()

        return [b"".join(record.strings).decode(errors="replace") for record in records]

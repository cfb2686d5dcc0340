"""The accounts of the section ``dns`` as one: each name goes to the first account that has its zone."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.config.in_pod import own_component
from drkit.config.model import Config
from drkit.target.providers.base import DnsRecordSet
from drkit.target.providers.dns_zones import DnsZones, open_zones
from drkit.target.traffic.model import PublicName


class DnsAccounts:
    """Reads each zone once, and again after a change. All methods raise what those of ``DnsZones`` do."""

    def __init__(self, config: Config) -> None:
        self._config = config

    def zone_names(self) -> list[str]:
        return sorted(name for zones in self._accounts for name in zones.zone_names())

    def has_zone(self, name: str) -> bool:
        return any(zones.records(name) is not None for zones in self._accounts)

    def find(self, name: str, kind: str) -> DnsRecordSet | None:
        """Return a record set, or None if its zone does not have it."""
        records = self._account_of(name).records(name) or ()
        return next((record for record in records if (record.name, record.kind) == (name, kind)), None)

    def get(self, name: str, kind: str) -> DnsRecordSet | None:
        """Return a set that is about to be replaced. Raise ``PreflightFailed`` if the name is a CNAME."""
        if alias := self.find(name, "CNAME"):
            raise PreflightFailed(f"cannot change {name}: it is a CNAME of {alias.values[0]}")
        return self.find(name, kind)

    def replace(self, record: DnsRecordSet) -> None:
        self._account_of(record.name).replace(record)

    def require_access(self, names: Iterable[PublicName]) -> None:
        """Raise ``ProviderFailed`` unless the credentials can change each record that they see, or once saw."""
        for name in names:
            if name.is_at_account or self.has_zone(name.record):
                account = self._account_of(name.record)
                if not own_component():  # a pod of the Helm chart has read-only credentials, and moves no traffic
                    account.require_write_access(name.record)

    def _account_of(self, name: str) -> DnsZones:
        for zones in self._accounts:
            if zones.records(name) is not None:
                return zones

        raise ProviderFailed(
            f"no credential in the section dns sees the zone of {name}", "give one access to that zone"
        )

    @cached_property
    def _accounts(self) -> list[DnsZones]:
        return [open_zones(account) for account in self._config.dns]

"""DNS records in Hetzner zones. A changed record keeps its original values in labels, to survive a crash."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, cast

from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.providers import naming
from drkit.providers.base import REMOVED, RETAINED, REVERTED, DnsChange, DnsRecordSet, ResourceResult
from drkit.providers.hetzner.cloud_api import NOT_FOUND, NOT_UNIQUE, HetznerApi, IgnoredErrors

if TYPE_CHECKING:
    from hcloud.zones import BoundZone, BoundZoneRRSet, ZoneRecord
    from hcloud.zones.domain import ZoneRRSetType


def get_record(api: HetznerApi, name: str, kind: str) -> DnsRecordSet | None:
    """Return a record set, or None if it does not exist. Raise ``PreflightFailed`` if drkit cannot change it."""
    zone, relative = _find_zone(api, name)
    rrset = _find_rrset(zone, relative, kind)
    if rrset is None and (alias := _find_rrset(zone, relative, "CNAME")) is not None:
        raise PreflightFailed(
            f"cannot change {name}: it is a CNAME of {' '.join(_values(alias.records))}", "change that name instead"
        )
    if rrset is not None and rrset.protection and rrset.protection["change"]:
        raise PreflightFailed(f"cannot change {name}: its {kind} record is protected", "disable the protection")
    return None if rrset is None else DnsRecordSet(name, kind, _values(rrset.records), rrset.ttl)


def set_record(api: HetznerApi, restore_id: str, record: DnsRecordSet) -> DnsChange:
    """Create or update a record set; see ``Provider.set_dns_record``."""
    from hcloud.zones import ZoneRecord  # noqa: PLC0415 - takes 0.3 s to import

    zone, name = _find_zone(api, record.name)
    rrset = _find_rrset(zone, name, record.kind)
    records = [ZoneRecord(value) for value in record.values]
    if rrset is None:
        kind = cast("ZoneRRSetType", record.kind)
        labels = naming.mark_created(restore_id)
        try:
            created = zone.create_rrset(name=name, type=kind, ttl=record.ttl, labels=labels, records=records)
            api.wait_for_actions([created.action])
        except ProviderFailed as error:
            if error.code != NOT_UNIQUE:
                raise
            # Either the first response was lost or another client has just created the record.
            return set_record(api, restore_id, record)
        return DnsChange(None, record)
    before = None
    labels = rrset.labels or {}
    if labels.get(naming.CREATED_BY) != restore_id:
        if labels.get(naming.CHANGED_BY) != restore_id:
            original = {"records": [item.to_payload() for item in rrset.records or ()], "ttl": rrset.ttl}
            rrset = rrset.update_rrset(labels=naming.mark_changed(restore_id, labels, original))
        original_records, ttl = _original_state(rrset)
        before = DnsRecordSet(record.name, record.kind, _values(original_records), ttl)
    _update_rrset(api, rrset, records, rrset.ttl if record.ttl is None else record.ttl)
    return DnsChange(before, record)


def clean_up_records(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    """Revert the record sets that a restore changed. Delete those that it created, unless a later one changed them."""
    for zone in api.client.zones.get_all(mode="primary"):
        for rrset in zone.get_rrset_all(label_selector=f"{naming.CREATED_BY}=={restore_id}"):
            labels = rrset.labels or {}
            if labels.get(naming.CHANGED_BY, restore_id) != restore_id:
                rrset.update_rrset(labels=naming.unmark_created(labels))
                yield _result(zone, rrset, RETAINED)
                continue
            with IgnoredErrors(NOT_FOUND):  # the retry of a request whose response was lost
                api.wait_for_actions([rrset.delete_rrset().action])
            yield _result(zone, rrset, REMOVED)
        for rrset in zone.get_rrset_all(label_selector=f"{naming.CHANGED_BY}=={restore_id}"):
            _update_rrset(api, rrset, *_original_state(rrset))
            rrset.update_rrset(labels=naming.unmark_changed(rrset.labels or {}))
            yield _result(zone, rrset, REVERTED)


def _update_rrset(api: HetznerApi, rrset: BoundZoneRRSet, records: list[ZoneRecord], ttl: int | None) -> None:
    if _values(rrset.records) != _values(records):
        api.wait_for_actions([rrset.set_rrset_records(records)])
    if rrset.ttl != ttl:
        api.wait_for_actions([rrset.change_rrset_ttl(ttl)])


def _find_zone(api: HetznerApi, name: str) -> tuple[BoundZone, str]:
    """Return the zone of a domain name, and the name relative to that zone.

    Raises:
        PreflightFailed: the project has no primary zone for the name.
    """
    name = name.rstrip(".").lower()
    zones = {str(zone.name): zone for zone in api.client.zones.get_all()}
    parts = name.split(".")
    for start in range(len(parts)):
        zone = zones.get(".".join(parts[start:]))
        if zone is not None and zone.mode != "primary":
            raise PreflightFailed(
                f"cannot change {name}: {zone.name} is a secondary zone",
                "change the record on its primary name server",
            )
        if zone is not None:
            return zone, ".".join(parts[:start]) or "@"
    zone_names = ", ".join(sorted(zones)) or "none"
    raise PreflightFailed(
        f"the Hetzner project has no DNS zone for {name} (it has: {zone_names})",
        "change the record by hand at your DNS provider",
    )


def _find_rrset(zone: BoundZone, name: str, kind: str) -> BoundZoneRRSet | None:
    with IgnoredErrors(NOT_FOUND):
        return zone.get_rrset(name, cast("ZoneRRSetType", kind))
    return None


def _original_state(rrset: BoundZoneRRSet) -> tuple[list[ZoneRecord], int | None]:
    from hcloud.zones import ZoneRecord  # noqa: PLC0415 - takes 0.3 s to import

    original = naming.original_state(rrset.labels or {})
    return [ZoneRecord.from_dict(item) for item in original["records"]], original["ttl"]


def _values(records: list[ZoneRecord] | None) -> tuple[str, ...]:
    return tuple(record.value for record in records or ())


def _result(zone: BoundZone, rrset: BoundZoneRRSet, outcome: str) -> ResourceResult:
    return ResourceResult("record", f"{rrset.name}.{zone.name} {rrset.type}".removeprefix("@."), outcome)

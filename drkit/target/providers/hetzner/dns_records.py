"""DNS records in Hetzner zones, which a restore points at the new cluster and a teardown reverts.

The API manages *record sets* (``rrset``): all records of one name and type. A changed set keeps its original values in
its labels, so that it can be reverted even after drkit has crashed.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING, cast

from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.target.providers import naming
from drkit.target.providers.base import REMOVED, RETAINED, REVERTED, DnsChange, DnsRecordSet, ResourceResult
from drkit.target.providers.hetzner.cloud_api import NOT_FOUND, NOT_UNIQUE, HetznerApi, IgnoredErrors
from drkit.target.providers.hetzner.original_states import OriginalRecordSet

if TYPE_CHECKING:
    from hcloud.zones import BoundZone, BoundZoneRRSet, ZoneRecord
    from hcloud.zones.domain import ZoneRRSetType


_log = logging.getLogger(__name__)


def get_record(api: HetznerApi, name: str, kind: str) -> DnsRecordSet | None:
    """Return a record set, or None if it does not exist.

    Raises:
        PreflightFailed: drkit could not change the set. It is protected, or the name is a CNAME or in no primary zone.
    """
    zone, relative_name = _find_zone(api, name)
    rrset = _find_rrset(zone, relative_name, kind)

    if rrset is None:
        alias = _find_rrset(zone, relative_name, "CNAME")
        if alias is not None:
            canonical_name = " ".join(_values(alias.records))
            raise PreflightFailed(
                f"cannot change {name}: it is a CNAME of {canonical_name}", "change that name instead"
            )
        return None

    if rrset.protection and rrset.protection["change"]:
        raise PreflightFailed(f"cannot change {name}: its {kind} record is protected", "disable the protection")

    return DnsRecordSet(name, kind, _values(rrset.records), rrset.ttl)


def set_record(api: HetznerApi, restore_id: str, record: DnsRecordSet) -> DnsChange:
    """Create or update a record set. Repeated calls return the state from before the first call.

    An existing set keeps its TTL if ``record`` has none.
    """
    zone, relative_name = _find_zone(api, record.name)
    rrset = _find_rrset(zone, relative_name, record.kind)

    if rrset is None:
        if _try_create(api, zone, relative_name, record, restore_id):
            return DnsChange(before=None, after=record)

        # Either the first response was lost or another client has just created the record.
        return set_record(api, restore_id, record)

    # If an earlier attempt of this restore has created the set, there is no previous state to record or report.
    before = None
    labels = rrset.labels or {}
    if labels.get(naming.CREATED_BY) != restore_id:
        rrset = _record_original_state(rrset, restore_id)
        original_records, original_ttl = _read_original_state(rrset)
        before = DnsRecordSet(record.name, record.kind, _values(original_records), original_ttl)

    ttl = rrset.ttl if record.ttl is None else record.ttl
    _update_rrset(api, rrset, _zone_records(record), ttl)
    return DnsChange(before=before, after=record)


def clean_up_records(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    """Delete the record sets that a restore created, and revert those that it changed."""
    for zone in api.client.zones.get_all(mode="primary"):
        for rrset in zone.get_rrset_all(label_selector=f"{naming.CREATED_BY}=={restore_id}"):
            yield _delete_created(api, zone, rrset, restore_id)

        for rrset in zone.get_rrset_all(label_selector=f"{naming.CHANGED_BY}=={restore_id}"):
            original_records, original_ttl = _read_original_state(rrset)
            _update_rrset(api, rrset, original_records, original_ttl)
            rrset.update_rrset(labels=naming.unmark_changed(rrset.labels or {}))
            yield _result(zone, rrset, REVERTED)


def _try_create(api: HetznerApi, zone: BoundZone, relative_name: str, record: DnsRecordSet, restore_id: str) -> bool:
    """Create a record set. Return False if it exists already."""
    try:
        response = zone.create_rrset(
            name=relative_name,
            type=cast("ZoneRRSetType", record.kind),
            ttl=record.ttl,
            labels=naming.mark_created(restore_id),
            records=_zone_records(record),
        )
        api.wait_for_actions([response.action])
    except ProviderFailed as error:
        if error.code != NOT_UNIQUE:
            raise
        return False

    return True


def _delete_created(api: HetznerApi, zone: BoundZone, rrset: BoundZoneRRSet, restore_id: str) -> ResourceResult:
    """Delete a record set that the restore has created, unless a later restore now uses it."""
    labels = rrset.labels or {}
    if naming.is_changed_by_another(labels, restore_id):
        _log.info("keeping DNS record %s in %s: a later restore has changed it", rrset.name, zone.name)
        rrset.update_rrset(labels=naming.unmark_created(labels))
        return _result(zone, rrset, RETAINED)

    # If the response is lost, the repeated request finds nothing to delete.
    with IgnoredErrors(NOT_FOUND):
        api.wait_for_actions([rrset.delete_rrset().action])

    return _result(zone, rrset, REMOVED)


def _update_rrset(api: HetznerApi, rrset: BoundZoneRRSet, records: list[ZoneRecord], ttl: int | None) -> None:
    if _values(rrset.records) != _values(records):
        api.wait_for_actions([rrset.set_rrset_records(records)])

    if rrset.ttl != ttl:
        api.wait_for_actions([rrset.change_rrset_ttl(ttl)])


def _find_zone(api: HetznerApi, name: str) -> tuple[BoundZone, str]:
    """Return the most specific zone of a domain name, and the name relative to that zone.

    In the zone ``example.com``, the name ``www.example.com`` is ``www``, and ``example.com`` itself is ``@``.

    Raises:
        PreflightFailed: the project has no primary zone for the name.
    """
    name = name.rstrip(".").lower()
    zones = {str(zone.name): zone for zone in api.client.zones.get_all()}

    parts = name.split(".")
    for start in range(len(parts)):
        zone = zones.get(".".join(parts[start:]))
        if zone is None:
            continue

        if zone.mode != "primary":
            raise PreflightFailed(
                f"cannot change {name}: {zone.name} is a secondary zone",
                "change the record on its primary name server",
            )

        relative_name = ".".join(parts[:start]) or "@"
        return zone, relative_name

    zone_names = ", ".join(sorted(zones)) or "none"
    raise PreflightFailed(
        f"the Hetzner project has no DNS zone for {name} (it has: {zone_names})",
        "change the record by hand at your DNS provider",
    )


def _find_rrset(zone: BoundZone, name: str, kind: str) -> BoundZoneRRSet | None:
    with IgnoredErrors(NOT_FOUND):
        return zone.get_rrset(name, cast("ZoneRRSetType", kind))

    return None


def _record_original_state(rrset: BoundZoneRRSet, restore_id: str) -> BoundZoneRRSet:
    """Store a set's records and TTL in its labels, unless this restore has done so before. Return the labeled set."""
    labels = rrset.labels or {}
    if labels.get(naming.CHANGED_BY) == restore_id:
        return rrset

    original = OriginalRecordSet(records=[record.to_payload() for record in rrset.records or ()], ttl=rrset.ttl)
    return rrset.update_rrset(labels=naming.mark_changed(restore_id, labels, original))


def _read_original_state(rrset: BoundZoneRRSet) -> tuple[list[ZoneRecord], int | None]:
    """Return the records and the TTL that are stored in a set's labels."""
    from hcloud.zones import ZoneRecord  # noqa: PLC0415 - takes 0.3 s to import

    original: OriginalRecordSet = naming.original_state(rrset.labels or {})
    records = [ZoneRecord.from_dict(record) for record in original["records"]]
    return records, original["ttl"]


def _zone_records(record: DnsRecordSet) -> list[ZoneRecord]:
    from hcloud.zones import ZoneRecord  # noqa: PLC0415 - takes 0.3 s to import

    return [ZoneRecord(value) for value in record.values]


def _values(records: list[ZoneRecord] | None) -> tuple[str, ...]:
    return tuple(record.value for record in records or ())


def _result(zone: BoundZone, rrset: BoundZoneRRSet, outcome: str) -> ResourceResult:
    full_name = f"{rrset.name}.{zone.name}".removeprefix("@.")
    return ResourceResult("record", f"{full_name} {rrset.type}", outcome)

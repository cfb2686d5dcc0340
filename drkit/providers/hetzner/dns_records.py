"""DNS records in Hetzner zones. A changed record keeps its original values in labels, to survive a crash."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.providers import naming
from drkit.providers.hetzner.cloud_api import NOT_UNIQUE
from drkit.providers.provider import DnsChange, DnsRecordSet

if TYPE_CHECKING:
    from drkit.providers.hetzner.cloud_api import HetznerApi, RawResource


def get_record(api: HetznerApi, name: str, kind: str) -> DnsRecordSet | None:
    """Return a record set, or None if it does not exist."""
    rrset = api.get(_locate_rrset(api, name, kind)[0], "rrset")
    return None if rrset is None else _parse_record(name, rrset)


def set_record(api: HetznerApi, restore_id: str, record: DnsRecordSet) -> DnsChange:
    """Create or update a record set; see ``Provider.set_dns_record``."""
    path, zone, label = _locate_rrset(api, record.name, record.kind)
    rrset = api.get(path, "rrset")
    values = [{"value": value} for value in record.values]
    if rrset is None:
        body: dict[str, Any] = {
            "name": label,
            "type": record.kind,
            "records": values,
            "labels": naming.mark_created(restore_id),
        }
        if record.ttl is not None:
            body["ttl"] = record.ttl
        try:
            api.wait_for_actions([api.post(f"/zones/{zone['id']}/rrsets", body)["action"]])
        except ProviderFailed as error:
            if error.code != NOT_UNIQUE:
                raise
            # Either the first response was lost or another client has just created the record.
            return set_record(api, restore_id, record)
        return DnsChange(None, record)
    if rrset["labels"].get(naming.CREATED_BY) == restore_id:
        before = None
    elif rrset["labels"].get(naming.CHANGED_BY) == restore_id:
        before = _original_record(record, rrset)
    else:
        before = _parse_record(record.name, rrset)
        original = {"records": rrset["records"], "ttl": rrset["ttl"]}
        api.update(path, "rrset", labels=naming.mark_changed(restore_id, rrset["labels"], original))
    _update_rrset(api, path, rrset, values, record.ttl if record.ttl is not None else rrset["ttl"])
    return DnsChange(before, record)


def _update_rrset(api: HetznerApi, path: str, rrset: RawResource, records: list[Any], ttl: int | None) -> None:
    if [item["value"] for item in rrset["records"]] != [item["value"] for item in records]:
        api.run_action(f"{path}/actions/set_records", {"records": records})
    if rrset["ttl"] != ttl:
        api.run_action(f"{path}/actions/change_ttl", {"ttl": ttl})


def revert_record(api: HetznerApi, zone: RawResource, rrset: RawResource) -> None:
    """Restore the original values of a changed record set."""
    path = f"/zones/{zone['id']}/rrsets/{rrset['name']}/{rrset['type']}"
    original = naming.original_state(rrset["labels"])
    _update_rrset(api, path, rrset, original["records"], original["ttl"])
    api.update(path, "rrset", labels=naming.unmark_changed(rrset["labels"]))


def _locate_rrset(api: HetznerApi, name: str, kind: str) -> tuple[str, RawResource, str]:
    """Return a record set's API path, its zone and its name within the zone.

    Raises:
        PreflightFailed: the project has no primary zone for the name.
    """
    name = name.rstrip(".").lower()
    zones = {zone["name"]: zone for zone in api.list_all("/zones", "zones")}
    parts = name.split(".")
    for start in range(len(parts)):
        zone = zones.get(".".join(parts[start:]))
        if zone is not None and zone["mode"] != "primary":
            raise PreflightFailed(
                f"cannot change {name}: {zone['name']} is a secondary zone",
                "change the record on its primary name server",
            )
        if zone is not None:
            label = ".".join(parts[:start]) or "@"
            return f"/zones/{zone['id']}/rrsets/{label}/{kind}", zone, label
    zone_names = ", ".join(sorted(zones)) or "none"
    raise PreflightFailed(
        f"the Hetzner project has no DNS zone for {name} (it has: {zone_names})",
        "change the record by hand at your DNS provider",
    )


def _parse_record(name: str, rrset: RawResource) -> DnsRecordSet:
    return DnsRecordSet(name, rrset["type"], tuple(str(item["value"]) for item in rrset["records"]), rrset["ttl"])


def _original_record(record: DnsRecordSet, rrset: RawResource) -> DnsRecordSet:
    original = naming.original_state(rrset["labels"])
    return DnsRecordSet(
        record.name, record.kind, tuple(str(item["value"]) for item in original["records"]), original["ttl"]
    )

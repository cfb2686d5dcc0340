"""DNS records in Hetzner zones. A changed record keeps its original values in labels, to survive a crash."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.errors import PreflightFailed, ProviderFailed
from drkit.providers import naming
from drkit.providers.hcloud.api import NOT_UNIQUE
from drkit.providers.port import Change, Record

if TYPE_CHECKING:
    from drkit.providers.hcloud.api import Api, Raw


def read(api: Api, name: str, kind: str) -> Record | None:
    """Return a record set, or None if it does not exist."""
    rrset = api.get(_path(api, name, kind)[0], "rrset")
    return None if rrset is None else _record(name, rrset)


def point(api: Api, restore_id: str, record: Record) -> Change:
    """Create or update a record set; see ``Provider.set_dns_record``."""
    path, zone, label = _path(api, record.name, record.kind)
    rrset = api.get(path, "rrset")
    values = [{"value": value} for value in record.values]
    if rrset is None:
        body: dict[str, Any] = {
            "name": label,
            "type": record.kind,
            "records": values,
            "labels": naming.made(restore_id),
        }
        if record.ttl is not None:
            body["ttl"] = record.ttl
        try:
            api.finish([api.post(f"/zones/{zone['id']}/rrsets", body)["action"]])
        except ProviderFailed as error:
            if error.code != NOT_UNIQUE:
                raise
            # Either the first response was lost or another client has just created the record.
            return point(api, restore_id, record)
        return Change(None, record)
    if rrset["labels"].get(naming.MADE_BY) == restore_id:
        before = None
    elif rrset["labels"].get(naming.CHANGED_BY) == restore_id:
        before = _remembered(record, rrset)
    else:
        before = _record(record.name, rrset)
        original = {"records": rrset["records"], "ttl": rrset["ttl"]}
        api.change(path, "rrset", labels=naming.changed(restore_id, rrset["labels"], original))
    _set(api, path, rrset, values, record.ttl if record.ttl is not None else rrset["ttl"])
    return Change(before, record)


def _set(api: Api, path: str, found: Raw, records: list[Any], ttl: int | None) -> None:
    if [item["value"] for item in found["records"]] != [item["value"] for item in records]:
        api.act(f"{path}/actions/set_records", {"records": records})
    if found["ttl"] != ttl:
        api.act(f"{path}/actions/change_ttl", {"ttl": ttl})


def put_back(api: Api, zone: Raw, found: Raw) -> None:
    """Restore the original values of a changed record set."""
    path = f"/zones/{zone['id']}/rrsets/{found['name']}/{found['type']}"
    original = naming.remembered(found["labels"])
    _set(api, path, found, original["records"], original["ttl"])
    api.change(path, "rrset", labels=naming.unchanged(found["labels"]))


def _path(api: Api, name: str, kind: str) -> tuple[str, Raw, str]:
    """Return a record set's API path, its zone and its name within the zone.

    Raises:
        PreflightFailed: the project has no primary zone for the name.
    """
    name = name.rstrip(".").lower()
    zones = {zone["name"]: zone for zone in api.all("/zones", "zones")}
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


def _record(name: str, found: Raw) -> Record:
    return Record(name, found["type"], tuple(str(item["value"]) for item in found["records"]), found["ttl"])


def _remembered(record: Record, found: Raw) -> Record:
    original = naming.remembered(found["labels"])
    return Record(record.name, record.kind, tuple(str(item["value"]) for item in original["records"]), original["ttl"])

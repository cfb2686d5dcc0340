"""From a request to what the project does: method, path, query and body in, status and document out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.lab.hcloud import balancers, catalogue, servers, storage_boxes, things, zones
from drkit.lab.hcloud.listing import listed
from drkit.lab.hcloud.project import COLLECTIONS, see_labels
from drkit.lab.hcloud.refused import Refused, invalid, not_found

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.lab.hcloud.project import Project

Raw = dict[str, Any]
Answer = tuple[int, Raw | None]

_OFFERED = ("locations", "server_types", "images", "load_balancer_types")
WELCOME = "a stand-in for the Hetzner Cloud API, run by drkit lab and not affiliated with Hetzner"


def answer(project: Project, method: str, path: str, query: Mapping[str, list[str]], body: Raw) -> Answer:
    """Execute a request for a path below ``/v1``. The caller must hold the project's lock.

    Raises:
        ErrorResponse: the request is invalid or cannot be executed.
    """
    project.settle()
    parts = [part for part in path.split("/") if part]
    try:
        response = _answer(project, method, parts, query, body)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise invalid("body", f"is malformed: {error!r}") from error
    project.settle()
    return response


def _answer(project: Project, method: str, parts: list[str], query: Mapping[str, list[str]], body: Raw) -> Answer:
    match (method, *parts):
        case ("GET",):
            return 200, {"stand_in": WELCOME}
        case ("GET", collection, *rest) if collection in (*_OFFERED, "actions"):
            items = _actions(project) if collection == "actions" else _offered(project, collection)
            if collection == "images" and not rest and query.get("include_deprecated", [""])[0].lower() != "true":
                items = [image for image in items if not image["deprecation"]]
            return 200, _one(collection, rest[0], items) if rest else _list(collection, items, query)
        case (_, "storage_boxes", *rest):
            return storage_boxes.answer(project, method, rest, query, body)
        case (_, "zones", zone, "rrsets", *rest):
            return _rrsets(project, method, zones.zone_of(project, zone), rest, query, body)
        case ("GET", "zones", zone):
            return 200, {"zone": zones.zone_of(project, zone)}
        case (_, collection, *rest) if collection in COLLECTIONS:
            return _things(project, method, collection, rest, query, body)
        case _:
            raise not_found("/".join(parts))


def _list(key: str, found: Iterable[Raw], query: Mapping[str, list[str]]) -> Raw:
    page, meta = listed(found, query)
    return {key: page, "meta": meta}


def _one(collection: str, number: str, found: Iterable[Raw]) -> Raw:
    for item in found:
        if str(item["id"]) == number:
            return {collection.removesuffix("s"): item}
    raise not_found(f"{collection} {number}")


def _offered(project: Project, collection: str) -> list[Raw]:
    match collection:
        case "locations":
            return catalogue.locations()
        case "server_types":
            return catalogue.server_types(project.trouble)
        case "images":
            return catalogue.images(project.trouble)
        case _:
            return catalogue.balancer_types(project.trouble)


def _actions(project: Project) -> list[Raw]:
    return [action.document() for action in project.actions.values()]


def _things(
    project: Project, method: str, collection: str, rest: list[str], query: Mapping[str, list[str]], body: Raw
) -> Answer:
    if rest:
        return _thing(project, method, collection, project.thing(collection, int(rest[0])), rest[1:], query, body)
    if method != "GET":
        return 201, _create(project, collection, body)
    documents = [_shown(project, collection, resource) for resource in project.things[collection].values()]
    return 200, _list(collection, documents, query)


def _thing(
    project: Project,
    method: str,
    collection: str,
    raw: Raw,
    rest: list[str],
    query: Mapping[str, list[str]],
    body: Raw,
) -> Answer:
    key = COLLECTIONS[collection]
    match (method, *rest):
        case ("GET",):
            return 200, {key: _shown(project, collection, raw)}
        case ("GET", "actions"):
            actions = [action.document() for action in project.actions.values() if (key, raw["id"]) in action.resources]
            states = query.get("status") or ()
            return 200, _list("actions", [action for action in actions if not states or action["status"] in states], query)
        case ("PUT",):
            return 200, {key: _shown(project, collection, _update(project, collection, raw, body))}
        case ("DELETE",):
            return _delete(project, collection, raw)
        case ("POST", "actions", command):
            return 201, _act(project, collection, raw, command, body)
        case _:
            raise Refused(405, "method_not_allowed", f"{method} is not allowed")


def _shown(project: Project, collection: str, raw: Raw) -> Raw:
    if collection == "volumes":
        return things.shown_volume(project, raw)
    return balancers.shown(project, raw) if collection == "load_balancers" else raw


def _create(project: Project, collection: str, body: Raw) -> Raw:
    match collection:
        case "servers":
            return servers.create(project, body)
        case "load_balancers":
            return balancers.create(project, body)
        case "zones":
            return {
                "zone": zones.add_zone(project, str(body["name"]), mode=body["mode"]),
                "action": project.start("create_zone").document(),
            }
        case _ if collection in things.MAKERS:
            resource = things.MAKERS[collection](project, body)
            response: Raw = {COLLECTIONS[collection]: resource}
            if collection == "firewalls":
                response["actions"] = []
            elif collection in {"placement_groups", "floating_ips"}:
                response["action"] = None
            return response
        case _:
            raise Refused(404, "not_found", f"this stand-in cannot create {collection}")


def _update(project: Project, collection: str, raw: Raw, body: Raw) -> Raw:
    labels = see_labels(body["labels"]) if body.get("labels") is not None else raw["labels"]
    name = str(body.get("name") or raw["name"])
    if name != raw["name"]:
        project.see_name(collection, name, raw["id"])
        if collection == "servers":
            servers.rename(project, raw, name)
    raw.update(name=name, labels=labels)
    return raw


def _delete(project: Project, collection: str, raw: Raw) -> Answer:
    match collection:
        case "servers":
            return 200, servers.delete(project, raw)
        case "load_balancers":
            return 201, balancers.delete(project, raw)
        case _:
            things.delete(project, collection, raw)
    return 204, None


def _act(project: Project, collection: str, raw: Raw, command: str, body: Raw) -> Raw:
    match (collection, command):
        case ("servers", "poweron" | "poweroff" | "reset"):
            return servers.power(project, raw, command, body)
        case ("load_balancers", _):
            return balancers.act(project, raw, command, body)
        case ("primary_ips", "assign" | "unassign"):
            return servers.assign_primary(project, raw, command, body)
        case ("floating_ips", "assign" | "unassign"):
            return servers.assign_floating(project, raw, command, body)
        case ("volumes", "attach" | "detach"):
            return things.attach(project, raw, command, body)
        case _:
            raise Refused(404, "not_found", f"this stand-in does not support {command}")


def _rrsets(
    project: Project, method: str, zone: Raw, rest: list[str], query: Mapping[str, list[str]], body: Raw
) -> Answer:
    if zone["mode"] != "primary":
        raise Refused(422, "incorrect_zone_mode", "the zone is not in primary mode")
    if not rest:
        if method == "GET":
            return 200, _list("rrsets", project.rrsets[zone["id"]].values(), query)
        return 201, zones.create(project, zone, body)
    rrset = zones.rrset_of(project, zone, rest[0], rest[1])
    match (method, *rest[2:]):
        case ("GET",):
            return 200, {"rrset": rrset}
        case ("PUT",):
            rrset["labels"] = see_labels(body["labels"])
            return 200, {"rrset": rrset}
        case ("DELETE",):
            return 201, zones.delete(project, zone, rrset)
        case ("POST", "actions", command):
            return 201, zones.act(project, zone, rrset, command, body)
        case _:
            raise Refused(405, "method_not_allowed", f"{method} is not allowed")

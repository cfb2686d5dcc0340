"""The stand-in's Storage Box API: Storage Boxes, sub-accounts, snapshots and snapshot plans. It stores no files.

Source: https://docs.hetzner.cloud/reference/hetzner. Hetzner serves this API on a host of its own, with the same
tokens; the stand-in serves it beside the Cloud API.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any

from drkit.common.clock import format_timestamp
from drkit_lab.hetzner_api import product_catalog
from drkit_lab.hetzner_api.error_responses import ErrorResponse, invalid_input, not_found
from drkit_lab.hetzner_api.project_state import SimulatedProject, matches_query, paginate, validate_labels

Document = dict[str, Any]

_TYPES = {"bx11": (1, 10), "bx21": (5, 20), "bx31": (10, 30), "bx41": (20, 40)}
"""Size in TiB, and the number of snapshots. Manual and automatic snapshots are counted separately."""
_LOCATIONS = ("fsn1", "hel1")
_ACCESS = dict.fromkeys(("reachable_externally", "samba_enabled", "ssh_enabled", "webdav_enabled"), False)
_SPECIAL = re.escape("^°!§$%/()=?+#-.,;:~*@{}_&")
_PASSWORD = re.compile(rf"(?=.*[a-z])(?=.*[A-Z])(?=.*\d)(?=.*[{_SPECIAL}])[a-zA-ZÄÖÜäöüß0-9{_SPECIAL}]{{12,128}}")


def handle_storage_box_request(
    project: SimulatedProject, method: str, parts: list[str], query: Mapping[str, list[str]], body: Document
) -> tuple[int, Document]:
    """Handle a request; ``parts`` is the path below ``/storage_boxes``."""
    match (method, *parts):
        case ("GET",):
            page, meta = paginate(project.resources["storage_boxes"].values(), query)
            return 200, {"storage_boxes": page, "meta": meta}
        case ("POST",):
            return 201, create_storage_box(project, body)
        case ("GET", "actions", resource_id) if int(resource_id) in project.actions:
            return 200, {"action": project.actions[int(resource_id)].document()}
        case ("GET", resource_id):
            return 200, {"storage_box": project.get_resource("storage_boxes", int(resource_id))}
        case ("GET", resource_id, "snapshots" | "subaccounts" as kind):
            items = _items(project, project.get_resource("storage_boxes", int(resource_id)), kind)
            # These two lists have no pages.
            return 200, {kind: [item for item in items.values() if matches_query(item, query)]}
        case ("POST" | "DELETE", resource_id, *rest):
            return 201, _handle_write(
                project, project.get_resource("storage_boxes", int(resource_id)), method, rest, body
            )
        case _:
            raise not_found("/".join(parts))


def create_storage_box(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /storage_boxes``."""
    _check_password(body)
    if body["location"] not in _LOCATIONS:
        raise invalid_input("location", "has no Storage Boxes")
    box = project.add(
        "storage_boxes",
        body,
        status="initializing",
        storage_box_type=_type_document(body["storage_box_type"]),
        location=next(location for location in product_catalog.locations() if location["name"] == body["location"]),
        access_settings={**_ACCESS, "zfs_enabled": False, **body.get("access_settings", {})},
        username=None,
        server=None,
        system=None,
        stats={"size": 0, "size_data": 0, "size_snapshots": 0},
        snapshot_plan=None,
    )
    user = f"u{box['id']}"
    active = {"status": "active", "username": user, "server": _host(user), "system": "FSN1-BX1"}
    return {"storage_box": box, **_start_action(project, box, "create", lambda: box.update(active))}


def _type_document(name: str) -> Document:
    if name not in _TYPES:
        raise invalid_input("storage_box_type", f"{name} is not offered")
    size, snapshots = _TYPES[name]
    return {
        "id": size,
        "name": name,
        "description": name.upper(),
        "snapshot_limit": snapshots,
        "automatic_snapshot_limit": snapshots,
        "subaccounts_limit": 100,
        "size": size << 40,
        "prices": [],
        "deprecation": None,
    }


def _handle_write(project: SimulatedProject, box: Document, method: str, parts: list[str], body: Document) -> Document:
    match (method, *parts):
        case ("DELETE",):
            if box["protection"]["delete"]:
                raise ErrorResponse(423, "protected", "the Storage Box is protected against deletion")
            return _start_action(project, box, "delete", lambda: project.resources["storage_boxes"].pop(box["id"]))
        case ("POST", "actions", command):
            changes = _fields_changed_by(box, command, body)
            return _start_action(project, box, command, lambda: box.update(changes))
        case ("POST", "snapshots"):
            return _create_snapshot(project, box, body)
        case ("POST", "subaccounts"):
            return _create_subaccount(project, box, body)
        case ("DELETE", "snapshots" | "subaccounts" as kind, item_id) if int(item_id) in _items(project, box, kind):
            return _start_action(
                project, box, f"delete_{kind[:-1]}", lambda: _items(project, box, kind).pop(int(item_id))
            )
        case _:
            raise not_found("/".join(parts))


def _fields_changed_by(box: Document, command: str, body: Document) -> Document:
    match command:
        case "change_protection":
            return {"protection": box["protection"] | body}
        case "update_access_settings":
            return {"access_settings": box["access_settings"] | body}
        case "disable_snapshot_plan":
            return {"snapshot_plan": None}
        case "enable_snapshot_plan":
            if not 1 <= body["max_snapshots"] <= box["storage_box_type"]["automatic_snapshot_limit"]:
                raise invalid_input("max_snapshots", "exceeds the limit of the Storage Box type")
            required = {key: body[key] for key in ("max_snapshots", "hour", "minute")}
            return {"snapshot_plan": required | {key: body.get(key) for key in ("day_of_week", "day_of_month")}}
        case _:
            raise not_found(command)


def _create_snapshot(project: SimulatedProject, box: Document, body: Document) -> Document:
    if not re.fullmatch(r"[a-zA-Z0-9\-_,:<>+#!()\[\]{} ]{0,1000}", body.get("description", "")):
        raise invalid_input("description", "has invalid characters")
    manual = sum(not snapshot["is_automatic"] for snapshot in _items(project, box, "snapshots").values())
    if manual >= box["storage_box_type"]["snapshot_limit"]:
        # Hetzner documents the limit, but no error code of its own for it.
        raise ErrorResponse(403, "resource_limit_exceeded", "snapshot limit exceeded")
    fields = {
        "name": f"{datetime.now(UTC):%Y-%m-%dT%H-%M-%S}",
        "is_automatic": False,
        "stats": {"size": 0, "size_filesystem": box["stats"]["size_data"]},
    }
    return _add_item(project, box, "snapshot", body, fields)


def _create_subaccount(project: SimulatedProject, box: Document, body: Document) -> Document:
    if not re.fullmatch(r"(?!/)[a-zA-Z0-9./_-]+", body["home_directory"]):
        raise invalid_input("home_directory", "must be a relative path")
    user = f"{box['username']}-sub{len(_items(project, box, 'subaccounts')) + 1}"
    _check_password(body)
    fields = {
        "name": body.get("name", user),
        "username": user,
        "server": _host(user),
        "home_directory": body["home_directory"],
        "access_settings": {**_ACCESS, "readonly": False, **body.get("access_settings", {})},
    }
    return _add_item(project, box, "subaccount", body, fields)


def _add_item(project: SimulatedProject, box: Document, kind: str, body: Document, fields: Document) -> Document:
    """Add a snapshot or a sub-account. As at Hetzner, the response contains only its ID."""
    reference = {"id": project.next_id(), "storage_box": box["id"]}
    item = {
        **reference,
        **fields,
        "description": body.get("description", ""),
        "labels": validate_labels(body.get("labels", {})),
        "created": format_timestamp(datetime.now(UTC)),
    }
    items = _items(project, box, f"{kind}s")
    return {kind: reference, **_start_action(project, box, f"create_{kind}", lambda: items.update({item["id"]: item}))}


def _items(project: SimulatedProject, box: Document, kind: str) -> dict[int, Document]:
    return (project.snapshots if kind == "snapshots" else project.subaccounts)[box["id"]]


def _start_action(project: SimulatedProject, box: Document, command: str, effect: Callable[[], Any]) -> Document:
    return {"action": project.start_action(command, ("storage_box", box["id"]), effect=effect).document()}


def _check_password(body: Document) -> str:
    if not _PASSWORD.fullmatch(body["password"]):
        raise invalid_input("password", "does not meet the password policy")
    return str(body["password"])


def _host(user: str) -> str:
    return f"{user}.your-storagebox.de"

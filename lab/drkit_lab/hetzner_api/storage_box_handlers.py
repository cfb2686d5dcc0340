"""The stand-in's Storage Box API: Storage Boxes, sub-accounts, snapshots and snapshot plans. It stores no files.

Source: https://docs.hetzner.cloud/reference/hetzner. Hetzner serves this API on a host of its own, with the same
tokens; the stand-in serves it beside the Cloud API.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, NamedTuple

from drkit.common.clock import format_timestamp
from drkit_lab.hetzner_api import product_catalog
from drkit_lab.hetzner_api.error_responses import ErrorResponse, invalid_input, not_found
from drkit_lab.hetzner_api.project_state import (
    Document,
    Query,
    SimulatedProject,
    list_response,
    matches_query,
    validate_labels,
)


class _StorageBoxType(NamedTuple):
    size_tib: int
    snapshot_limit: int
    """Manual and automatic snapshots are counted separately."""


_TYPES = {
    "bx11": _StorageBoxType(size_tib=1, snapshot_limit=10),
    "bx21": _StorageBoxType(size_tib=5, snapshot_limit=20),
    "bx31": _StorageBoxType(size_tib=10, snapshot_limit=30),
    "bx41": _StorageBoxType(size_tib=20, snapshot_limit=40),
}
_BYTES_PER_TIB = 1024**4
_LOCATIONS = ("fsn1", "hel1")
_NO_ACCESS = {"reachable_externally": False, "samba_enabled": False, "ssh_enabled": False, "webdav_enabled": False}

_SPECIAL = re.escape("^°!§$%/()=?+#-.,;:~*@{}_&")
_PASSWORD = re.compile(rf"(?=.*[a-z])(?=.*[A-Z])(?=.*\d)(?=.*[{_SPECIAL}])[a-zA-ZÄÖÜäöüß0-9{_SPECIAL}]{{12,128}}")
"""12 to 128 characters, with a lower-case letter, an upper-case letter, a digit and a special character."""
_SNAPSHOT_DESCRIPTION = re.compile(r"[a-zA-Z0-9\-_,:<>+#!()\[\]{} ]{0,1000}")
_RELATIVE_PATH = re.compile(r"(?!/)[a-zA-Z0-9./_-]+")


def handle_storage_box_request(
    project: SimulatedProject, method: str, segments: list[str], query: Query, body: Document
) -> tuple[int, Document]:
    """Return the HTTP status and the response body for a request. ``segments`` is the path below ``/storage_boxes``."""
    match (method, *segments):
        case ("GET",):
            return 200, list_response("storage_boxes", project.resources["storage_boxes"].values(), query)

        case ("POST",):
            return 201, create_storage_box(project, body)

        case ("GET", "actions", action_id) if int(action_id) in project.actions:
            return 200, {"action": project.actions[int(action_id)].document()}

        case ("GET", box_id):
            return 200, {"storage_box": project.get_resource("storage_boxes", int(box_id))}

        case ("GET", box_id, "snapshots" | "subaccounts" as collection):
            box = project.get_resource("storage_boxes", int(box_id))
            items = _items(project, box, collection)
            # These two lists have no pages.
            return 200, {collection: [item for item in items.values() if matches_query(item, query)]}

        case ("POST" | "DELETE", box_id, *subpath):
            box = project.get_resource("storage_boxes", int(box_id))
            return 201, _handle_write(project, box, method, subpath, body)

        case _:
            raise not_found("/".join(segments))


def create_storage_box(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /storage_boxes``, and return ``{"storage_box": …, "action": …}``.

    The Storage Box gets its user name and its host when the action has finished.

    Raises:
        ErrorResponse: the password, location, type, name or labels are invalid, or the project's limit is reached.
    """
    _check_password(body["password"])
    if body["location"] not in _LOCATIONS:
        raise invalid_input("location", "has no Storage Boxes")

    locations = {location["name"]: location for location in product_catalog.locations()}
    box = project.add(
        "storage_boxes",
        body,
        status="initializing",
        storage_box_type=_type_document(body["storage_box_type"]),
        location=locations[body["location"]],
        access_settings={**_NO_ACCESS, "zfs_enabled": False, **body.get("access_settings", {})},
        username=None,
        server=None,
        system=None,
        stats={"size": 0, "size_data": 0, "size_snapshots": 0},
        snapshot_plan=None,
    )

    def activate() -> None:
        user = f"u{box['id']}"
        box.update(status="active", username=user, server=_host(user), system="FSN1-BX1")

    return {"storage_box": box, **_start_action(project, box, "create", activate)}


def _type_document(name: str) -> Document:
    if name not in _TYPES:
        raise invalid_input("storage_box_type", f"{name} is not offered")

    box_type = _TYPES[name]
    return {
        "id": box_type.size_tib,
        "name": name,
        "description": name.upper(),
        "snapshot_limit": box_type.snapshot_limit,
        "automatic_snapshot_limit": box_type.snapshot_limit,
        "subaccounts_limit": 100,
        "size": box_type.size_tib * _BYTES_PER_TIB,
        "prices": [],
        "deprecation": None,
    }


def _handle_write(
    project: SimulatedProject, box: Document, method: str, subpath: list[str], body: Document
) -> Document:
    """Handle ``POST`` and ``DELETE`` for ``/storage_boxes/{id}`` and the paths below it."""
    match (method, *subpath):
        case ("DELETE",):
            if box["protection"]["delete"]:
                raise ErrorResponse(423, "protected", "the Storage Box is protected against deletion")
            return _start_action(project, box, "delete", lambda: project.resources["storage_boxes"].pop(box["id"]))

        case ("POST", "actions", "rollback_snapshot"):
            return _roll_back(project, box, str(body["snapshot"]))

        case ("POST", "actions", command):
            changes = _fields_changed_by(box, command, body)
            return _start_action(project, box, command, lambda: box.update(changes))

        case ("POST", "snapshots"):
            return _create_snapshot(project, box, body)

        case ("POST", "subaccounts"):
            return _create_subaccount(project, box, body)

        case ("DELETE", "snapshots" | "subaccounts" as collection, item_id):
            items = _items(project, box, collection)
            if int(item_id) not in items:
                raise not_found("/".join(subpath))

            kind = collection.removesuffix("s")
            return _start_action(project, box, f"delete_{kind}", lambda: items.pop(int(item_id)))

        case _:
            raise not_found("/".join(subpath))


def _fields_changed_by(box: Document, command: str, body: Document) -> Document:
    match command:
        case "change_protection":
            return {"protection": box["protection"] | body}
        case "update_access_settings":
            return {"access_settings": box["access_settings"] | body}
        case "disable_snapshot_plan":
            return {"snapshot_plan": None}
        case "enable_snapshot_plan":
            return {"snapshot_plan": _parse_snapshot_plan(box, body)}
        case _:
            raise not_found(command)


def _parse_snapshot_plan(box: Document, body: Document) -> Document:
    if not 1 <= body["max_snapshots"] <= box["storage_box_type"]["automatic_snapshot_limit"]:
        raise invalid_input("max_snapshots", "exceeds the limit of the Storage Box type")

    return {
        "max_snapshots": body["max_snapshots"],
        "hour": body["hour"],
        "minute": body["minute"],
        "day_of_week": body.get("day_of_week"),
        "day_of_month": body.get("day_of_month"),
    }


def _create_snapshot(project: SimulatedProject, box: Document, body: Document) -> Document:
    if not _SNAPSHOT_DESCRIPTION.fullmatch(body.get("description", "")):
        raise invalid_input("description", "has invalid characters")

    snapshots = _items(project, box, "snapshots").values()
    manual_snapshots = [snapshot for snapshot in snapshots if not snapshot["is_automatic"]]
    if len(manual_snapshots) >= box["storage_box_type"]["snapshot_limit"]:
        # Hetzner documents the limit, but no error code of its own for it.
        raise ErrorResponse(403, "resource_limit_exceeded", "snapshot limit exceeded")

    fields = {
        "name": f"{datetime.now(UTC):%Y-%m-%dT%H-%M-%S}",
        "is_automatic": False,
        "stats": {"size": 0, "size_filesystem": box["stats"]["size_data"]},
    }
    return _add_item(project, box, "snapshot", body, fields)


def _roll_back(project: SimulatedProject, box: Document, id_or_name: str) -> Document:
    """Restore a snapshot, which deletes all newer ones."""
    snapshots = _items(project, box, "snapshots")
    matches = [number for number, snapshot in snapshots.items() if id_or_name in {str(number), snapshot["name"]}]
    if not matches:
        raise not_found(f"snapshots/{id_or_name}")

    def delete_newer() -> None:
        for number in list(snapshots):
            if number > min(matches):
                del snapshots[number]

    return _start_action(project, box, "rollback_snapshot", delete_newer)


def _create_subaccount(project: SimulatedProject, box: Document, body: Document) -> Document:
    if not _RELATIVE_PATH.fullmatch(body["home_directory"]):
        raise invalid_input("home_directory", "must be a relative path")
    _check_password(body["password"])

    number = len(_items(project, box, "subaccounts")) + 1
    user = f"{box['username']}-sub{number}"

    fields = {
        "name": body.get("name", user),
        "username": user,
        "server": _host(user),
        "home_directory": body["home_directory"],
        "access_settings": {**_NO_ACCESS, "readonly": False, **body.get("access_settings", {})},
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

    def store() -> None:
        items[item["id"]] = item

    return {kind: reference, **_start_action(project, box, f"create_{kind}", store)}


def _items(project: SimulatedProject, box: Document, collection: str) -> dict[int, Document]:
    """Return the stored ``snapshots`` or ``subaccounts`` of a Storage Box, by ID."""
    if collection == "snapshots":
        return project.snapshots[box["id"]]
    return project.subaccounts[box["id"]]


def _start_action(project: SimulatedProject, box: Document, command: str, effect: Callable[[], Any]) -> Document:
    action = project.start_action(command, ("storage_box", box["id"]), effect=effect)
    return {"action": action.document()}


def _check_password(password: str) -> None:
    if not _PASSWORD.fullmatch(password):
        raise invalid_input("password", "does not meet the password policy")


def _host(user: str) -> str:
    return f"{user}.your-storagebox.de"

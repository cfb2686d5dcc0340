"""The stand-in's HTTP server and request routing."""

from __future__ import annotations

import json
import secrets
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

from drkit_lab.hetzner_api import product_catalog, server_handlers
from drkit_lab.hetzner_api.error_responses import DropConnection, ErrorResponse, invalid_input, not_found
from drkit_lab.hetzner_api.project_state import COLLECTIONS, CloudBackend, SimulatedProject, paginate, validate_labels
from drkit_lab.hetzner_api.resource_handlers import (
    CREATE_HANDLERS,
    add_zone,
    balancer_document,
    create_balancer,
    create_rrset,
    delete_balancer,
    delete_resource,
    delete_rrset,
    get_rrset,
    get_zone,
    start_balancer_action,
    start_firewall_action,
    start_rrset_action,
    start_volume_action,
    volume_document,
)
from drkit_lab.hetzner_api.storage_box_handlers import handle_storage_box_request

BANNER = "drkit-lab-stand-in-for-hetzner-cloud"
HEADER = "X-Drkit-Stand-In"
_VERSION = "/v1"
_DEFAULT_PAGE_SIZE = 25
_MAX_BODY_BYTES = 1024 * 1024

Document = dict[str, Any]
Response = tuple[int, Document | None]

_CATALOG_COLLECTIONS = ("locations", "server_types", "images", "load_balancer_types")
WELCOME = "a stand-in for the Hetzner Cloud API, run by drkit lab and not affiliated with Hetzner"


class HetznerStandIn(ThreadingHTTPServer):
    """An HTTP server for one project.

    Args:
        token: the API token with read and write access.
        address: the listen address: loopback, or a lab's gateway.
    """

    daemon_threads = True

    def __init__(self, backend: CloudBackend, token: str, address: str = "127.0.0.1") -> None:
        super().__init__((address, 0), _Handler)
        self.token = token
        self.read_only_token = secrets.token_hex(32)
        self.project = SimulatedProject(backend)
        self.requests: list[tuple[str, str]] = []
        """All requests so far: method and path."""

    @property
    def endpoint(self) -> str:
        """The base URL for ``hcloud`` and ``$HCLOUD_ENDPOINT``."""
        host, port = self.server_address[:2]
        return f"http://{host!s}:{port}{_VERSION}"


@contextmanager
def serve_api(backend: CloudBackend, token: str, address: str = "127.0.0.1") -> Iterator[HetznerStandIn]:
    """Run the stand-in in a background thread for the duration of the context."""
    with HetznerStandIn(backend, token, address) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
            server.project.close()


class _Handler(BaseHTTPRequestHandler):
    server: HetznerStandIn
    protocol_version = "HTTP/1.1"
    timeout = 60
    wbufsize = -1
    # A response that exceeds the buffer takes two writes, and the second would wait 40 ms for a delayed ACK.
    disable_nagle_algorithm = True

    def version_string(self) -> str:
        return BANNER

    def _serve(self) -> None:
        try:
            status, document = self._dispatch()
        except ErrorResponse as error:
            # An error without a code imitates a proxy, which sends no JSON body.
            status = error.status
            document = error.document() if error.code else None
        except DropConnection:
            self.close_connection = True
            return
        body = b"" if document is None else json.dumps(document).encode()
        self.send_response(status)
        self.send_header(HEADER, "true")
        if status != HTTPStatus.NO_CONTENT:
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_PUT = do_DELETE = _serve  # noqa: N815 - http.server's names

    def _dispatch(self) -> Response:
        document = self._body()
        parts = urlsplit(self.path)
        if self.headers["Authorization"] == f"Bearer {self.server.read_only_token}":
            if self.command != "GET":
                raise ErrorResponse(403, "forbidden", "insufficient permissions for this request")
        elif self.headers["Authorization"] != f"Bearer {self.server.token}":
            raise ErrorResponse(401, "unauthorized", "unable to authenticate")
        project = self.server.project
        path = parts.path.removeprefix(_VERSION)
        self.server.requests.append((self.command, path))
        fault = project.injected.before_request(self.command, path)
        with project.lock:
            response = handle_request(project, self.command, path, parse_qs(parts.query), document)
            # Copy under the lock, because other threads may change the resource.
            copied = None if response[1] is None else json.loads(json.dumps(response[1]))
        if fault is not None:
            fault.trigger()
        return response[0], copied

    def _body(self) -> dict[str, Any]:
        length = int(self.headers["Content-Length"] or 0)
        if length > _MAX_BODY_BYTES:
            self.close_connection = True
            raise ErrorResponse(413, "invalid_input", "the request is too large")
        text = self.rfile.read(length)
        try:
            document = json.loads(text) if text else {}
        except ValueError:
            document = None
        if not isinstance(document, dict):
            raise ErrorResponse(400, "json_error", "invalid JSON")
        return document

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class's signature
        """Suppress the access log. The server records requests instead."""


def handle_request(
    project: SimulatedProject, method: str, path: str, query: Mapping[str, list[str]], body: Document
) -> Response:
    """Execute a request for a path below ``/v1``. The caller must hold the project's lock.

    Raises:
        ErrorResponse: the request is invalid or cannot be executed.
    """
    project.advance()
    parts = [part for part in path.split("/") if part]
    try:
        response = _route(project, method, parts, query, body)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise invalid_input("body", f"is malformed: {error!r}") from error
    project.advance()
    return response


def _route(  # noqa: PLR0911 - a table of routes
    project: SimulatedProject, method: str, parts: list[str], query: Mapping[str, list[str]], body: Document
) -> Response:
    match (method, *parts):
        case ("GET",):
            return 200, {"stand_in": WELCOME}
        case ("GET", "actions", *rest):
            return 200, _get_actions(project, rest, query)
        case ("GET", collection, *rest) if collection in _CATALOG_COLLECTIONS:
            items = _catalog_items(project, collection)
            if collection == "images" and not rest and query.get("include_deprecated", [""])[0].lower() != "true":
                items = [image for image in items if not image["deprecation"]]
            return 200, _get_by_id(collection, rest[0], items) if rest else _list(collection, items, query)
        case (_, "storage_boxes", *rest):
            return handle_storage_box_request(project, method, rest, query, body)
        case (_, "zones", zone, "rrsets", *rest):
            return _route_rrsets(project, method, get_zone(project, zone), rest, query, body)
        case ("GET", "zones", zone):
            return 200, {"zone": get_zone(project, zone)}
        case (_, collection, *rest) if collection in COLLECTIONS:
            return _route_collection(project, method, collection, rest, query, body)
        case _:
            raise not_found("/".join(parts))


def _list(key: str, items: Iterable[Document], query: Mapping[str, list[str]]) -> Document:
    page, meta = paginate(items, query)
    return {key: page, "meta": meta}


def _get_by_id(collection: str, resource_id: str, items: Iterable[Document]) -> Document:
    for item in items:
        if str(item["id"]) == resource_id:
            return {collection.removesuffix("s"): item}
    raise not_found(f"{collection} {resource_id}")


def _catalog_items(project: SimulatedProject, collection: str) -> list[Document]:
    match collection:
        case "locations":
            return product_catalog.locations()
        case "server_types":
            return product_catalog.server_types(project.injected)
        case "images":
            return product_catalog.images(project.injected)
        case _:
            return product_catalog.balancer_types(project.injected)


def _get_actions(project: SimulatedProject, rest: list[str], query: Mapping[str, list[str]]) -> Document:
    """Return one action, or one page of those with the given ids: the request has no parameters for further pages."""
    if rest:
        return _get_by_id("actions", rest[0], (action.document() for action in project.actions.values()))
    found = [project.actions[int(key)].document() for key in query["id"] if int(key) in project.actions]
    return {"actions": found[:_DEFAULT_PAGE_SIZE]}


def _route_collection(
    project: SimulatedProject,
    method: str,
    collection: str,
    rest: list[str],
    query: Mapping[str, list[str]],
    body: Document,
) -> Response:
    if rest:
        return _route_resource(
            project, method, collection, project.get_resource(collection, int(rest[0])), rest[1:], query, body
        )
    if method != "GET":
        return 201, _create(project, collection, body)
    documents = [_document(project, collection, resource) for resource in project.resources[collection].values()]
    return 200, _list(collection, documents, query)


def _route_resource(
    project: SimulatedProject,
    method: str,
    collection: str,
    resource: Document,
    rest: list[str],
    query: Mapping[str, list[str]],
    body: Document,
) -> Response:
    key = COLLECTIONS[collection]
    match (method, *rest):
        case ("GET",):
            return 200, {key: _document(project, collection, resource)}
        case ("GET", "actions"):
            actions = [
                action.document() for action in project.actions.values() if (key, resource["id"]) in action.resources
            ]
            states = query.get("status") or ()
            return 200, _list(
                "actions", [action for action in actions if not states or action["status"] in states], query
            )
        case ("PUT",):
            return 200, {key: _document(project, collection, _update(project, collection, resource, body))}
        case ("DELETE",):
            return _delete(project, collection, resource)
        case ("POST", "actions", command):
            return 201, _start_action(project, collection, resource, command, body)
        case _:
            raise ErrorResponse(405, "method_not_allowed", f"{method} is not allowed")


def _document(project: SimulatedProject, collection: str, resource: Document) -> Document:
    if collection == "volumes":
        return volume_document(project, resource)
    return balancer_document(project, resource) if collection == "load_balancers" else resource


def _create(project: SimulatedProject, collection: str, body: Document) -> Document:
    match collection:
        case "servers":
            return server_handlers.create_server(project, body)
        case "load_balancers":
            return create_balancer(project, body)
        case "zones":
            return {
                "zone": add_zone(project, str(body["name"]), mode=body["mode"]),
                "action": project.start_action("create_zone").document(),
            }
        case _ if collection in CREATE_HANDLERS:
            resource = CREATE_HANDLERS[collection](project, body)
            response: Document = {COLLECTIONS[collection]: resource}
            if collection == "firewalls":
                response["actions"] = [
                    project.start_action("set_firewall_rules", ("firewall", resource["id"])).document()
                ]
            elif collection in {"placement_groups", "floating_ips"}:
                response["action"] = None
            return response
        case _:
            raise ErrorResponse(404, "not_found", f"this stand-in cannot create {collection}")


def _update(project: SimulatedProject, collection: str, resource: Document, body: Document) -> Document:
    labels = validate_labels(body["labels"]) if body.get("labels") is not None else resource["labels"]
    name = str(body.get("name") or resource["name"])
    if name != resource["name"]:
        project.check_name(collection, name, resource["id"])
        if collection == "servers":
            project.backend.rename(resource["id"], name)
    resource.update(name=name, labels=labels)
    return resource


def _delete(project: SimulatedProject, collection: str, resource: Document) -> Response:
    match collection:
        case "servers":
            return 200, server_handlers.delete_server(project, resource)
        case "load_balancers":
            return 201, delete_balancer(project, resource)
        case _:
            delete_resource(project, collection, resource)
    return 204, None


def _start_action(
    project: SimulatedProject, collection: str, resource: Document, command: str, body: Document
) -> Document:
    match (collection, command):
        case ("servers", "poweron" | "poweroff" | "reset"):
            return server_handlers.start_power_action(project, resource, command)
        case ("load_balancers", _):
            return start_balancer_action(project, resource, command, body)
        case ("firewalls", "set_rules" | "remove_from_resources"):
            return start_firewall_action(project, resource, command, body)
        case ("primary_ips", "assign" | "unassign"):
            return server_handlers.start_primary_ip_action(project, resource, command, body)
        case ("floating_ips", "assign" | "unassign"):
            return server_handlers.start_floating_ip_action(project, resource, command, body)
        case ("volumes", "attach" | "detach"):
            return start_volume_action(project, resource, command, body)
        case _:
            raise ErrorResponse(404, "not_found", f"this stand-in does not support {command}")


def _route_rrsets(
    project: SimulatedProject,
    method: str,
    zone: Document,
    rest: list[str],
    query: Mapping[str, list[str]],
    body: Document,
) -> Response:
    if zone["mode"] != "primary":
        raise ErrorResponse(422, "incorrect_zone_mode", "the zone is not in primary mode")
    if not rest:
        if method == "GET":
            return 200, _list("rrsets", project.rrsets[zone["id"]].values(), query)
        return 201, create_rrset(project, zone, body)
    rrset = get_rrset(project, zone, rest[0], rest[1])
    match (method, *rest[2:]):
        case ("GET",):
            return 200, {"rrset": rrset}
        case ("PUT",):
            rrset["labels"] = validate_labels(body["labels"])
            return 200, {"rrset": rrset}
        case ("DELETE",):
            return 201, delete_rrset(project, zone, rrset)
        case ("POST", "actions", command):
            return 201, start_rrset_action(project, zone, rrset, command, body)
        case _:
            raise ErrorResponse(405, "method_not_allowed", f"{method} is not allowed")

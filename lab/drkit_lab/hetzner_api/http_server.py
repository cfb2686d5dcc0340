"""The stand-in's HTTP server and request routing."""

from __future__ import annotations

import json
import secrets
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

from drkit_lab.hetzner_api import product_catalog, server_handlers
from drkit_lab.hetzner_api.error_responses import DropConnection, ErrorResponse, invalid_input, not_found
from drkit_lab.hetzner_api.project_state import (
    COLLECTIONS,
    DEFAULT_PAGE_SIZE,
    CloudBackend,
    Document,
    Query,
    SimulatedProject,
    list_response,
    query_value,
    validate_labels,
)
from drkit_lab.hetzner_api.resource_handlers import (
    CREATE_HANDLERS,
    add_route,
    add_zone,
    balancer_document,
    create_balancer,
    create_rrset,
    create_volume,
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
"""The value of the ``Server`` header."""
HEADER = "X-Drkit-Stand-In"
WELCOME = "a stand-in for the Hetzner Cloud API, run by drkit lab and not affiliated with Hetzner"

_VERSION = "/v1"
_MAX_BODY_BYTES = 1024 * 1024
_SHUTDOWN_POLL_SECONDS = 0.05
_CATALOG_COLLECTIONS = ("locations", "server_types", "images", "load_balancer_types")

Response = tuple[int, Document | None]
"""The HTTP status and the body, if there is one."""


class _Grant(NamedTuple):
    project: SimulatedProject
    may_write: bool


class HetznerStandIn(ThreadingHTTPServer):
    """An HTTP server for one project, on a free port.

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
        """All authorized requests for ``project`` so far, such as ``("POST", "/servers")``."""
        self._other_grants: dict[str, _Grant] = {}

    def add_token(self, project: SimulatedProject, *, may_write: bool) -> str:
        """Return a new token for another project. As at Hetzner, a request sees only its token's project."""
        token = secrets.token_hex(32)
        self._other_grants[token] = _Grant(project, may_write=may_write)
        return token

    def authorize(self, method: str, authorization: str | None) -> SimulatedProject:
        """Return the project of a request's token, or raise ``ErrorResponse``."""
        grants = {
            self.token: _Grant(self.project, may_write=True),
            self.read_only_token: _Grant(self.project, may_write=False),
            **self._other_grants,
        }

        scheme, _, token = (authorization or "").partition(" ")
        if scheme != "Bearer" or token not in grants:
            raise ErrorResponse(401, "unauthorized", "unable to authenticate")
        if method != "GET" and not grants[token].may_write:
            raise ErrorResponse(403, "forbidden", "insufficient permissions for this request")

        return grants[token].project

    @property
    def endpoint(self) -> str:
        """The base URL for ``hcloud`` and ``$HCLOUD_ENDPOINT``."""
        host, port = self.server_address[:2]
        return f"http://{host!s}:{port}{_VERSION}"


@contextmanager
def serve_api(backend: CloudBackend, token: str, address: str = "127.0.0.1") -> Iterator[HetznerStandIn]:
    """Serve an empty project from a background thread for the duration of the context."""
    with HetznerStandIn(backend, token, address) as stand_in:
        thread = threading.Thread(target=stand_in.serve_forever, args=(_SHUTDOWN_POLL_SECONDS,), daemon=True)
        thread.start()

        try:
            yield stand_in
        finally:
            stand_in.shutdown()
            thread.join()
            stand_in.project.close()


class _Handler(BaseHTTPRequestHandler):
    server: HetznerStandIn
    protocol_version = "HTTP/1.1"
    timeout = 60
    # With a buffer, the headers and the body leave in one write.
    wbufsize = -1
    # A response that exceeds the buffer takes two writes, and the second would wait 40 ms for a delayed ACK.
    disable_nagle_algorithm = True

    def version_string(self) -> str:
        return BANNER

    def _serve(self) -> None:
        try:
            status, document = self._dispatch()
        except ErrorResponse as error:
            status = error.status
            # An error without a code imitates a proxy, which sends no JSON body.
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
        """Read, authorize, record and execute the request, with the faults that are injected before and after it."""
        body = self._body()
        url = urlsplit(self.path)
        project = self.server.authorize(self.command, self.headers["Authorization"])

        path = url.path.removeprefix(_VERSION)
        if project is self.server.project:
            self.server.requests.append((self.command, path))

        deferred_fault = project.injected.before_request(self.command, path)

        with project.lock:
            status, document = handle_request(project, self.command, path, parse_qs(url.query), body)
            if document is not None:
                # Copy under the lock, because other threads may change the resource.
                document = json.loads(json.dumps(document))

        if deferred_fault is not None:
            deferred_fault.trigger()

        return status, document

    def _body(self) -> Document:
        """Read the request's JSON object. A request without a body gives an empty object."""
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
        """Suppress the access log. ``HetznerStandIn.requests`` records the requests instead."""


def handle_request(project: SimulatedProject, method: str, path: str, query: Query, body: Document) -> Response:
    """Execute a request for a path below ``/v1``. The caller must hold the project's lock.

    Raises:
        ErrorResponse: the request is invalid or cannot be executed.
    """
    project.advance()

    segments = [segment for segment in path.split("/") if segment]
    try:
        response = _route(project, method, segments, query, body)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        # The handlers read the body without checking its shape first.
        raise invalid_input("body", f"is malformed: {error!r}") from error

    project.advance()
    return response


def _route(  # noqa: PLR0911 - a table of routes
    project: SimulatedProject, method: str, segments: list[str], query: Query, body: Document
) -> Response:
    match (method, *segments):
        case ("GET",):
            return 200, {"stand_in": WELCOME}
        case ("GET", "actions", *subpath):
            return 200, _get_actions(project, subpath, query)
        case ("GET", "pricing"):
            return 200, {"pricing": product_catalog.pricing(project.injected)}
        case ("GET", collection, *subpath) if collection in _CATALOG_COLLECTIONS:
            return 200, _get_from_catalog(project, collection, subpath, query)

        case (_, "storage_boxes", *subpath):
            return handle_storage_box_request(project, method, subpath, query, body)

        # Unlike other resources, a zone can also be addressed by its name.
        case (_, "zones", id_or_name, "rrsets", *subpath):
            return _route_rrsets(project, method, get_zone(project, id_or_name), subpath, query, body)
        case ("GET", "zones", id_or_name):
            return 200, {"zone": get_zone(project, id_or_name)}

        case (_, collection, *subpath) if collection in COLLECTIONS:
            return _route_collection(project, method, collection, subpath, query, body)
        case _:
            raise not_found("/".join(segments))


def _get_actions(project: SimulatedProject, subpath: list[str], query: Query) -> Document:
    """Handle ``GET /actions/{id}`` and ``GET /actions?id=…``."""
    if subpath:
        return _get_by_id("actions", subpath[0], (action.document() for action in project.actions.values()))

    requested_ids = map(int, query["id"])
    actions = [project.actions[action_id].document() for action_id in requested_ids if action_id in project.actions]

    # The answer is limited to one page, and this request has no parameters for further pages.
    return {"actions": actions[:DEFAULT_PAGE_SIZE]}


def _get_from_catalog(project: SimulatedProject, collection: str, subpath: list[str], query: Query) -> Document:
    """Return one product by its ID, or a page of products."""
    items = _catalog_items(project, collection)
    if subpath:
        return _get_by_id(collection, subpath[0], items)

    include_deprecated = query_value(query, "include_deprecated").lower() == "true"
    if collection == "images" and not include_deprecated:
        items = [image for image in items if not image["deprecation"]]

    return list_response(collection, items, query)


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


def _get_by_id(collection: str, resource_id: str, items: Iterable[Document]) -> Document:
    for item in items:
        if str(item["id"]) == resource_id:
            return {collection.removesuffix("s"): item}

    raise not_found(f"{collection} {resource_id}")


def _route_collection(
    project: SimulatedProject, method: str, collection: str, subpath: list[str], query: Query, body: Document
) -> Response:
    """Handle ``/<collection>`` and the paths below it."""
    if subpath:
        resource_id, *below_resource = subpath
        resource = project.get_resource(collection, int(resource_id))
        return _route_resource(project, method, collection, resource, below_resource, query, body)

    if method != "GET":
        return 201, _create(project, collection, body)

    documents = [_document(project, collection, resource) for resource in project.resources[collection].values()]
    return 200, list_response(collection, documents, query)


def _route_resource(
    project: SimulatedProject,
    method: str,
    collection: str,
    resource: Document,
    subpath: list[str],
    query: Query,
    body: Document,
) -> Response:
    """Handle ``/<collection>/{id}`` and the paths below it."""
    kind = COLLECTIONS[collection]

    match (method, *subpath):
        case ("GET",):
            return 200, {kind: _document(project, collection, resource)}
        case ("PUT",):
            _update_name_and_labels(project, collection, resource, body)
            return 200, {kind: _document(project, collection, resource)}
        case ("DELETE",):
            return _delete(project, collection, resource)

        case ("GET", "actions"):
            reference = (kind, resource["id"])
            actions = [action.document() for action in project.actions.values() if reference in action.resources]
            return 200, list_response("actions", actions, query)
        case ("POST", "actions", command):
            return 201, _start_action(project, collection, resource, command, body)

        case _:
            raise ErrorResponse(405, "method_not_allowed", f"{method} is not allowed")


def _document(project: SimulatedProject, collection: str, resource: Document) -> Document:
    """Return a resource as the API shows it. Most resources are stored in that form."""
    if collection == "volumes":
        return volume_document(project, resource)
    if collection == "load_balancers":
        return balancer_document(project, resource)
    return resource


def _create(project: SimulatedProject, collection: str, body: Document) -> Document:
    if collection == "servers":
        return server_handlers.create_server(project, body)
    if collection == "load_balancers":
        return create_balancer(project, body)
    if collection == "volumes":
        return create_volume(project, body)
    if collection == "zones":
        zone = add_zone(project, str(body["name"]), mode=body["mode"])
        return {"zone": zone, "action": project.start_action("create_zone").document()}

    if collection not in CREATE_HANDLERS:
        raise ErrorResponse(404, "not_found", f"this stand-in cannot create {collection}")

    resource = CREATE_HANDLERS[collection](project, body)
    response: Document = {COLLECTIONS[collection]: resource}

    if collection == "firewalls":
        action = project.start_action("set_firewall_rules", ("firewall", resource["id"]))
        response["actions"] = [action.document()]
    elif collection in {"placement_groups", "floating_ips"}:
        response["action"] = None

    return response


def _update_name_and_labels(project: SimulatedProject, collection: str, resource: Document, body: Document) -> None:
    if collection == "servers" and project.host_error(resource["id"], "update_server"):
        raise ErrorResponse(500, "service_error", "the server's host does not respond")

    labels = resource["labels"]
    if body.get("labels") is not None:
        labels = validate_labels(body["labels"])

    name = str(body.get("name") or resource["name"])
    if name != resource["name"]:
        project.check_name(collection, name, own_id=resource["id"])
        if collection == "servers":
            project.backend.rename(resource["id"], name)

    resource.update(name=name, labels=labels)


def _delete(project: SimulatedProject, collection: str, resource: Document) -> Response:
    if collection == "servers":
        return 200, server_handlers.delete_server(project, resource)
    if collection == "load_balancers":
        return 201, delete_balancer(project, resource)

    delete_resource(project, collection, resource)
    return 204, None


def _start_action(  # noqa: C901, PLR0911 - one for each collection
    project: SimulatedProject, collection: str, resource: Document, command: str, body: Document
) -> Document:
    match (collection, command):
        case ("servers", "poweron" | "poweroff" | "reset"):
            return server_handlers.start_power_action(project, resource, command)
        case ("servers", "attach_to_network"):
            return server_handlers.attach_to_network(project, resource, body)
        case ("servers", "detach_from_network"):
            return server_handlers.detach_from_network(project, resource, body)
        case ("servers", "change_dns_ptr"):
            return server_handlers.change_dns_ptr(project, resource, body)
        case ("load_balancers", _):
            return start_balancer_action(project, resource, command, body)
        case ("firewalls", "set_rules" | "apply_to_resources" | "remove_from_resources"):
            return start_firewall_action(project, resource, command, body)
        case ("primary_ips", "assign" | "unassign"):
            return server_handlers.start_primary_ip_action(project, resource, command, body)
        case ("floating_ips", "assign" | "unassign"):
            return server_handlers.start_floating_ip_action(project, resource, command, body)
        case ("volumes", "attach" | "detach"):
            return start_volume_action(project, resource, command, body)
        case ("networks", "add_route"):
            return add_route(project, resource, body)
        case _:
            raise ErrorResponse(404, "not_found", f"this stand-in does not support {command}")


def _route_rrsets(
    project: SimulatedProject, method: str, zone: Document, subpath: list[str], query: Query, body: Document
) -> Response:
    """Handle ``/zones/{id}/rrsets``. The ``subpath`` is empty, or starts with the name and type of a record set."""
    if zone["mode"] != "primary":
        raise ErrorResponse(422, "incorrect_zone_mode", "the zone is not in primary mode")

    if not subpath:
        if method == "GET":
            return 200, list_response("rrsets", project.rrsets[zone["id"]].values(), query)
        return 201, create_rrset(project, zone, body)

    rrset = get_rrset(project, zone, name=subpath[0], record_type=subpath[1])
    below_rrset = subpath[2:]

    match (method, *below_rrset):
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

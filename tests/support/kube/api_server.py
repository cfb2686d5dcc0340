"""A small in-memory Kubernetes API server on loopback, with fault injection."""

from __future__ import annotations

import gzip
import json
import re
import select
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import yaml

from drkit.cluster.kube import access_review, client
from drkit.cluster.kube.api import Resource
from drkit.cluster.kube.kubeconfig import ApiAccess, KubeCredentials
from tests.support.kube import api_permissions
from tests.support.kube.api_objects import APPLY, JSON, MemoryObjects, failure, key_of
from tests.support.kube.kubernetes_schemas import violations

LIST_VERBS = frozenset({"get", "list", "create", "patch", "delete"})
_OBJECT = re.compile(
    r"(?P<root>/api/v1|/apis/[^/]+/[^/]+)(?:/namespaces/(?P<namespace>[^/]+))?/(?P<plural>[^/]+)(?:/(?P<name>[^/]+))?"
)


def resource(plural: str, kind: str, group: str = "", version: str = "v1", *, namespaced: bool = True) -> Resource:
    """Return a resource type with the common verbs."""
    return Resource(group, version, plural, kind, namespaced=namespaced, verbs=LIST_VERBS)


CONFIG_MAPS = resource("configmaps", "ConfigMap")
NAMESPACES = resource("namespaces", "Namespace", namespaced=False)
DEPLOYMENTS = resource("deployments", "Deployment", "apps")

_ADMISSION = "admissionregistration.k8s.io"
ADMISSION_POLICIES = resource("validatingadmissionpolicies", "ValidatingAdmissionPolicy", _ADMISSION, namespaced=False)
GATE_KINDS = (
    ADMISSION_POLICIES,
    resource("validatingadmissionpolicybindings", "ValidatingAdmissionPolicyBinding", _ADMISSION, namespaced=False),
)


@dataclass
class Fault:
    """A failure that replaces the response to the first ``times`` matching requests."""

    matches: str
    """A regular expression for path and query."""
    times: int = 1
    status: int = 0
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    cut_after: int | None = None
    """Close the connection after this many bytes of the regular response."""
    seen: int = 0


class MemoryApi(MemoryObjects):
    """The server's state, injected faults and request log."""

    def __init__(self) -> None:
        super().__init__()
        self.resources: list[Resource] = [CONFIG_MAPS, DEPLOYMENTS, NAMESPACES]
        self.stale: dict[str, str] = {}
        """Error message of each group version whose backend is down."""
        self.budgets: set[str] = set()
        """Names of pods that a disruption budget protects from eviction."""
        self.formats: tuple[str, ...] = ("v2", "v2beta1")
        """Supported versions of aggregated discovery; empty to imitate an old server."""

        self.faults: list[Fault] = []
        self.requests: list[str] = []
        self.headers: list[dict[str, str]] = []

        self.granted: tuple[access_review.ApiPermission, ...] | None = None
        """The client's permissions; None allows everything. Access reviews are always allowed."""
        self.ignores_limit = False

        self.responsive = threading.Event()
        """Clear this event to stall all responses and watches."""
        self.responsive.set()
        self.closed = False
        """Set to end all watches."""
        self.watches: set[socket.socket] = set()
        """Connections of the open watches."""

        self.on_request: Callable[[str], None] = lambda _: None
        self.url = ""
        self.violations: list[str] = []
        """How request bodies violated Kubernetes' schemas. ``memory_api`` fails the test if there are any."""

    @property
    def access(self) -> ApiAccess:
        """The client settings for this server."""
        return ApiAccess(self.url, b"", "", KubeCredentials(token="of-the-test"))

    def fail(self, matches: str, *, times: int = 1, **options: Any) -> Fault:
        """Make matching requests fail."""
        fault = Fault(matches, times, **options)
        self.faults.append(fault)
        return fault

    def cut_watches(self) -> None:
        """Drop the connections of all watches."""
        with self.lock:
            for connection in self.watches:
                connection.shutdown(socket.SHUT_RDWR)

    def answer(self, method: str, target: str, headers: Mapping[str, str], body: bytes) -> tuple[int, str, Any]:
        """Return the status, content type and document of the response."""
        if body:
            self._validate(method, urlsplit(target).path, body)

        if urlsplit(target).path == access_review.ACCESS_REVIEW_PATH and method == "POST":
            review = json.loads(body)
            allowed = self._is_allowed(api_permissions.reviewed_permission(review["spec"]))
            return 201, JSON, {**review, "status": {"allowed": allowed}}

        required = api_permissions.required_permission(method, target)
        if not self._is_allowed(required):
            return 403, JSON, failure(403, f"the user of the test cannot {required}")
        return self._dispatch(method, target, headers, body)

    def _find_resource(self, match: re.Match[str] | None) -> Resource | None:
        """Return the served resource that a match of ``_OBJECT`` names."""
        if match is None:
            return None
        path = f"{match['root']}/{match['plural']}"
        return next((served for served in self.resources if served.path == path), None)

    def _validate(self, method: str, path: str, body: bytes) -> None:
        served = self._find_resource(_OBJECT.fullmatch(path))
        document = yaml.load(body, yaml.CSafeLoader)
        if served is not None:
            document = {"apiVersion": served.api_version, "kind": served.kind, **document}
        if "kind" in document:
            self.violations += violations(document, partial=method == "PATCH")

    def _dispatch(self, method: str, target: str, headers: Mapping[str, str], body: bytes) -> tuple[int, str, Any]:
        accept = headers.get("Accept", "")
        parts = urlsplit(target)
        query = {name: values[-1] for name, values in parse_qs(parts.query).items()}
        path = parts.path

        if path in {"/api", "/apis"}:
            return self._roots(path, accept)
        if path == "/version":
            return 200, JSON, {"gitVersion": "v1.34.4+memory"}

        for name, message in self.stale.items():
            if path.startswith(f"/apis/{name}"):
                return 503, JSON, failure(503, message)

        documents = {root: name for name in self._versions() for root in client.discovery_paths([name])}
        if path in documents:
            return 200, JSON, self._kinds(documents[path])

        return self._handle_resource(method, path, query, headers.get("Content-Type", ""), body)

    def _handle_resource(
        self, method: str, path: str, query: dict[str, str], content_type: str, body: bytes
    ) -> tuple[int, str, Any]:
        listed = self.parse_list_path(path)
        if listed is not None:
            return self.create(*listed, body) if method == "POST" else self._list(*listed, query)

        if method == "POST" and path.endswith("/binding"):
            return self._bind(json.loads(body)["metadata"]["name"])
        if method == "POST":
            return self._evict(path, query, body)
        return self._handle_object(method, path, query, content_type, body)

    def _is_allowed(self, required: access_review.ApiPermission) -> bool:
        return self.granted is None or api_permissions.covers(self.granted, required)

    def parse_list_path(self, path: str) -> tuple[str, str | None] | None:
        """Return the store key and namespace of a list path, or None for other paths."""
        match = _OBJECT.fullmatch(path)
        served = self._find_resource(match)
        if match is None or served is None or match["name"] is not None:
            return None
        return served.path, match["namespace"]

    def _versions(self) -> list[str]:
        return list(dict.fromkeys(served.api_version for served in self.resources))

    def _roots(self, path: str, accept: str) -> tuple[int, str, Any]:
        discovery_format = next(
            (form for form in self.formats if f"v={form};as={client.AGGREGATED_DISCOVERY}" in accept), None
        )

        groups: dict[str, list[str]] = {}
        for name in [*self._versions(), *self.stale]:
            group, slash, version = name.rpartition("/")
            root = "/apis" if slash else "/api"
            if root == path:
                groups.setdefault(group, []).append(version)

        if discovery_format is None:
            return 200, JSON, _old_root(path, groups)

        items = [
            {
                "metadata": {"name": group},
                "versions": [self._aggregated(group, group_version) for group_version in versions],
            }
            for group, versions in groups.items()
        ]
        kind = f"{JSON};g=apidiscovery.k8s.io;v={discovery_format};as={client.AGGREGATED_DISCOVERY}"
        return (
            200,
            kind,
            {
                "kind": client.AGGREGATED_DISCOVERY,
                "apiVersion": f"apidiscovery.k8s.io/{discovery_format}",
                "items": items,
            },
        )

    def _aggregated(self, group: str, version: str) -> dict[str, Any]:
        if client.group_version(group, version) in self.stale:
            return {"version": version, "freshness": "Stale"}
        resources = [
            {
                "resource": served.plural,
                "responseKind": {"group": group, "version": version, "kind": served.kind},
                "scope": "Namespaced" if served.namespaced else "Cluster",
                "verbs": sorted(served.verbs),
                "subresources": [{"subresource": "status", "verbs": ["get"]}],
            }
            for served in self.resources
            if (served.group, served.version) == (group, version)
        ]
        return {"version": version, "freshness": "Current", "resources": resources}

    def _kinds(self, group_version: str) -> Any:
        resources = [
            {
                "name": served.plural + part,
                "kind": served.kind,
                "namespaced": served.namespaced,
                "verbs": sorted(served.verbs),
            }
            for served in self.resources
            if served.api_version == group_version
            for part in ("", "/status")
        ]
        return {"kind": "APIResourceList", "groupVersion": group_version, "resources": resources}

    def _list(self, path: str, namespace: str | None, query: dict[str, str]) -> tuple[int, str, Any]:
        matching = [obj for obj in self.objects.get(path, []) if namespace in {None, obj["metadata"].get("namespace")}]
        start = int(query.get("continue", "0"))
        end = len(matching) if self.ignores_limit else start + (int(query.get("limit", "0")) or len(matching))
        metadata: dict[str, Any] = {"resourceVersion": str(self.resource_version)}
        if end < len(matching):
            metadata |= {"continue": str(end), "remainingItemCount": len(matching) - end}
        return (
            200,
            JSON,
            {"kind": "List", "apiVersion": "v1", "metadata": metadata, "items": matching[start:end] or None},
        )

    def _handle_object(
        self, method: str, path: str, query: dict[str, str], kind: str, body: bytes
    ) -> tuple[int, str, Any]:
        match = _OBJECT.fullmatch(path)
        served = self._find_resource(match)
        if match is None or served is None or match["name"] is None:
            return 404, JSON, failure(404, "the server could not find the requested resource")

        namespace = unquote(match["namespace"] or "")
        name = unquote(match["name"])
        key = (namespace, name)
        existing = self.objects.setdefault(served.path, [])
        if method == "PATCH" and kind == APPLY:
            return self.apply(served, key, query, body)

        current = next((obj for obj in existing if key_of(obj) == key), None)
        if current is None:
            return 404, JSON, failure(404, f'{served.plural} "{name}" not found')

        if method == "GET":
            return 200, JSON, current
        return (
            self.delete(served, current, body) if method == "DELETE" else self.merge_into(served, current, query, body)
        )

    def _bind(self, name: str) -> tuple[int, str, Any]:
        """Refuse a binding. This server has no CEL: a policy denies the one pod that its conditions name in quotes."""
        for policy in self.objects.get(ADMISSION_POLICIES.path, []):
            if any(f"'{name}'" in condition["expression"] for condition in policy["spec"]["matchConditions"]):
                return (
                    422,
                    JSON,
                    failure(422, f"ValidatingAdmissionPolicy '{policy['metadata']['name']}' denied request"),
                )

        return 404, JSON, failure(404, f'pods "{name}" not found')

    def _evict(self, path: str, query: dict[str, str], body: bytes) -> tuple[int, str, Any]:
        """Handle ``POST …/pods/NAME/eviction``."""
        eviction = json.loads(body)
        name = eviction["metadata"]["name"]
        if not path.endswith(f"/namespaces/{eviction['metadata']['namespace']}/pods/{name}/eviction"):
            return 400, JSON, failure(400, "name in URL does not match name in Eviction object")
        if name in self.budgets:
            return 429, JSON, failure(429, "Cannot evict pod as it would violate the pod's disruption budget.")
        options = json.dumps(eviction["deleteOptions"]).encode()
        return self._handle_object("DELETE", path.removesuffix("/eviction"), query, JSON, options)


def _old_root(path: str, groups: dict[str, list[str]]) -> Any:
    if path == "/api":
        return {"kind": "APIVersions", "versions": groups[""]}
    entries = [
        {
            "name": group,
            "versions": [{"groupVersion": f"{group}/{version}", "version": version} for version in versions],
            "preferredVersion": {"groupVersion": f"{group}/{versions[0]}", "version": versions[0]},
        }
        for group, versions in groups.items()
    ]
    return {"kind": "APIGroupList", "groups": entries}


class _Server(ThreadingHTTPServer):
    request_queue_size = 128  # with the default of 5, a burst of connections waits a second, and fail-fast clients fail


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    api: MemoryApi

    def do_GET(self) -> None:
        self._serve()

    def do_POST(self) -> None:
        self._serve()

    def do_PATCH(self) -> None:
        self._serve()

    def do_DELETE(self) -> None:
        self._serve()

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the name of the overridden parameter
        """Suppress the request log."""

    def _serve(self) -> None:
        api = self.api
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        api.requests.append(f"{self.command} {self.path}")
        api.headers.append(dict(self.headers))

        api.on_request(self.path)
        api.responsive.wait()

        fault = next(
            (
                candidate
                for candidate in api.faults
                if candidate.seen < candidate.times and re.search(candidate.matches, self.path)
            ),
            None,
        )
        if fault is not None:
            fault.seen += 1
        if fault is not None and fault.cut_after is None:
            content = fault.body or json.dumps(failure(fault.status, "injected failure")).encode()
            self._send(fault.status, {"Content-Type": JSON, **fault.headers}, content)
            return

        listed = api.parse_list_path(urlsplit(self.path).path)
        if (
            "watch=true" in self.path
            and listed is not None
            and api._is_allowed(api_permissions.required_permission("GET", self.path))
        ):
            self._watch(*listed)
            return

        with api.lock:
            status, kind, document = api.answer(self.command, self.path, dict(self.headers), body)

        content = json.dumps(document).encode()
        headers = {"Content-Type": kind}
        if "gzip" in self.headers.get("Accept-Encoding", ""):
            content = gzip.compress(content, 1)
            headers = {**headers, "Content-Encoding": "gzip"}
        self._send(status, headers, content, None if fault is None else fault.cut_after)

    def _watch(self, path: str, namespace: str | None) -> None:
        """Stream one chunk per change until the client disconnects."""
        api = self.api
        version = int(parse_qs(urlsplit(self.path).query)["resourceVersion"][0])

        self.send_response(200)
        self.send_header("Content-Type", JSON)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.close_connection = True

        with api.lock:
            api.watches.add(self.connection)
        try:
            if version < api.compacted_version:
                self._chunk({"type": "ERROR", "object": failure(410, "too old resource version")})

            while version >= api.compacted_version and not api.closed and not _is_disconnected(self.connection):
                version, changes = api.changes_since(path, version)
                api.responsive.wait()
                for event_type, obj in changes:
                    if namespace in {None, obj["metadata"].get("namespace")}:
                        self._chunk({"type": event_type, "object": obj})
            self.wfile.write(b"0\r\n\r\n")
        except OSError:
            pass  # the client disconnected
        finally:
            with api.lock:
                api.watches.discard(self.connection)

    def _chunk(self, document: Any) -> None:
        line = json.dumps(document).encode() + b"\n"
        self.wfile.write(f"{len(line):x}\r\n".encode() + line + b"\r\n")

    def _send(self, status: int, headers: dict[str, str], content: bytes, cut_after: int | None = None) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content[:cut_after])
        if cut_after is not None:
            self.close_connection = True


def _is_disconnected(connection: socket.socket) -> bool:
    return bool(select.select([connection], [], [], 0)[0]) and not connection.recv(1, socket.MSG_PEEK)


@contextmanager
def memory_api() -> Iterator[MemoryApi]:
    """Run the server, and on exit assert that no request violated a schema."""
    api = MemoryApi()
    server = _Server(("127.0.0.1", 0), type("Handler", (_Handler,), {"api": api}))
    server.daemon_threads = True
    api.url = f"http://127.0.0.1:{server.server_port}"

    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True)
    thread.start()
    try:
        yield api
    finally:
        api.closed = True
        api.responsive.set()
        server.shutdown()
        server.server_close()
        thread.join()

    assert not api.violations, api.violations

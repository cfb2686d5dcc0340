"""The Kubernetes API client, which implements the protocols of ``drkit.cluster.kube.api`` over HTTP.

This module builds requests, and turns responses into objects or errors. The transport below it connects, limits the
rate and retries.

*Discovery* lists the resource types that a cluster serves. Since Kubernetes 1.26, it returns one aggregated document
(KEP-3352). Older API servers return a list of groups, which must be queried one by one.
"""

from __future__ import annotations

import json
import logging
import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from http import HTTPStatus
from typing import Any, Final, NamedTuple, NoReturn
from urllib.parse import unquote, urlencode

from urllib3 import HTTPResponse
from urllib3.exceptions import HTTPError

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import FIELD_MANAGER, FULL_ETCD_HINT, Discovery, Object, Resource, rbac_hint
from drkit.cluster.kube.kubeconfig import UNAUTHORIZED_HINT, ApiAccess
from drkit.cluster.kube.pod_exec import WebSocketProcess, execute
from drkit.cluster.kube.ssh_tunnel import SshTransport
from drkit.cluster.kube.transport import (
    DEFAULT_LIMITS,
    MAX_RESPONSE_BYTES,
    ApiEndpoint,
    HttpTransport,
    KubeResponse,
    RequestLimits,
    ResponseTooLarge,
    StreamRefused,
    shutdown_socket,
)
from drkit.common.clock import SystemClock
from drkit.common.disclosure.object_values import public_refusal
from drkit.common.errors import DrkitError, KubeExpired, KubeRefused, KubeUnreachable, StatusCause
from drkit.common.yaml_writer import dump_yaml

PAGE_SIZE: Final = 500
"""Objects per page, as in kubectl and client-go."""
MAX_PAGE_BYTES: Final = 4 * 1024 * 1024
"""A larger page is requested again with fewer objects, to bound memory use."""
_PAGE_DIVISOR: Final = 8

_JSON: Final = "application/json"
_APPLY: Final = "application/apply-patch+yaml"
_MERGE: Final = "application/merge-patch+json"

_MAX_CAUSES: Final = 10
_MAX_MESSAGE_LENGTH: Final = 400
_HINTS: Final[dict[int, str]] = {
    HTTPStatus.UNAUTHORIZED: UNAUTHORIZED_HINT,
    HTTPStatus.FORBIDDEN: rbac_hint("rbac.yaml"),
}
_FULL_ETCD: Final = "mvcc: database space exceeded"

DISCOVERY_ACCEPT: Final = (
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList, "
    "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList, "
    "application/json"
)
AGGREGATED_DISCOVERY: Final = "APIGroupDiscoveryList"
_STALE: Final = "Stale"

_WATCH_BLOCK_BYTES: Final = 256 * 1024
_MAX_LINE_BYTES: Final = 16 * 1024 * 1024
"""Each line of a watch holds one object, and objects are at most about 2 MB."""

_log = logging.getLogger(__name__)


def connect(access: ApiAccess, limits: RequestLimits = DEFAULT_LIMITS) -> HttpApi:
    """Return a client that connects on first use."""
    return HttpApi(HttpTransport(access, SystemClock(), limits=limits))


class HttpApi:
    """A thread-safe client for one API server.

    The protocols ``KubeApi``, ``WatchableApi`` and ``PodExecutor`` document its methods and their errors.
    """

    def __init__(self, transport: HttpTransport | SshTransport) -> None:
        self._unchecked_transport = transport
        self._check: Callable[[HttpApi], None] | None = None
        self._may_write = True

    def checked_by(self, check: Callable[[HttpApi], None]) -> HttpApi:
        """Return a client that sends nothing else until ``check`` has returned once. It gets an unchecked client."""
        checked = HttpApi(self._unchecked_transport)
        checked._check = check
        return checked

    def read_only(self) -> HttpApi:
        """Return a client on the same connections that raises ``PermissionError`` instead of changing an object."""
        reader = HttpApi(self._unchecked_transport)
        reader._check = self._check
        reader._may_write = False
        return reader

    @property
    def is_checked(self) -> bool:
        """Whether the check of ``checked_by`` has passed."""
        return self._check is None

    @property
    def _transport(self) -> HttpTransport | SshTransport:
        if check := self._check:
            check(HttpApi(self._unchecked_transport))
            self._check = None

        return self._unchecked_transport

    @property
    def server(self) -> str:
        return self._unchecked_transport.server

    def connection(self) -> ApiEndpoint:
        """Return the address and credentials for opening a streaming connection."""
        return self._transport.connection()

    def close(self) -> None:
        """Close the idle connections, and the SSH tunnel if there is one."""
        self._unchecked_transport.close()

    def get(self, path: str) -> Object:
        return self._get_json(path)

    def discover(self) -> Discovery:
        resources: list[Resource] = []
        failed: dict[str, str] = {}

        for root in ("/api", "/apis"):
            document = self._get_json(root, accept=DISCOVERY_ACCEPT)
            try:
                if document.get("kind") == AGGREGATED_DISCOVERY:
                    aggregated = parse_aggregated_discovery(document)
                    resources += aggregated.resources
                    versions_to_query = aggregated.stale_group_versions
                else:
                    versions_to_query = parse_group_versions(document)
            except (TypeError, KeyError, AttributeError):
                self._raise_malformed(root)

            resources += self._discover_groups(versions_to_query, failed)

        return Discovery(preferred_versions(resources), failed)

    def _discover_groups(self, group_versions: list[str], failed: dict[str, str]) -> list[Resource]:
        """Query each group version for its resource types, and record errors in ``failed``."""
        resources: list[Resource] = []
        for name, path in zip(group_versions, discovery_paths(group_versions), strict=True):
            try:
                resources += parse_resource_list(self._get_json(path, retry=False))
            except KubeRefused as error:
                failed[name] = error.message
            except (TypeError, KeyError, AttributeError):
                failed[name] = "its discovery document is malformed"

        return resources

    def pages(self, path: str, *, selector: str = "") -> Iterator[Object]:
        query = {"labelSelector": selector} if selector else {}
        limit = PAGE_SIZE

        while True:
            page, limit = self._get_page(path, query, limit)
            metadata = page.get("metadata")
            items = page.get("items")
            if not isinstance(metadata, dict) or not _are_objects(items):
                self._raise_malformed(path)

            page["items"] = items or []
            yield page

            token = metadata.get("continue")
            if not token:
                return
            if token == query.get("continue"):
                self._raise_malformed(path)  # a repeated token would loop forever
            query["continue"] = token

    def _get_page(self, path: str, query: Mapping[str, str], limit: int) -> tuple[Object, int]:
        """Return one page of at most ``limit`` objects, and the limit to use for the next."""
        while limit > 1:
            try:
                page = self._get_json(_page_path(path, query, limit), max_bytes=MAX_PAGE_BYTES)
            except ResponseTooLarge:
                limit = max(1, limit // _PAGE_DIVISOR)
                _log.info("reducing the page size to %d objects: a page exceeded %d bytes", limit, MAX_PAGE_BYTES)
            else:
                return page, limit

        # MAX_PAGE_BYTES does not apply here: one object may exceed it, and some API servers do not support pagination.
        page = self._get_json(_page_path(path, query, limit=1))
        return page, 1

    @contextmanager
    def watch(self, path: str, version: str) -> Iterator[ObjectWatch]:
        query = urlencode({"watch": "true", "resourceVersion": version})

        try:
            with (
                self._transport.stream(f"{path}?{query}") as response,
                closing(ObjectWatch(self.server, path, response)) as watch,
            ):
                yield watch
        except StreamRefused as error:
            # Parsing raises for an error status. Any other status but 200 is no valid answer to a watch.
            self._parse_response(path, error.response)
            self._raise_malformed(path)

    def create(self, path: str, obj: Object) -> Object:
        return self._mutate("POST", path, obj, query={"fieldManager": FIELD_MANAGER})

    def apply(
        self, path: str, obj: Object, *, dry_run: bool, take_over: bool = True, manager: str = FIELD_MANAGER
    ) -> Object:
        query = {"fieldManager": manager}
        if take_over:
            query["force"] = "true"
        if dry_run:
            query["dryRun"] = "All"

        return self._mutate("PATCH", path, obj, query=query, content_type=_APPLY)

    def patch(self, path: str, patch: Object, *, dry_run: bool = False) -> Object:
        query = {"fieldManager": FIELD_MANAGER}
        if dry_run:
            query["dryRun"] = "All"

        return self._mutate("PATCH", path, patch, query=query, content_type=_MERGE)

    def delete(self, path: str, *, uid: str = "", grace: int | None = None) -> bool:
        options: Object = {
            "kind": "DeleteOptions",
            "apiVersion": "v1",
            "propagationPolicy": "Background",
        }
        if grace is not None:
            options["gracePeriodSeconds"] = grace
        if uid:
            options["preconditions"] = {"uid": uid}

        try:
            self._mutate("DELETE", path, options)
        except KubeRefused as error:
            was_replaced = bool(uid) and error.status == HTTPStatus.CONFLICT
            if error.status == HTTPStatus.NOT_FOUND or was_replaced:
                return False
            raise

        return True

    def evict(self, path: str, *, uid: str) -> bool:
        _, _, relative_path = path.partition("/namespaces/")
        namespace, _plural, name = relative_path.split("/")
        eviction = {
            "kind": "Eviction",
            "apiVersion": "policy/v1",
            "metadata": {"name": unquote(name), "namespace": unquote(namespace)},
            "deleteOptions": {"preconditions": {"uid": uid}},
        }

        try:
            self._mutate("POST", f"{path}/eviction", eviction, retry=False)
        except KubeRefused as error:
            if error.status in {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT}:
                return False
            raise

        return True

    def execute(
        self, namespace: str, pod: str, container: str, argv: Sequence[str], *, stdin: bool = False
    ) -> AbstractContextManager[WebSocketProcess]:
        return execute(self.connection(), namespace, pod, container, argv, stdin=stdin)

    def _mutate(
        self,
        method: str,
        path: str,
        sent: Object,
        *,
        query: Mapping[str, str] | None = None,
        content_type: str = _JSON,
        retry: bool = True,
    ) -> Object:
        """Send a write request, which must be safe to repeat."""
        is_dry_run = "dryRun" in (query or {})
        if not (self._may_write or is_dry_run):
            raise PermissionError(f"{method} {path} through a read-only client")

        target = f"{path}?{urlencode(query)}" if query else path
        headers = {"Accept": _JSON, "Content-Type": content_type}
        # For apply, the API server uses a YAML parser, which would treat U+0085 in a JSON string as a line break.
        body = dump_yaml(sent).encode() if content_type == _APPLY else sent

        try:
            response = self._transport.request(method, target, headers=headers, body=body, retry=retry)
        except ResponseTooLarge:
            raise self._too_large_error(path) from None

        return self._parse_response(path, response, sent)

    def _get_json(
        self, path: str, *, accept: str = _JSON, max_bytes: int = MAX_RESPONSE_BYTES, retry: bool = True
    ) -> Object:
        """Send a read request. A caller that lowers ``max_bytes`` must handle ``ResponseTooLarge``."""
        headers = {"Accept": accept, "Accept-Encoding": "gzip"}
        try:
            response = self._transport.request("GET", path, headers=headers, max_bytes=max_bytes, retry=retry)
        except ResponseTooLarge:
            if max_bytes < MAX_RESPONSE_BYTES:
                raise
            raise self._too_large_error(path) from None

        return self._parse_response(path, response)

    def _parse_response(self, path: str, response: KubeResponse, sent: Object | None = None) -> Object:
        """Return the JSON object in a response.

        Args:
            sent: the body of a write request, whose private values are hidden in the error's message.

        Raises:
            KubeRefused: the status is 400 or higher.
            KubeUnreachable: the response is a redirect, or is not a JSON object.
        """
        try:
            document: Any = json.loads(response.body, parse_constant=_reject_constant)
        except (ValueError, RecursionError):
            document = None

        if response.status >= HTTPStatus.BAD_REQUEST:
            raise self._status_error(path, response, document, sent)

        is_redirect = response.status >= HTTPStatus.MULTIPLE_CHOICES
        if is_redirect or not isinstance(document, dict):
            self._raise_malformed(path)

        return document

    def _status_error(self, path: str, response: KubeResponse, document: Any, sent: Object | None) -> KubeRefused:
        message = fields.text(document, "message") or response.body[:_MAX_MESSAGE_LENGTH].decode(errors="replace")
        causes = _parse_causes(document)
        reason = _public_reason(message, causes, sent)

        error_type = KubeExpired if response.status == HTTPStatus.GONE else KubeRefused
        return error_type(
            response.status,
            f"the API at {self.server} returned {response.status} for {_without_query(path)}: {reason}",
            FULL_ETCD_HINT if _FULL_ETCD in message else _HINTS.get(response.status, ""),
            server_message=" ".join(message.split())[:_MAX_MESSAGE_LENGTH],
            causes=causes,
            reason=reason,
        )

    def _raise_malformed(self, path: str) -> NoReturn:
        raise KubeUnreachable(
            f"{self.server} did not return a valid Kubernetes API response: {_without_query(path)}",
            "check the API server's address in cluster.kubeconfig",
        )

    def _too_large_error(self, path: str) -> DrkitError:
        # Status 0 stands for an error that has no HTTP status.
        return KubeRefused(0, f"the API at {self.server} sent an oversized response for {_without_query(path)}")


def _page_path(path: str, query: Mapping[str, str], limit: int) -> str:
    encoded_query = urlencode({**query, "limit": limit})
    separator = "&" if "?" in path else "?"
    return f"{path}{separator}{encoded_query}"


def _without_query(path: str) -> str:
    resource_path, _, _ = path.partition("?")
    return resource_path


def _parse_causes(document: Any) -> tuple[StatusCause, ...]:
    entries = fields.items(document, "details", "causes")
    return tuple(_parse_cause(entry) for entry in entries if isinstance(entry, dict))


def _parse_cause(entry: Mapping[str, Any]) -> StatusCause:
    return StatusCause(
        reason=str(entry.get("reason") or ""),
        field=str(entry.get("field") or ""),
        message=str(entry.get("message") or ""),
    )


def _public_reason(message: str, causes: Iterable[StatusCause], sent: Object | None) -> str:
    """Return why the API server refused, field by field if possible, and without the private values that it quotes."""
    field_reasons = []
    for cause in causes:
        if cause.field:
            # Further lines of a cause are a diff with the live object.
            first_line, _, _ = f"{cause.field}: {cause.message}".partition("\n")
            field_reasons.append(first_line)

    reasons = field_reasons[:_MAX_CAUSES] or [message]
    return "; ".join(public_refusal(reason, sent) for reason in reasons)[:_MAX_MESSAGE_LENGTH]


def _are_objects(items: Any) -> bool:
    if items is None:  # an empty list may be sent as null
        return True
    return isinstance(items, list) and all(isinstance(item, dict) for item in items)


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(text)  # Python accepts NaN and Infinity, but JSON does not


class ObjectWatch:
    """A ``Watch`` over a streaming response of the official client, which has one JSON event on each line.

    ``kubernetes.watch.Watch`` cannot be aborted before it is iterated, and buffers events of any size.
    Protocol: https://kubernetes.io/docs/reference/using-api/api-concepts/#efficient-detection-of-changes
    """

    def __init__(self, server: str, path: str, response: HTTPResponse) -> None:
        self._server = server
        self._path = path
        self._response = response
        # A duplicate, because urllib3 may close its socket while another thread aborts the watch.
        self._socket = socket.socket(fileno=os.dup(response.fileno()))

    def close(self) -> None:
        self._socket.close()

    def changes(self) -> Iterator[tuple[str, Object]]:
        for line in self._lines():
            try:
                event_type, obj = _parse_event(line)
            except (ValueError, RecursionError, KeyError, TypeError) as error:
                raise self._stream_error("malformed event") from error

            if event_type == "ERROR":
                raise self._status_error(obj)
            yield event_type, obj

    def abort(self) -> None:
        shutdown_socket(self._socket)

    def _lines(self) -> Iterator[bytes]:
        partial_line = b""
        while block := self._read_block():
            *lines, partial_line = (partial_line + block).split(b"\n")
            yield from (line for line in lines if line.strip())

            if len(partial_line) > _MAX_LINE_BYTES:
                raise self._stream_error("event exceeds the size limit")

        if partial_line.strip():
            raise self._stream_error("the connection was lost")

    def _read_block(self) -> bytes:
        try:
            return self._response.read1(_WATCH_BLOCK_BYTES)
        except (OSError, HTTPError, ValueError) as error:
            raise self._stream_error(str(error) or type(error).__name__) from error

    def _status_error(self, status: Object) -> KubeRefused:
        code = status.get("code")
        http_status = code if isinstance(code, int) else 0
        error_type = KubeExpired if http_status == HTTPStatus.GONE else KubeRefused

        reason = str(status.get("message") or "no reason given")
        message = f"the API at {self._server} ended the watch of {self._path}: {reason}"
        return error_type(http_status, message, server_message=reason)

    def _stream_error(self, reason: str) -> KubeUnreachable:
        return KubeUnreachable(
            f"the API at {self._server} is unreachable: while watching {self._path}: {reason}", "check the API server"
        )


def _parse_event(line: bytes) -> tuple[str, Object]:
    event = json.loads(line)
    event_type = event["type"]
    obj = event["object"]

    if not isinstance(event_type, str) or not isinstance(obj, dict):
        raise TypeError(event_type)
    return event_type, obj


class AggregatedDiscovery(NamedTuple):
    """The content of an aggregated discovery document."""

    resources: list[Resource]
    stale_group_versions: list[str]
    """The document has no current list of their resource types, so they must be queried one by one."""


def parse_aggregated_discovery(document: Mapping[str, Any]) -> AggregatedDiscovery:
    """Return the resource types, preferred version first, and the stale group versions.

    Raises:
        TypeError, KeyError, AttributeError: the document is malformed.
    """
    resources: list[Resource] = []
    stale: list[str] = []

    for group in document.get("items") or []:
        group_name = group["metadata"].get("name") or ""
        for version in group["versions"]:
            if version.get("freshness") == _STALE:
                stale.append(group_version(group_name, version["version"]))
                continue

            for entry in version.get("resources") or []:
                if entry.get("responseKind"):
                    resources.append(_parse_aggregated_resource(group_name, version["version"], entry))

    return AggregatedDiscovery(resources, stale)


def _parse_aggregated_resource(group: str, version: str, entry: Mapping[str, Any]) -> Resource:
    return Resource(
        group=group,
        version=version,
        plural=entry["resource"],
        kind=entry["responseKind"]["kind"],
        namespaced=entry["scope"] == "Namespaced",
        verbs=frozenset(entry["verbs"]),
    )


def parse_group_versions(document: Mapping[str, Any]) -> list[str]:
    """Return the group versions in a legacy ``/api`` or ``/apis`` document, preferred versions first.

    Raises:
        TypeError, KeyError, AttributeError: the document is malformed.
    """
    if document.get("kind") == "APIVersions":  # the core group, at /api
        return list(document["versions"])

    ordered: list[str] = []
    for group in document.get("groups") or []:
        preferred = group["preferredVersion"]["groupVersion"]
        available = [version["groupVersion"] for version in group["versions"]]
        ordered.append(preferred)
        ordered += [version for version in available if version != preferred]

    return ordered


def parse_resource_list(document: Mapping[str, Any]) -> list[Resource]:
    """Return the resource types in an ``APIResourceList``.

    Raises:
        TypeError, KeyError, AttributeError: the document is malformed.
    """
    group, _, version = document["groupVersion"].rpartition("/")

    resources = []
    for entry in document.get("resources") or []:
        if "/" in entry["name"]:  # a subresource, such as pods/exec
            continue

        resource = Resource(
            group=group,
            version=version,
            plural=entry["name"],
            kind=entry["kind"],
            namespaced=entry["namespaced"],
            verbs=frozenset(entry["verbs"]),
        )
        resources.append(resource)

    return resources


def preferred_versions(resources: Iterable[Resource]) -> tuple[Resource, ...]:
    """Keep the first version of each resource type, and sort the result by group and plural."""
    preferred: dict[tuple[str, str], Resource] = {}
    for resource in resources:
        preferred.setdefault((resource.group, resource.plural), resource)

    return tuple(preferred[key] for key in sorted(preferred))


def group_version(group: str, version: str) -> str:
    """Return the ``apiVersion`` for a group and version, such as ``apps/v1``, or ``v1`` for the core group."""
    return f"{group}/{version}" if group else version


def discovery_paths(group_versions: Sequence[str]) -> list[str]:
    """Return the path of each group version's discovery document."""
    return [f"/apis/{name}" if "/" in name else f"/api/{name}" for name in group_versions]

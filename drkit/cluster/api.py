"""The Kubernetes API client, which implements the protocols of ``drkit.cluster.kube`` over HTTP.

Since Kubernetes 1.26, discovery returns one aggregated document (KEP-3352). Older servers return a list of groups,
which must be queried one by one.
"""

from __future__ import annotations

import json
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NoReturn
from urllib.parse import unquote, urlencode

from drkit.clock import SystemClock
from drkit.cluster import discovery
from drkit.cluster.credentials import NOT_ACCEPTED
from drkit.cluster.execution import execute
from drkit.cluster.kube import FIELD_MANAGER, Discovery
from drkit.cluster.transport import LARGEST_BYTES, POLITE, Answer, TooLarge, Transport
from drkit.cluster.watching import Refusal, opened
from drkit.errors import Cause, DrkitError, KubeExpired, KubeRefused, KubeUnreachable
from drkit.manifests.emit import emit

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from drkit.cluster.execution import PodExecution
    from drkit.cluster.kube import Object, Resource
    from drkit.cluster.kubeconfig import Access
    from drkit.cluster.transport import Connection, Limits
    from drkit.cluster.tunnel import Tunnel
    from drkit.cluster.watching import ObjectWatch

PAGE: Final = 500
"""Objects per page, as in kubectl and client-go."""
LARGEST_PAGE: Final = 4 * 1024 * 1024
"""A larger page is requested again with fewer objects, to bound memory use."""
_FEWER: Final = 8
_JSON: Final = "application/json"
_APPLY: Final = "application/apply-patch+yaml"
_MERGE: Final = "application/merge-patch+json"
_GONE: Final = 410
_UNAUTHORIZED: Final = 401
_FORBIDDEN: Final = 403
_NOT_FOUND: Final = 404
_CONFLICT: Final = 409
_FAILED: Final = 400
_SHOWN: Final = 400
_HINTS: Final = {
    _UNAUTHORIZED: NOT_ACCEPTED,
    _FORBIDDEN: "grant that user the permissions in drkit/cluster/rbac.yaml",
}


class HttpApi:
    """A thread-safe client for one API server."""

    def __init__(self, transport: Transport | Tunnel) -> None:
        self._transport = transport

    @property
    def server(self) -> str:
        return self._transport.server

    def connection(self) -> Connection:
        """Return the address and credentials for opening a streaming connection."""
        return self._transport.connection()

    def get(self, path: str) -> Object:
        return self._ask(path)

    def discover(self) -> Discovery:
        resources: list[Resource] = []
        failed: dict[str, str] = {}
        for root in ("/api", "/apis"):
            document = self._ask(root, accept=discovery.ACCEPT)
            try:
                if document.get("kind") == discovery.AGGREGATED:
                    fresh, unresolved = discovery.aggregated(document)
                    resources += fresh
                else:
                    unresolved = discovery.versions(document)
            except (TypeError, KeyError, AttributeError):
                self._malformed(root)
            resources += self._kinds(unresolved, failed)
        return Discovery(discovery.one_version_each(resources), failed)

    def _kinds(self, group_versions: list[str], failed: dict[str, str]) -> list[Resource]:
        """Query each group version for its resource types, and record errors in ``failed``."""
        resources: list[Resource] = []
        for name, root in zip(group_versions, discovery.roots(group_versions), strict=True):
            try:
                resources += discovery.kinds(self._ask(root, patient=False))
            except KubeRefused as error:
                failed[name] = error.message
            except (TypeError, KeyError, AttributeError):
                failed[name] = "its discovery document is malformed"
        return resources

    def pages(self, path: str, *, selector: str = "") -> Iterator[Object]:
        query = {"labelSelector": selector} if selector else {}
        token, limit = "", PAGE
        while True:
            page, limit = self._page(path, query | ({"continue": token} if token else {}), limit)
            metadata, items = page.get("metadata"), page.get("items")
            if not isinstance(metadata, dict) or not _are_objects(items):
                self._malformed(path)
            page["items"] = items or []
            yield page
            next_token = metadata.get("continue") or ""
            if next_token and next_token == token:
                self._malformed(path)  # a repeated token would loop forever
            token = next_token
            if not token:
                return

    def _page(self, path: str, query: Mapping[str, str], limit: int) -> tuple[Object, int]:
        """Return one page and the limit to use for the next."""
        while limit > 1:
            try:
                return self._ask(f"{path}?{urlencode({**query, 'limit': limit})}", largest=LARGEST_PAGE), limit
            except TooLarge:
                limit = max(1, limit // _FEWER)
        # No page size limit here: one object may exceed it, and some servers do not support pagination.
        return self._ask(f"{path}?{urlencode({**query, 'limit': 1})}"), 1

    @contextmanager
    def watch(self, path: str, version: str) -> Iterator[ObjectWatch]:
        try:
            with opened(self.connection(), path, version, self._transport.limits) as stream:
                yield stream
        except Refusal as error:
            self._object(path, Answer(error.status, error.kind, error.body))
            self._malformed(path)

    def create(self, path: str, obj: Object) -> Object:
        return self._change("POST", path, {"fieldManager": FIELD_MANAGER}, _JSON, json.dumps(obj).encode())

    def apply(
        self, path: str, obj: Object, *, dry_run: bool, take_over: bool = True, manager: str = FIELD_MANAGER
    ) -> Object:
        query = {"fieldManager": manager} | ({"force": "true"} if take_over else {})
        query |= {"dryRun": "All"} if dry_run else {}
        # The server uses a YAML parser, which would treat U+0085 in a JSON string as a line break.
        return self._change("PATCH", path, query, _APPLY, emit(obj).encode())

    def patch(self, path: str, patch: Object) -> Object:
        return self._change("PATCH", path, {"fieldManager": FIELD_MANAGER}, _MERGE, json.dumps(patch).encode())

    def delete(self, path: str, *, uid: str = "", orphan: bool = False, grace: int | None = None) -> bool:
        options: Object = {"kind": "DeleteOptions", "apiVersion": "v1"}
        options["propagationPolicy"] = "Orphan" if orphan else "Background"
        if grace is not None:
            options["gracePeriodSeconds"] = grace
        if uid:
            options["preconditions"] = {"uid": uid}
        try:
            self._change("DELETE", path, {}, _JSON, json.dumps(options).encode())
        except KubeRefused as error:
            if error.status == _NOT_FOUND or (uid and error.status == _CONFLICT):
                return False
            raise
        return True

    def evict(self, path: str, *, uid: str) -> bool:
        namespace, _, name = path.partition("/namespaces/")[2].split("/")
        eviction = {
            "kind": "Eviction",
            "apiVersion": "policy/v1",
            "metadata": {"name": unquote(name), "namespace": unquote(namespace)},
            "deleteOptions": {"preconditions": {"uid": uid}},
        }
        try:
            self._change("POST", f"{path}/eviction", {}, _JSON, json.dumps(eviction).encode(), patient=False)
        except KubeRefused as error:
            if error.status in {_NOT_FOUND, _CONFLICT}:
                return False
            raise
        return True

    def _change(
        self, method: str, path: str, query: Mapping[str, str], kind: str, body: bytes, *, patient: bool = True
    ) -> Object:
        """Send a write request, which must be safe to repeat."""
        target = f"{path}?{urlencode(query)}" if query else path
        headers = {"Accept": _JSON, "Content-Type": kind}
        try:
            response = self._transport.request(method, target, headers=headers, body=body, patient=patient)
        except TooLarge:
            raise self._too_large(path) from None
        return self._object(path, response)

    def execute(
        self, namespace: str, pod: str, container: str, argv: Sequence[str], *, stdin: bool = False
    ) -> AbstractContextManager[PodExecution]:
        return execute(self.connection(), namespace, pod, container, argv, stdin=stdin)

    def _ask(self, path: str, *, accept: str = _JSON, largest: int = LARGEST_BYTES, patient: bool = True) -> Object:
        try:
            response = self._transport.request(
                "GET", path, headers={"Accept": accept, "Accept-Encoding": "gzip"}, largest=largest, patient=patient
            )
        except TooLarge:
            if largest < LARGEST_BYTES:
                raise
            raise self._too_large(path) from None
        return self._object(path, response)

    def _object(self, path: str, answer: Answer) -> Object:
        try:
            document: Any = json.loads(answer.body, parse_constant=_no_number)
        except (ValueError, RecursionError):
            document = None
        if answer.status >= _FAILED:
            raise self._refused(path, answer, document)
        if answer.status >= 300 or not isinstance(document, dict):  # noqa: PLR2004 - HTTP redirects
            self._malformed(path)
        return document

    def _refused(self, path: str, answer: Answer, found: Any) -> KubeRefused:
        message = found.get("message") if isinstance(found, dict) else None
        reason = message if isinstance(message, str) and message else answer.body[:_SHOWN].decode(errors="replace")
        reason = " ".join(reason.split())[:_SHOWN]
        error_type = KubeExpired if answer.status == _GONE else KubeRefused
        resource_path = path.partition("?")[0]
        return error_type(
            answer.status,
            f"the API at {self.server} returned {answer.status} for {resource_path}: {reason}",
            _HINTS.get(answer.status, ""),
            reason,
            _causes(found),
        )

    def _malformed(self, path: str) -> NoReturn:
        raise KubeUnreachable(
            f"{self.server} did not return a valid Kubernetes API response: {path.partition('?')[0]}",
            "check the server address in cluster.kubeconfig",
        )

    def _too_large(self, path: str) -> DrkitError:
        return KubeRefused(0, f"the API at {self.server} sent an oversized response for {path.partition('?')[0]}")


def _causes(found: Any) -> tuple[Cause, ...]:
    details = found.get("details") if isinstance(found, dict) else None
    causes = details.get("causes") if isinstance(details, dict) else None
    valid = [cause for cause in causes if isinstance(cause, dict)] if isinstance(causes, list) else []
    return tuple(Cause(*(str(cause.get(key) or "") for key in ("reason", "field", "message"))) for cause in valid)


def _are_objects(items: Any) -> bool:
    return items is None or (isinstance(items, list) and all(isinstance(item, dict) for item in items))


def _no_number(text: str) -> NoReturn:
    raise ValueError(text)  # Python accepts NaN and Infinity, but JSON does not


def connect(access: Access, limits: Limits = POLITE) -> HttpApi:
    """Return a client that connects on first use."""
    return HttpApi(Transport(access, SystemClock(), limits=limits))

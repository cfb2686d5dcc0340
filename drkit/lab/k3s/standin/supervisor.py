"""The supervisor API, which serves CAs, bootstrap data and certificates to nodes that have the token."""

from __future__ import annotations

import base64
import binascii
import hmac
import json
import secrets
import ssl
import threading
import time
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Any

from . import agent, bootstrap, identity, log, nodepassword, paths, pki, snapshots
from .components import API_PORT, SUPERVISOR_PORT
from .kube import ApiError
from .problem import Fatal

if TYPE_CHECKING:
    from collections.abc import Callable

    from .kube import Kube
    from .settings import Settings
    from .store import Store

_LONGEST_REQUEST = 65536


class Joining:
    """Recent join attempts. Listing etcd's members costs a process, so it is done only after one."""

    _LONG = 180.0

    def __init__(self) -> None:
        self._asked = time.monotonic()

    def note(self) -> None:
        """Record that another server has requested the member list."""
        self._asked = time.monotonic()

    def likely(self) -> bool:
        """Return whether a join attempt or this server's start lies within the window."""
        return time.monotonic() - self._asked < self._LONG


@dataclass(frozen=True)
class Cluster:
    """The state that request handlers need."""

    settings: Settings
    kube: Kube
    store: Store | None
    """This server's etcd member, or None for other datastores."""
    joining: Joining


@dataclass(frozen=True)
class Asking:
    """A parsed request."""

    cluster: Cluster
    headers: dict[str, str]
    body: bytes


class Refused(Exception):
    """An error response with an HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def subject_of(certificate: str, node: str, addresses: tuple[str, ...]) -> tuple[pki.Authority, pki.Subject] | None:
    """Return the CA and subject for a node's certificate file, or None if the file name is unknown."""
    subjects = {
        "client-kubelet.crt": (identity.CLIENT_CA, pki.Subject(f"system:node:{node}", ("system:nodes",))),
        "client-kube-proxy.crt": (identity.CLIENT_CA, pki.Subject("system:kube-proxy")),
        "client-k3s-controller.crt": (identity.CLIENT_CA, pki.Subject("system:k3s-controller")),
        "serving-kubelet.crt": (
            identity.SERVER_CA,
            pki.Subject(node, hosts=(node, "127.0.0.1", "localhost", *addresses), server=True, client=False),
        ),
    }
    return subjects.get(certificate)


def user_of(header: str, passwd: str) -> str:
    """Check a ``Basic`` header against ``cred/passwd``. Return the user, or an empty string."""
    try:
        name, _, password = base64.b64decode(header.removeprefix("Basic "), validate=True).decode().partition(":")
    except (binascii.Error, UnicodeDecodeError):
        return ""
    for line in passwd.splitlines():
        fields = line.split(",")
        if len(fields) > 1 and fields[1] == name and hmac.compare_digest(fields[0], password):
            return name
    return ""


def _authority(_: Asking) -> bytes:
    return identity.SERVER_CA.certificate.read_bytes()


def _client_authority(_: Asking) -> bytes:
    return identity.CLIENT_CA.certificate.read_bytes()


def _ping(_: Asking) -> bytes:
    return b"pong"


def _bundle(_: Asking) -> bytes:
    return bootstrap.dump(bootstrap.read_from_disk(paths.SERVER))


def _members(asking: Asking) -> bytes:
    if asking.cluster.store is None:
        raise Refused(404, "this server has no etcd")
    asking.cluster.joining.note()
    members = asking.cluster.store.members()
    return json.dumps(
        [{"number": member.number, "name": member.name, "peer": member.peer, "learner": member.learner} for member in members]
    ).encode()


def _snapshot(asking: Asking) -> bytes:
    if asking.cluster.store is None:
        raise Refused(400, "etcd datastore disabled")
    options, settings = json.loads(asking.body), asking.cluster.settings
    directory = options["dir"] or settings.etcd_snapshot_dir
    settings = replace(settings, etcd_snapshot_dir=directory, etcd_snapshot_compress=options["compress"])
    try:
        return snapshots.save(settings, agent.node_of(settings).name, options["name"]).name.encode()
    except (Fatal, OSError) as error:
        # k3s keeps the reason from the client: pkg/util/apierrors.go, SendErrorWithID.
        reference = f"etcd-snapshot error ID {secrets.randbelow(99999):05d}"
        log.error(f"{reference}: {error}")
        raise Refused(500, reference) from error


def _configuration(asking: Asking) -> bytes:
    settings = asking.cluster.settings
    return json.dumps(
        {
            "cluster-cidr": settings.cluster_cidr,
            "service-cidr": settings.service_cidr,
            "cluster-dns": settings.cluster_dns,
            "cluster-domain": settings.cluster_domain,
            "disable-network-policy": settings.disable_network_policy,
        }
    ).encode()


def _api_servers(asking: Asking) -> bytes:
    endpoints = asking.cluster.kube.get("/api/v1/namespaces/default/endpoints/kubernetes") or {}
    addresses = [entry["ip"] for subset in endpoints.get("subsets") or [] for entry in subset.get("addresses", [])]
    return json.dumps([f"{address}:{API_PORT}" for address in addresses]).encode()


def _certificate(asking: Asking, file: str) -> bytes:
    node = asking.headers.get("k3s-node-name", "")
    addresses = tuple(filter(None, asking.headers.get("k3s-node-ip", "").split(",")))
    profile = subject_of(file, node, addresses)
    if not node or profile is None:
        raise Refused(400, "node name not set, or no such certificate")
    if file.endswith("kubelet.crt"):
        try:
            accepted = nodepassword.ensure(asking.cluster.kube, node, asking.headers.get("k3s-node-password", ""))
        except ApiError as error:
            raise Refused(503, f"unable to verify password for node {node}: {error}") from error
        if not accepted:
            log.error(f"unable to verify password for node {node}: hash does not match")
            raise Refused(403, nodepassword.REJECTED)
    authority, subject = profile
    try:
        return pki.sign_request(authority, asking.body, subject)
    except ValueError as error:
        raise Refused(400, str(error)) from error


_ANYONE: dict[str, Callable[[Asking], bytes]] = {"/cacerts": _authority, "/ping": _ping}
_NODES: dict[str, Callable[[Asking], bytes]] = {
    "/v1-k3s/config": _configuration,
    "/v1-k3s/apiservers": _api_servers,
    "/v1-k3s/client-ca.crt": _client_authority,
}
_SERVERS: dict[str, Callable[[Asking], bytes]] = {
    "/v1-k3s/server-bootstrap": _bundle,
    "/db/info": _members,
    "/db/snapshot": _snapshot,
}
_CERTIFICATES = "/v1-k3s/certificates/"


def respond(path: str, asking: Asking, passwd: str) -> bytes:
    """Authorize and handle a request, and return the response body.

    Raises:
        SupervisorHttpError: the request is unauthorized or invalid.
    """
    if path in _ANYONE:
        return _ANYONE[path](asking)
    user = user_of(asking.headers.get("authorization", ""), passwd)
    if user not in {"node", "server"}:
        raise Refused(401, "Unauthorized")
    if path in _NODES:
        return _NODES[path](asking)
    if path.startswith(_CERTIFICATES):
        return _certificate(asking, path.removeprefix(_CERTIFICATES))
    if path not in _SERVERS:
        raise Refused(404, "not found")
    if user != "server":
        raise Refused(403, "Forbidden")
    return _SERVERS[path](asking)


def serve(cluster: Cluster) -> None:
    """Serve the supervisor API in a background thread."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._respond()

        def do_POST(self) -> None:
            self._respond()

        def _respond(self) -> None:
            size = min(int(self.headers.get("Content-Length") or 0), _LONGEST_REQUEST)
            headers = {name.lower(): value for name, value in self.headers.items()}
            request = Asking(cluster, headers, self.rfile.read(size))
            status, content = 200, b""
            try:
                content = respond(self.path, request, identity.PASSWD.read_text())
            except Refused as refusal:
                status, content = refusal.status, str(refusal).encode()
            except Exception as error:  # noqa: BLE001 - one failed request must not stop the server
                status, content = 503, str(error).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the name is the base class's
            """Suppress the access log, because every node polls."""

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    stem = paths.TLS / "serving-kube-apiserver"
    context.load_cert_chain(f"{stem}.crt", f"{stem}.key")

    class Server(ThreadingHTTPServer):
        daemon_threads = True

        def finish_request(self, request: Any, client_address: Any) -> None:
            # Do the handshake in the request's thread, so that a silent client does not block others.
            request.settimeout(30.0)
            super().finish_request(context.wrap_socket(request, server_side=True), client_address)

        def handle_error(self, request: Any, client_address: Any) -> None:
            """Ignore broken connections, because clients retry."""

    server = Server(("", SUPERVISOR_PORT), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

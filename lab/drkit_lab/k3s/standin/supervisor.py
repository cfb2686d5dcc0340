"""The supervisor API, which serves CAs, bootstrap data and certificates to nodes that have the token.

There are three levels of access. Public routes need no login, so that a new node can fetch the CA. The user ``node``
gets what an agent needs. Only the user ``server`` gets the CAs' keys and reaches etcd.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import json
import secrets
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from . import agent, bootstrap, log, node_state, paths, pki, snapshots
from .api_clients import NodeApiClient, NodeApiError
from .components import API_PORT, SUPERVISOR_PORT
from .etcd_client import EtcdctlClient
from .log import FatalError
from .settings import StandInSettings

_MAX_REQUEST_BYTES = 65536


class JoinActivity:
    """The time of the last join attempt.

    Listing etcd's members starts a process, so the k3s server looks for learners only for a while after an attempt.
    """

    _WINDOW_SECONDS = 180.0

    def __init__(self) -> None:
        self._last_request_at = time.monotonic()

    def record(self) -> None:
        """Record that another server has requested the member list."""
        self._last_request_at = time.monotonic()

    def is_recent(self) -> bool:
        """Return whether a join attempt or this server's start lies within the window."""
        return time.monotonic() - self._last_request_at < self._WINDOW_SECONDS


@dataclass(frozen=True)
class SupervisorContext:
    """The state that request handlers need."""

    settings: StandInSettings
    kube: NodeApiClient
    store: EtcdctlClient | None
    """This server's etcd member, or None for other datastores."""
    joining: JoinActivity


@dataclass(frozen=True)
class SupervisorRequest:
    """A parsed request. The names of its headers are in lower case."""

    context: SupervisorContext
    headers: dict[str, str]
    body: bytes


class SupervisorHttpError(Exception):
    """An error response with an HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class CertificateProfile(NamedTuple):
    """The CA that signs one of a node's certificates, and the subject that the certificate gets."""

    authority: pki.SigningAuthority
    subject: pki.CertificateSubject


def certificate_profile(certificate: str, node: str, addresses: tuple[str, ...]) -> CertificateProfile | None:
    """Return the CA and subject for a node's certificate file, or None if the file name is unknown."""
    hosts = (node, "127.0.0.1", "localhost", *addresses)
    kubelet_server = pki.CertificateSubject(node, hosts=hosts, server=True, client=False)
    kubelet_client = pki.CertificateSubject(f"system:node:{node}", groups=("system:nodes",))

    profiles = {
        "client-kubelet.crt": CertificateProfile(pki.CLIENT_CA, kubelet_client),
        "client-kube-proxy.crt": CertificateProfile(pki.CLIENT_CA, pki.CertificateSubject("system:kube-proxy")),
        "client-k3s-controller.crt": CertificateProfile(pki.CLIENT_CA, pki.CertificateSubject("system:k3s-controller")),
        "serving-kubelet.crt": CertificateProfile(pki.SERVER_CA, kubelet_server),
    }
    return profiles.get(certificate)


def authenticate(header: str, passwd: str) -> str:
    """Check a ``Basic`` header against ``cred/passwd``. Return the user, or an empty string."""
    try:
        credentials = base64.b64decode(header.removeprefix("Basic "), validate=True).decode()
    except (binascii.Error, UnicodeDecodeError):
        return ""

    user, _, password = credentials.partition(":")
    for account in pki.parse_passwords(passwd):
        if account.user == user and hmac.compare_digest(account.password, password):
            return user

    return ""


def _authority(_: SupervisorRequest) -> bytes:
    return pki.SERVER_CA.certificate.read_bytes()


def _client_authority(_: SupervisorRequest) -> bytes:
    return pki.CLIENT_CA.certificate.read_bytes()


def _ping(_: SupervisorRequest) -> bytes:
    return b"pong"


def _bundle(_: SupervisorRequest) -> bytes:
    return bootstrap.dump(bootstrap.read_from_disk(paths.SERVER))


def _members(request: SupervisorRequest) -> bytes:
    if request.context.store is None:
        raise SupervisorHttpError(404, "this server has no etcd")

    request.context.joining.record()
    return json.dumps([asdict(member) for member in request.context.store.members()]).encode()


def _snapshot(request: SupervisorRequest) -> bytes:
    if request.context.store is None:
        raise SupervisorHttpError(400, "etcd datastore disabled")

    options = json.loads(request.body)
    settings = request.context.settings
    directory = options["dir"] or settings.etcd_snapshot_dir
    settings = replace(settings, etcd_snapshot_dir=directory, etcd_snapshot_compress=options["compress"])

    try:
        node = agent.detect_node(settings)
        snapshot = snapshots.save(settings, node.name, prefix=options["name"])
    except (FatalError, OSError) as error:
        # k3s hides the reason from the client: pkg/util/apierrors.go, SendErrorWithID.
        reference = f"etcd-snapshot error ID {secrets.randbelow(99999):05d}"
        log.error(f"{reference}: {error}")
        raise SupervisorHttpError(500, reference) from error

    return snapshot.name.encode()


def _configuration(request: SupervisorRequest) -> bytes:
    """Return the settings that an agent takes from the k3s server instead of from its own configuration."""
    settings = request.context.settings

    return json.dumps(
        {
            "cluster-cidr": settings.cluster_cidr,
            "service-cidr": settings.service_cidr,
            "cluster-dns": settings.cluster_dns,
            "cluster-domain": settings.cluster_domain,
            "disable-network-policy": settings.disable_network_policy,
            "flannel-backend": settings.flannel_backend,
        }
    ).encode()


def _api_servers(request: SupervisorRequest) -> bytes:
    endpoints = request.context.kube.get("/api/v1/namespaces/default/endpoints/kubernetes") or {}

    api_servers: list[str] = []
    for subset in endpoints.get("subsets") or []:
        api_servers += [f"{address['ip']}:{API_PORT}" for address in subset.get("addresses", [])]

    return json.dumps(api_servers).encode()


def _certificate(request: SupervisorRequest, file: str) -> bytes:
    """Sign the request in the body. The kubelet's certificates name the node, so they also need its password."""
    node = request.headers.get("k3s-node-name", "")
    addresses = tuple(address for address in request.headers.get("k3s-node-ip", "").split(",") if address)

    profile = certificate_profile(file, node, addresses)
    if not node or profile is None:
        raise SupervisorHttpError(400, "node name not set, or no such certificate")

    if file.endswith("kubelet.crt"):
        _require_node_password(request, node)

    try:
        return pki.sign_csr(profile.authority, request.body, profile.subject)
    except ValueError as error:
        raise SupervisorHttpError(400, str(error)) from error


def _require_node_password(request: SupervisorRequest, node: str) -> None:
    password = request.headers.get("k3s-node-password", "")
    try:
        accepted = node_state.register_or_verify_password(request.context.kube, node, password)
    except NodeApiError as error:
        raise SupervisorHttpError(503, f"unable to verify password for node {node}: {error}") from error

    if not accepted:
        log.error(f"unable to verify password for node {node}: hash does not match")
        raise SupervisorHttpError(403, node_state.PASSWORD_REJECTED)


_PUBLIC_ROUTES: dict[str, Callable[[SupervisorRequest], bytes]] = {"/cacerts": _authority, "/ping": _ping}
_NODE_ROUTES: dict[str, Callable[[SupervisorRequest], bytes]] = {
    "/v1-k3s/config": _configuration,
    "/v1-k3s/apiservers": _api_servers,
    "/v1-k3s/client-ca.crt": _client_authority,
}
_SERVER_ROUTES: dict[str, Callable[[SupervisorRequest], bytes]] = {
    "/v1-k3s/server-bootstrap": _bundle,
    "/db/info": _members,
    "/db/snapshot": _snapshot,
}
_CERTIFICATES = "/v1-k3s/certificates/"


def respond(path: str, request: SupervisorRequest, passwd: str) -> bytes:
    """Authorize and handle a request, and return the response body.

    Raises:
        SupervisorHttpError: the request is unauthorized or invalid.
    """
    if path in _PUBLIC_ROUTES:
        return _PUBLIC_ROUTES[path](request)

    user = authenticate(request.headers.get("authorization", ""), passwd)
    if user not in {"node", "server"}:
        raise SupervisorHttpError(401, "Unauthorized")

    if path in _NODE_ROUTES:
        return _NODE_ROUTES[path](request)
    if path.startswith(_CERTIFICATES):
        return _certificate(request, path.removeprefix(_CERTIFICATES))

    if path not in _SERVER_ROUTES:
        raise SupervisorHttpError(404, "not found")
    if user != "server":
        raise SupervisorHttpError(403, "Forbidden")
    return _SERVER_ROUTES[path](request)


def serve(context: SupervisorContext) -> None:
    """Serve the supervisor API in a background thread."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._respond()

        def do_POST(self) -> None:
            self._respond()

        def _respond(self) -> None:
            size = min(int(self.headers.get("Content-Length") or 0), _MAX_REQUEST_BYTES)
            headers = {name.lower(): value for name, value in self.headers.items()}
            request = SupervisorRequest(context, headers, self.rfile.read(size))

            try:
                status = 200
                content = respond(self.path, request, pki.PASSWD.read_text())
            except SupervisorHttpError as refusal:
                status = refusal.status
                content = str(refusal).encode()
            except Exception as error:  # noqa: BLE001 - one failed request must not stop the server
                status = 503
                content = str(error).encode()

            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the name is the base class's
            """Suppress the access log, because every node polls."""

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    stem = paths.TLS / "serving-kube-apiserver"
    tls.load_cert_chain(f"{stem}.crt", f"{stem}.key")

    class Server(ThreadingHTTPServer):
        daemon_threads = True

        def finish_request(self, request: Any, client_address: Any) -> None:
            # Do the handshake in the request's thread, so that a silent client does not block others.
            request.settimeout(30.0)
            super().finish_request(tls.wrap_socket(request, server_side=True), client_address)

        def handle_error(self, request: Any, client_address: Any) -> None:
            """Ignore broken connections, because clients retry."""

    server = Server(("", SUPERVISOR_PORT), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

"""Backup of external datastores, etcd and PostgreSQL, through a tunnel to a k3s server.

Both use the client certificate of k3s, whose key stays in memory. The etcd snapshot comes from the HTTP gateway
(``etcdserverpb.Maintenance/Snapshot``; Documentation/dev-guide/api_grpc_gateway.md), so the node needs no tools.

k3s uses PostgreSQL through kine, which emulates etcd with one table, ``kine``. That database is dumped like any other.

A *bootstrap key* is the entry with the cluster's CAs, named after a hash of the token that decrypts it. A backup fails
without the one for the k3s server's token, because it could not be restored.

A restore reaches the new datastore through the same tunnels: ``require_healthy_etcd`` and ``tunnel_to_postgresql``.
"""

from __future__ import annotations

import base64
import http.client
import json
import logging
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.datastore_type import K3sServerInspection, require_bootstrap_key
from drkit.cluster.sql.connection import Dsn, parse_dsn
from drkit.common.errors import ConfigurationError, SourceFailed
from drkit.common.process import tail
from drkit.common.streams import FilteredStream, background_stream, memory_file
from drkit.sources.interfaces.source import AnnotatedStream, SourceStream
from drkit.sources.k3s.datastore.embedded import UNKNOWN_SIZE, copy_etcd_snapshot
from drkit.sources.postgres import system_catalog
from drkit.sources.postgres.dsn_databases import DatabaseSource

_log = logging.getLogger(__name__)


_ETCD_TIMEOUT_SECONDS = 30.0
_MAX_LINE_BYTES = 16 * 1024 * 1024
"""etcd sends chunks of a few tens of kilobytes."""
_ENDPOINT_ERRORS = (OSError, http.client.HTTPException, ValueError, SourceFailed)

_POSTGRES_PORT = 5432
_KINE_DATABASE = "kubernetes"
"""kine's default (github.com/k3s-io/kine, pkg/drivers/pgsql)."""
_KINE_QUERY = """
select coalesce((select max(id) from {kine}), 0), coalesce((select string_agg(name, ' ' order by name) from (
    select distinct on (name) name, deleted from {kine} where name like '/bootstrap/%' order by name, id desc
) newest where deleted = 0), '')
"""


@contextmanager
def snapshot_external_etcd(node: Node, server: K3sServerInspection) -> Iterator[FilteredStream]:
    """Stream a snapshot from the first healthy etcd endpoint.

    Raises:
        SourceFailed: no endpoint is healthy.
    """
    with ExitStack() as stack:
        connection, response = _request_from_first_healthy(stack, node, server.settings)

        def transfer(write: Callable[[bytes], None]) -> dict[str, Any]:
            return copy_etcd_snapshot(_BlobReader(response), write, UNKNOWN_SIZE, server)

        with background_stream(transfer, lambda: _abort(connection)) as stream:
            yield stream


def _request_from_first_healthy(
    stack: ExitStack, node: Node, settings: K3sSettings
) -> tuple[_TunneledConnection, http.client.HTTPResponse]:
    """Request a snapshot from one endpoint after another. Only the successful connection stays open, in ``stack``."""
    context = _tls_context(node, settings)
    failures = []

    for number, endpoint in enumerate(settings.endpoint.split(","), start=1):
        try:
            with ExitStack() as attempt:
                connection = attempt.enter_context(_connect_etcd(node, endpoint.strip(), context))
                response = _request_snapshot(connection)
                stack.enter_context(attempt.pop_all())
        except _ENDPOINT_ERRORS as error:
            _log.info("skipping etcd endpoint %d of %s after %s", number, node.name, type(error).__name__)
            failures.append(f"{_host(endpoint)}: {error}")
        else:
            return connection, response

    raise SourceFailed("no etcd endpoint is healthy: " + "; ".join(failures), "check the etcd logs")


def require_healthy_etcd(node: Node, settings: K3sSettings) -> None:
    """Raise ``SourceFailed`` unless every endpoint is healthy, as seen by a k3s server with its own certificate."""
    context = _tls_context(node, settings)
    for endpoint in settings.endpoint.split(","):
        try:
            with _connect_etcd(node, endpoint, context) as connection:
                _check_health(connection)
        except _ENDPOINT_ERRORS as error:
            raise SourceFailed(f"{_host(endpoint)}: {error}") from error


def _host(endpoint: str) -> str:
    """Return host and port for a message, without any credentials in the URL."""
    parts = urlsplit(endpoint)
    return f"{parts.hostname}:{parts.port or ''}"


def _tls_context(node: Node, settings: K3sSettings) -> ssl.SSLContext | None:
    """Return a context with the CA and client certificate of k3s, or None for plain HTTP."""
    if not settings.endpoint.startswith("https:"):
        return None

    authority = _read_pem(node, settings.cafile).decode(errors="replace") if settings.cafile else None
    context = ssl.create_default_context(cadata=authority)
    # Certificates of a private CA often omit extensions that Python 3.13 requires by default.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT

    if settings.certfile and settings.keyfile:
        pem = _read_pem(node, settings.certfile) + b"\n" + _read_pem(node, settings.keyfile)
        try:
            with memory_file(pem) as path:
                context.load_cert_chain(path)
        except ssl.SSLError as error:
            raise SourceFailed(f"{node.name}: {settings.certfile} and {settings.keyfile}: {error.reason}") from error

    return context


def _read_pem(node: Node, path: str) -> bytes:
    content = node.read(path)
    if content is None:
        raise SourceFailed(f"{node.name}: {path} not found, but the k3s datastore settings refer to it")
    return content


class _TunneledConnection(http.client.HTTPConnection):
    """An HTTP connection to ``host`` through a forwarded local port."""

    def __init__(self, host: str, tunnel: tuple[str, int], context: ssl.SSLContext | None) -> None:
        super().__init__(host, timeout=_ETCD_TIMEOUT_SECONDS)
        self._tunnel = tunnel
        self._context = context

    def connect(self) -> None:
        plain = socket.create_connection(self._tunnel, self.timeout)
        if self._context is None:
            self.sock = plain
        else:
            self.sock = self._context.wrap_socket(plain, server_hostname=self.host)


@contextmanager
def _connect_etcd(node: Node, endpoint: str, context: ssl.SSLContext | None) -> Iterator[_TunneledConnection]:
    parts = urlsplit(endpoint)
    if parts.hostname is None:
        raise SourceFailed("not an address")

    default_port = http.client.HTTPS_PORT if parts.scheme == "https" else http.client.HTTP_PORT
    with node.forward(parts.hostname, parts.port or default_port, private=True) as tunnel:
        connection = _TunneledConnection(parts.hostname, tunnel, context)
        try:
            yield connection
        finally:
            connection.close()


def _check_health(connection: _TunneledConnection) -> None:
    connection.request("GET", "/health")
    health = connection.getresponse()
    body = health.read(_MAX_LINE_BYTES).decode(errors="replace")

    if health.status != http.client.OK or json.loads(body).get("health") not in {"true", True}:
        raise SourceFailed(f"etcd is not healthy: {body.strip()[:200]}")


def _request_snapshot(connection: _TunneledConnection) -> http.client.HTTPResponse:
    _check_health(connection)

    connection.request("POST", "/v3/maintenance/snapshot", body=b"{}", headers={"Content-Type": "application/json"})
    response = connection.getresponse()
    if response.status != http.client.OK:
        raise SourceFailed(f"etcd refused a snapshot: {response.status} {response.read(1000).decode(errors='replace')}")

    return response


def _abort(connection: _TunneledConnection) -> None:
    """Unblock the thread that reads the response."""
    if connection.sock is not None:
        with suppress(OSError):  # already closed
            connection.sock.shutdown(socket.SHUT_RDWR)


class _BlobReader:
    """A decoder for response lines: ``{"result": {"remaining_bytes": "…", "blob": "<base64>"}}``."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self._response = response
        self._pending = b""
        self._remaining = UNKNOWN_SIZE
        """The bytes that etcd has yet to send. The snapshot is complete only if this has reached 0."""

    def read(self, size: int) -> bytes:
        while not self._pending:
            try:
                line = self._response.readline(_MAX_LINE_BYTES)
            except (OSError, http.client.HTTPException) as error:
                raise SourceFailed(f"etcd stopped in the middle of the snapshot: {error!r}") from error

            if not line:
                if self._remaining:
                    raise SourceFailed("etcd stopped in the middle of the snapshot")
                return b""

            self._pending = self._decode_blob(line)

        block = self._pending[:size]
        self._pending = self._pending[size:]
        return block

    def _decode_blob(self, line: bytes) -> bytes:
        try:
            document = json.loads(line)
            result = document["result"]
            self._remaining = int(result.get("remaining_bytes", 0))
            return base64.b64decode(result.get("blob", ""), validate=True)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise SourceFailed(f"etcd did not send a snapshot: {line[:200].decode(errors='replace')}") from error


@contextmanager
def dump_postgresql(node: Node, server: K3sServerInspection, bin_dirs: tuple[Path, ...]) -> Iterator[SourceStream]:
    """Stream a dump of kine's PostgreSQL database, connecting through ``node``.

    Raises:
        SourceFailed: the database cannot be reached or dumped, or belongs to another cluster.
    """
    with ExitStack() as stack:
        dsn = tunnel_to_postgresql(stack, node, server.settings)
        revision, bootstrap_keys = _query_kine(dsn)
        require_bootstrap_key(bootstrap_keys, server)

        source = DatabaseSource("datastore", dsn, content_checksums=False, bin_dirs=bin_dirs)
        stream = stack.enter_context(source.open())
        yield AnnotatedStream(stream, {"revision": revision, "bootstrap": list(bootstrap_keys)})


def tunnel_to_postgresql(stack: ExitStack, node: Node, settings: K3sSettings) -> Dsn:
    """Return a DSN that reaches the datastore through ``node``, valid until ``stack`` is closed.

    Raises:
        SourceFailed: the endpoint is not a PostgreSQL connection string, or the node is unreachable.
    """
    endpoint = _with_certificates(stack, node, settings, _parse_endpoint(settings))
    *earlier_hosts, last_host = _split_hosts(endpoint)

    for host in earlier_hosts:
        dsn = _with_tunnel(stack, node, host)
        if _accepts_connection(dsn):
            return dsn

    # The last host is not tested. If it is down too, the caller's own connection reports the reason.
    return _with_tunnel(stack, node, last_host)


def _split_hosts(dsn: Dsn) -> list[Dsn]:
    """Return one DSN per host, in libpq's order.

    libpq cannot fail over by itself here: a forwarded port accepts connections even if its host is down.
    """
    lists = {key: dsn.parameters[key].split(",") for key in ("host", "hostaddr", "port") if key in dsn.parameters}
    shared_parameters = {key: value for key, value in dsn.parameters.items() if key not in lists}
    host_count = max(map(len, lists.values()), default=1)

    hosts = []
    for index in range(host_count):
        parameters = dict(shared_parameters)
        for key, values in lists.items():
            # A single port applies to every host, and an empty value stands for the default.
            if value := values[index % len(values)]:
                parameters[key] = value

        hosts.append(replace(dsn, parameters=parameters))

    return hosts


def _accepts_connection(dsn: Dsn) -> bool:
    """Return whether a host is up and satisfies ``target_session_attrs``."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    try:
        dsn.connect().close()
    except psycopg.OperationalError:
        return False

    return True


def _parse_endpoint(settings: K3sSettings) -> Dsn:
    try:
        dsn = parse_dsn(settings.endpoint, "datastore-endpoint")
    except ConfigurationError as error:
        raise SourceFailed(f"{error.message}, or with parameters that libpq does not know") from None

    return dsn if "dbname" in dsn.parameters else dsn.with_database(_KINE_DATABASE)


def _with_certificates(stack: ExitStack, node: Node, settings: K3sSettings, dsn: Dsn) -> Dsn:
    """Copy the certificates of k3s from the node into memory and point the DSN at them."""
    paths = {"sslrootcert": settings.cafile, "sslcert": settings.certfile, "sslkey": settings.keyfile}
    parameters = dict(dsn.parameters)

    for parameter, configured in paths.items():
        if path := configured or parameters.get(parameter):
            local_path = stack.enter_context(memory_file(_read_pem(node, path)))
            parameters[parameter] = str(local_path)

    return replace(dsn, parameters=parameters)


def _with_tunnel(stack: ExitStack, node: Node, dsn: Dsn) -> Dsn:
    """Route the DSN through the node. ``host`` is unchanged, for certificates and password files."""
    host = dsn.parameters.get("host", "localhost")
    port = int(dsn.parameters.get("port", _POSTGRES_PORT))
    remote_address = dsn.parameters.get("hostaddr", host)

    # If drkit runs on the node itself, no port is forwarded and the address comes back unchanged.
    address, local_port = stack.enter_context(node.forward(remote_address, port, private=True))
    if (address, local_port) == (host, port) or address != "127.0.0.1":
        return dsn

    tunnel = {"host": host, "hostaddr": address, "port": str(local_port)}
    return replace(dsn, parameters={**dsn.parameters, **tunnel})


def _query_kine(dsn: Dsn) -> tuple[int, tuple[str, ...]]:
    """Return the newest revision and the bootstrap keys. The dump starts later, so its revision may be higher."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    try:
        with dsn.connect() as connection:
            table = system_catalog.find_table(connection, "kine") or "kine"
            row = connection.execute(_KINE_QUERY.format(kine=table)).fetchone()
    except psycopg.Error as error:
        raise SourceFailed(
            f"{dsn.display_name}: {tail(str(error))}", "check that the database has the table kine"
        ) from error

    assert row is not None  # noqa: S101 - a query without a table has one row
    revision, bootstrap_keys = row

    return int(revision), tuple(str(bootstrap_keys).split())

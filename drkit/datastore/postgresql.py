"""External PostgreSQL, as k3s's kine uses it: dumped as any database is, through the network of a server."""

from __future__ import annotations

import os
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from drkit.datastore.embedded import see_identity
from drkit.errors import ConfigurationError, SourceFailed
from drkit.postgres import catalog
from drkit.postgres.connection import parse
from drkit.process import tail
from drkit.sources.database import DatabaseSource

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.cluster.k3s import Settings
    from drkit.cluster.node import Node
    from drkit.datastore.look import Seen
    from drkit.postgres.connection import Dsn
    from drkit.sources.port import SourceStream

_PORT = 5432
_DATABASE = "kubernetes"
"""kine's default (github.com/k3s-io/kine, pkg/drivers/pgsql)."""
_QUERY = """
select coalesce((select max(id) from {kine}), 0), coalesce((select string_agg(name, ' ' order by name) from (
    select distinct on (name) name, deleted from {kine} where name like '/bootstrap/%' order by name, id desc
) newest where deleted = 0), '')
"""


@contextmanager
def dumped(node: Node, seen: Seen, bin_dirs: tuple[Path, ...]) -> Iterator[SourceStream]:
    """Stream a dump of kine's PostgreSQL database, connecting through ``node``.

    Raises:
        SourceFailed: the database cannot be reached or dumped, or belongs to another cluster.
    """
    with ExitStack() as stack:
        dsn = reached(stack, node, seen.settings)
        revision, bootstrap_keys = _ask(dsn)
        see_identity(bootstrap_keys, seen)
        source = DatabaseSource("datastore", dsn, content_proofs=False, staging=None, bin_dirs=bin_dirs)
        stream = stack.enter_context(source.open())
        yield _Dump(stream, {"revision": revision, "bootstrap": list(bootstrap_keys)})


def reached(stack: ExitStack, node: Node, settings: Settings) -> Dsn:
    """Return a DSN that reaches the datastore through ``node``, valid until ``stack`` is closed.

    Raises:
        SourceFailed: the endpoint is not a PostgreSQL connection string, or the node is unreachable.
    """
    *others, last = _hosts(_certified(stack, node, settings, _dsn(settings)))
    for host in others:
        dsn = _through(stack, node, host)
        if _lets_in(dsn):
            return dsn
    return _through(stack, node, last)


def _hosts(dsn: Dsn) -> list[Dsn]:
    """Return one DSN per host, in libpq's order.

    libpq cannot fail over by itself here: a forwarded port accepts connections even if its host is down.
    """
    lists = {key: dsn.parameters[key].split(",") for key in ("host", "hostaddr", "port") if key in dsn.parameters}
    rest = {key: value for key, value in dsn.parameters.items() if key not in lists}
    return [
        replace(dsn, parameters={**rest, **{key: values[i % len(values)] for key, values in lists.items() if values[i % len(values)]}})
        for i in range(max(map(len, lists.values()), default=1))
    ]


def _lets_in(dsn: Dsn) -> bool:
    """Return whether a host is up and satisfies ``target_session_attrs``."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    try:
        dsn.connect().close()
    except psycopg.OperationalError:
        return False
    return True


def _dsn(settings: Settings) -> Dsn:
    try:
        dsn = parse(settings.endpoint, "datastore-endpoint")
    except ConfigurationError as error:
        raise SourceFailed(f"{error.message}, or with parameters that libpq does not know") from None
    return dsn if "dbname" in dsn.parameters else dsn.with_database(_DATABASE)


def _certified(stack: ExitStack, node: Node, settings: Settings, dsn: Dsn) -> Dsn:
    """Copy the certificates of k3s from the node into memory and point the DSN at them."""
    paths = {"sslrootcert": settings.cafile, "sslcert": settings.certfile, "sslkey": settings.keyfile}
    parameters = dict(dsn.parameters)
    for parameter, path in paths.items():
        path = path or parameters.get(parameter, "")  # noqa: PLW2901 - falls back to the DSN
        if not path:
            continue
        content = node.read(path)
        if content is None:
            raise SourceFailed(f"{node.name}: {path} not found, but the k3s datastore settings refer to it")
        memfd = os.memfd_create("datastore")
        stack.callback(os.close, memfd)
        os.fchmod(memfd, 0o600)
        os.write(memfd, content)
        # Not /proc/self: pg_dump opens the file too.
        parameters[parameter] = f"/proc/{os.getpid()}/fd/{memfd}"
    return replace(dsn, parameters=parameters)


def _through(stack: ExitStack, node: Node, dsn: Dsn) -> Dsn:
    """Route the DSN through the node. ``host`` is unchanged, for certificates and password files."""
    host, port = dsn.parameters.get("host", "localhost"), int(dsn.parameters.get("port", _PORT))
    address, local_port = stack.enter_context(node.forward(dsn.parameters.get("hostaddr", host), port, private=True))
    if (address, local_port) == (host, port):
        return dsn
    tunnel = {"host": host, "hostaddr": "127.0.0.1", "port": str(local_port)} if address == "127.0.0.1" else {}
    return replace(dsn, parameters={**dsn.parameters, **tunnel})


def _ask(dsn: Dsn) -> tuple[int, tuple[str, ...]]:
    """Return the newest revision, a lower bound for that of the dump, and the bootstrap keys."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    try:
        with dsn.connect() as connection:
            table = catalog.find_table(connection, "kine") or "kine"
            row = connection.execute(_QUERY.format(kine=table)).fetchone()
    except psycopg.Error as error:
        raise SourceFailed(f"{dsn.shown}: {tail(str(error))}", "check that the database has the table kine") from error
    assert row is not None  # noqa: S101 - a query without a table has one row
    return int(row[0]), tuple(str(row[1]).split())


@dataclass(frozen=True)
class _Dump:
    stream: SourceStream
    facts: dict[str, Any]

    def fileno(self) -> int:
        return self.stream.fileno()

    def finish(self) -> None:
        self.stream.finish()

    def details(self) -> dict[str, Any]:
        return {**self.stream.details(), **self.facts}

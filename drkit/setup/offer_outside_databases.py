"""The step of ``drkit init`` that offers a backup of each PostgreSQL outside the cluster whose URL a workload has.

The workload may be hacked, and a connection string can make libpq read this machine's files. So drkit takes only the
address and the login from it, and connects only after the user has agreed.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import parse_qsl, urlencode

import psycopg
from psycopg.conninfo import make_conninfo

from drkit.backup.recovery_key.risk_record import accepted_risks, outside_risk
from drkit.cluster.sql.connection import Dsn, parse_dsn
from drkit.common.errors import ConfigurationError
from drkit.common.findings import Finding
from drkit.common.text_format import printable
from drkit.config import loader
from drkit.config.model import Config
from drkit.config.sections import DsnDatabase
from drkit.setup.complete_config import store_secret
from drkit.setup.config_file import dsn_file
from drkit.setup.dialog import Dialog
from drkit.setup.step_outcomes import attempt
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.inventory.external_data import OutsidePostgres, PodSettings, find_outside_postgres
from drkit.sources.inventory.run import current_inventory
from drkit.sources.postgres.dsn_databases import read_dsn, through_node
from drkit.vault.points.archive_names import slug

_SUBJECT = "databases"
_SAFE_PARAMETERS = frozenset({"user", "password", "sslmode"})


def offer_outside_databases(file: Path, dialog: Dialog) -> Iterator[Finding]:
    """Ask about each database that is neither backed up nor an accepted risk. One that fails does not stop the rest."""
    return attempt(_SUBJECT, _offer_all(file, dialog))


def _offer_all(file: Path, dialog: Dialog) -> Iterator[Finding]:
    config = loader.load_config(file)
    if not dialog.interactive or config.cluster.kubeconfig is None:
        return

    discovery = start_discovery(config)
    storage = current_inventory(discovery).storage
    settings = PodSettings(discovery.require_api("finding databases"), storage.namespaces)

    accepted = accepted_risks(config.cluster.name).read()
    decided = set(_configured_databases(config))

    for found in find_outside_postgres(settings, storage):
        dsn = _read_login(found)
        if dsn is None or _identity(dsn) in decided or outside_risk(found.namespace, found.host) in accepted:
            continue
        decided.add(_identity(dsn))

        place = printable(dsn.display_name)
        if dialog.confirm(f"{found.namespace} uses {place}, outside the cluster. Back it up, with that login?"):
            yield from attempt(_SUBJECT, _add_database(file, f"{found.namespace}-{slug(dsn.database)}", dsn))


def _configured_databases(config: Config) -> Iterator[tuple[str, ...]]:
    for entry in config.databases:
        if isinstance(entry, DsnDatabase):
            with suppress(ConfigurationError):  # its backup reports that
                yield _identity(read_dsn(entry, config))


def _identity(dsn: Dsn) -> tuple[str, ...]:
    return dsn.parameters.get("host", ""), dsn.parameters.get("port", "5432"), dsn.database


def _read_login(found: OutsidePostgres) -> Dsn | None:
    """Return the harmless part of a URL. Frameworks add parameters that libpq does not know, such as ``schema``."""
    base, _, query = found.url.partition("?")
    parameters = urlencode([(key, value) for key, value in parse_qsl(query) if key in _SAFE_PARAMETERS])

    try:
        dsn = parse_dsn(f"{base}?{parameters}", _SUBJECT)
    except ConfigurationError:
        return None

    # The URL may name a Service, which only pods can resolve. Without a password, libpq would use the user's own.
    return Dsn({**dsn.parameters, "host": found.host}, dsn.password) if dsn.password else None


def _add_database(file: Path, name: str, dsn: Dsn) -> Iterator[str]:
    config = loader.load_config(file)
    if any(isinstance(entry, DsnDatabase) and entry.name == name for entry in config.databases):
        name = f"{name}-{slug(dsn.parameters['host'])}"

    needs_node = _choose_route(dsn, config)

    stored = store_secret(file, dsn_file(name), make_conninfo(password=dsn.password, **dsn.parameters))
    entry = {"name": name, "dsn": stored, **({"through_node": True} if needs_node else {})}
    loader.append_database(file, entry)

    yield f"added: database/{name}, through a node" if needs_node else f"added: database/{name}"


def _choose_route(dsn: Dsn, config: Config) -> bool:
    """Return whether drkit connects through a node, or raise ``ConfigurationError`` if no route works.

    A private address may be another machine where drkit runs, which must not get the password.
    """
    failure = ""
    for needs_node in (False, True) if _is_public(dsn.parameters["host"]) else (True,):
        try:
            (through_node(dsn, config) if needs_node else dsn).connect().close()
        except psycopg.Error as error:
            failure = str(error)
        else:
            return needs_node

    hint = "give drkit a connection string that works: DATABASE_URL=… drkit init --database NAME"
    raise ConfigurationError(printable(f"cannot connect to {dsn.display_name}: {failure}"), hint)


def _is_public(host: str) -> bool:
    try:
        candidates = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return False

    return all(ip_address(address[0]).is_global for *_, address in candidates)

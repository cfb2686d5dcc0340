"""The temporary database and role that SQL probes use.

Each drill generates a password that only this process and the prober know. The server receives a SCRAM verifier.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import secrets
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster import cnpg
from drkit.cluster.server import InPod
from drkit.drill.probes.ledger import DATABASE, SETUP
from drkit.errors import SourceFailed
from drkit.masking import register
from drkit.postgres.session import StatementFailed

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.cnpg import PostgresCluster
    from drkit.cluster.kube import Kube
    from drkit.postgres.session import OwnSession

ROLE = "drkit_drill"
"""The owner of the probe database. Backups exclude this name."""
_ITERATIONS = 4096
_SALT_BYTES = 16
_MAINTENANCE = "postgres"
_LOOK_SECONDS = 1.0
_LEFT = f"""select from pg_catalog.pg_database where datname = '{DATABASE}'
 union all select from pg_catalog.pg_roles where rolname = '{ROLE}'"""  # noqa: S608 - constants


def make(kube: Kube, cluster: PostgresCluster) -> str:
    """Create the database, role and table, replacing leftovers, and return the role's password.

    Raises:
        SourceFailed: the cluster has no primary, or a statement failed.
    """
    password = secrets.token_urlsafe(24)
    register(password)
    with _session(kube, cluster, _MAINTENANCE) as session:
        _drop(session)
        session.execute(f"create role {ROLE} login password '{verifier(password, os.urandom(_SALT_BYTES))}'")
        session.execute(f"create database {DATABASE} owner {ROLE}")
    with _session(kube, cluster, DATABASE) as session:
        session.execute(f"set role {ROLE}")
        for statement in SETUP:
            session.execute(statement)
    return password


def drop(kube: Kube, cluster: PostgresCluster) -> None:
    """Drop the database and role if they exist.

    Raises:
        SourceFailed: the cluster has no primary, or a statement failed.
    """
    with _session(kube, cluster, _MAINTENANCE) as session:
        _drop(session)


def clear(kube: Kube) -> list[str]:
    """Drop leftover probe databases in all clusters that have a primary, and describe what was done.

    Raises:
        SourceFailed: a statement failed.
    """
    messages = []
    for cluster in cnpg.clusters(kube):
        if isinstance(cnpg.primary_now(kube, cluster), str):
            continue
        with _session(kube, cluster, _MAINTENANCE) as session:
            if session.execute(_LEFT).fetchone() is not None:
                _drop(session)
                messages.append(f"{cluster}: the drill's database and role were dropped")
    return messages


def verifier(password: str, salt: bytes) -> str:
    """Return the SCRAM verifier of a password in the format of ``rolpassword`` (RFC 5803)."""
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, _ITERATIONS)
    stored = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server = hmac.digest(salted, b"Server Key", "sha256")
    parts = (base64.b64encode(part).decode() for part in (salt, stored, server))
    return "SCRAM-SHA-256${}:{}${}:{}".format(_ITERATIONS, *parts)


def _drop(session: OwnSession) -> None:
    """Drop by constant names only, so that no input can select another database."""
    session.execute(f"drop database if exists {DATABASE} with (force)")
    session.execute(f"drop role if exists {ROLE}")


@contextmanager
def _session(kube: Kube, cluster: PostgresCluster, database: str) -> Iterator[OwnSession]:
    """Open a superuser session on the primary, waiting until it accepts writes after a failover."""
    session = _primary(kube, cluster, database)
    try:
        yield session
    except StatementFailed as error:
        raise SourceFailed(f"{cluster}: the drill's database: {error}") from error
    finally:
        session.close()


def _primary(kube: Kube, cluster: PostgresCluster, database: str) -> OwnSession:
    deadline = time.monotonic() + cnpg.WAIT_SECONDS
    while True:
        instance = cnpg.instance(kube, cluster, "primary")
        session = InPod(kube, cluster.namespace, instance.pod, database).connect()
        try:
            row = session.execute("select pg_catalog.pg_is_in_recovery()").fetchone()
        except StatementFailed as error:
            session.close()
            raise SourceFailed(f"{cluster}: {error}") from error
        if row is not None and not row[0]:
            return session
        session.close()
        if time.monotonic() > deadline:
            raise SourceFailed(f"{cluster}: its primary {instance.pod} does not accept writes", "check kubectl get pods")
        process.pause(_LOOK_SECONDS)

"""The temporary database of the SQL probes: its creation, its table of writes, and reading that table back.

Each drill generates a password that only this process and the prober know. The server receives a SCRAM verifier.

Each row holds the drill's id, the probe's name and a number. There is deliberately no unique constraint: a write that a
pooler or client repeats must be visible.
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

from drkit.cluster import cnpg
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.redaction import register_secret
from drkit.drill.probes.write_ledger import DATABASE, SETUP_STATEMENTS
from drkit.postgres.pod_access import PodDatabase
from drkit.postgres.sql_session import StatementFailed

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.cnpg import PostgresCluster
    from drkit.cluster.kube.api import KubeClient
    from drkit.postgres.sql_session import ManagedSession


ROLE = "drkit_drill"
"""The owner of the probe database. Backups exclude this name."""
_ITERATIONS = 16
"""A random password of 192 bits needs no stretching. With the usual 4096, every login would stall the prober."""
_SALT_BYTES = 16
_MAINTENANCE_DATABASE = "postgres"
_POLL_SECONDS = 1.0
_LEFTOVERS_QUERY = f"""select from pg_catalog.pg_database where datname = '{DATABASE}'
 union all select from pg_catalog.pg_roles where rolname = '{ROLE}'"""  # noqa: S608 - constants


def create_database(kube: KubeClient, cluster: PostgresCluster) -> str:
    """Create the database, role and table, replacing leftovers, and return the role's password.

    Raises:
        SourceFailed: the cluster has no primary, or a statement failed.
    """
    password = secrets.token_urlsafe(24)
    register_secret(password)
    with _session(kube, cluster, _MAINTENANCE_DATABASE) as session:
        _drop(session)
        session.execute(f"create role {ROLE} login password '{scram_verifier(password, os.urandom(_SALT_BYTES))}'")
        session.execute(f"create database {DATABASE} owner {ROLE}")
    with _session(kube, cluster, DATABASE) as session:
        session.execute(f"set role {ROLE}")
        for statement in SETUP_STATEMENTS:
            session.execute(statement)
    return password


def drop_database(kube: KubeClient, cluster: PostgresCluster) -> None:
    """Drop the database and role if they exist.

    Raises:
        SourceFailed: the cluster has no primary, or a statement failed.
    """
    with _session(kube, cluster, _MAINTENANCE_DATABASE) as session:
        _drop(session)


def drop_leftovers(kube: KubeClient) -> list[str]:
    """Drop leftover probe databases in all clusters that have a primary, and describe what was done.

    Raises:
        SourceFailed: a statement failed.
    """
    messages = []
    for cluster in cnpg.list_clusters(kube):
        if isinstance(cnpg.current_primary(kube, cluster), str):
            continue
        with _session(kube, cluster, _MAINTENANCE_DATABASE) as session:
            if session.execute(_LEFTOVERS_QUERY).fetchone() is not None:
                _drop(session)
                messages.append(f"{cluster}: the drill's database and role were dropped")
    return messages


def scram_verifier(password: str, salt: bytes, iterations: int = _ITERATIONS) -> str:
    """Return the SCRAM verifier of a password in the format of ``rolpassword`` (RFC 5803)."""
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, iterations)
    stored = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server = hmac.digest(salted, b"Server Key", "sha256")
    parts = (base64.b64encode(part).decode() for part in (salt, stored, server))
    return "SCRAM-SHA-256${}:{}${}:{}".format(iterations, *parts)


def _drop(session: ManagedSession) -> None:
    """Drop by constant names only, so that no input can select another database."""
    session.execute(f"drop database if exists {DATABASE} with (force)")
    session.execute(f"drop role if exists {ROLE}")


@contextmanager
def _session(kube: KubeClient, cluster: PostgresCluster, database: str) -> Iterator[ManagedSession]:
    """Open a superuser session on the primary, waiting until it accepts writes after a failover."""
    session = _connect_to_primary(kube, cluster, database)
    try:
        yield session
    except StatementFailed as error:
        raise SourceFailed(f"{cluster}: the drill's database: {error}") from error
    finally:
        session.close()


def _connect_to_primary(kube: KubeClient, cluster: PostgresCluster, database: str) -> ManagedSession:
    deadline = time.monotonic() + cnpg.WAIT_SECONDS
    while True:
        instance = cnpg.wait_for_instance(kube, cluster, "primary")
        session = PodDatabase(kube, cluster.namespace, instance.pod, database).connect()
        try:
            row = session.execute("select pg_catalog.pg_is_in_recovery()").fetchone()
        except StatementFailed as error:
            session.close()
            raise SourceFailed(f"{cluster}: {error}") from error
        if row is not None and not row[0]:
            return session
        session.close()
        if time.monotonic() > deadline:
            raise SourceFailed(
                f"{cluster}: its primary {instance.pod} does not accept writes", "check kubectl get pods"
            )
        process.pause(_POLL_SECONDS)

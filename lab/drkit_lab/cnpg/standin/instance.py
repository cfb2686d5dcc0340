"""The instance manager: runs Patroni, bootstraps a new cluster and syncs passwords from Secrets.

This file is copied into the instance's pod on its own, so it must not import the rest of the package.

It has three commands. The container starts with ``run``, which starts Patroni and ``sync``. When Patroni creates the
cluster, it calls ``bootstrap``.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import http.client
import json
import os
import signal
import ssl
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

SETTINGS = Path("/etc/cnpg-stand-in")
SECRETS = Path("/etc/cnpg-stand-in-secrets")
SOCKETS = Path("/controller/run")
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")

CHECK_SECONDS = 3.0
_SMART_SHUTDOWN_SECONDS = 3
"""The delay before Patroni gets a SIGTERM, because CloudNativePG first waits for its clients to disconnect.

A pod that is killed has only two seconds, so it never releases the Lease.
"""
_PSQL_SECONDS = 600.0

POOLER_LOGIN = """
do $$ begin
  if pg_is_in_recovery() or to_regproc('public.user_search') is not null then return; end if;
  if to_regrole('cnpg_pooler_pgbouncer') is null then create role cnpg_pooler_pgbouncer login; end if;
  create function public.user_search(uname text) returns table (usename name, passwd text)
  language sql security definer set search_path = pg_catalog, pg_temp
  as 'SELECT usename, passwd FROM pg_catalog.pg_shadow WHERE usename=$1;';
  revoke all on function public.user_search(text) from public;
  grant execute on function public.user_search(text) to cnpg_pooler_pgbouncer;
end $$;
select to_regproc('public.user_search') is not null;
"""
"""How CloudNativePG 1.30 lets PgBouncer look up its clients' passwords (``reconcilePgbouncerAuthUser``)."""


class Credentials(NamedTuple):
    """The content of a mounted Secret."""

    user: str
    password: str


class _Statement(NamedTuple):
    sql: str
    database: str = "postgres"


def log(text: str) -> None:
    """Write a line to the pod's log."""
    print(f"cnpg-stand-in: {text}", file=sys.stderr, flush=True)  # noqa: T201 - a pod's log is its standard error


def quote_identifier(name: str) -> str:
    """Quote a name for SQL."""
    return '"' + name.replace('"', '""') + '"'


def quote_literal(value: str) -> str:
    """Quote a string for SQL."""
    return "'" + value.replace("'", "''") + "'"


def verifier_matches(verifier: str, password: str) -> bool:
    """Return whether a stored SCRAM verifier matches ``password`` (RFC 5803, RFC 7677)."""
    if not verifier.startswith("SCRAM-SHA-256$"):
        return False

    # The format is SCRAM-SHA-256$<iterations>:<salt>$<stored key>:<server key>.
    _, parameters, keys = verifier.split("$")
    iterations, salt = parameters.split(":")
    stored_key, _, _server_key = keys.partition(":")

    salted_password = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(salt), int(iterations))
    client_key = hmac.digest(salted_password, b"Client Key", "sha256")
    return hmac.compare_digest(hashlib.sha256(client_key).digest(), base64.b64decode(stored_key))


def psql(script: str, database: str = "postgres") -> str | None:
    """Run a script and return psql's output, or None on failure. Errors go to the pod's log."""
    argv = ["psql", "-XqtA", "-v", "ON_ERROR_STOP=1", "-h", str(SOCKETS), "-U", "postgres", "-d", database]
    try:
        result = subprocess.run(
            argv, input=script, text=True, stdout=subprocess.PIPE, timeout=_PSQL_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        return None

    return result.stdout.strip() if result.returncode == 0 else None


def _has_socket() -> bool:
    return any(SOCKETS.glob(".s.PGSQL.*"))


def read_credentials(purpose: str) -> Credentials | None:
    """Return the Secret for ``app`` or ``superuser``, or None if it is not mounted."""
    directory = SECRETS / purpose
    try:
        return Credentials(user=(directory / "username").read_text(), password=(directory / "password").read_text())
    except OSError:
        return None


def sync_passwords(applied: dict[str, str]) -> None:
    """Set the passwords that differ from the Secrets, on the primary only. Record them in ``applied``."""
    logins = []
    for purpose in ("app", "superuser"):
        if credentials := read_credentials(purpose):
            logins.append(credentials)

    if all(applied.get(user) == password for user, password in logins):
        return

    is_primary = _has_socket() and psql("select pg_is_in_recovery()") == "f"
    if not is_primary:
        return

    for user, password in logins:
        query = f"select rolpassword from pg_authid where rolname = {quote_literal(user)}"  # noqa: S608 - quoted
        verifier = psql(query)
        if verifier is None:
            return

        # Unchanged passwords keep their salt: PgBouncer's clients then need not log in again.
        if not verifier_matches(verifier, password):
            psql(f"alter role {quote_identifier(user)} password {quote_literal(password)};")
        applied[user] = password


def has_integrated_pooler() -> bool:
    """Return whether the Cluster's status lists a pooler's Secret; False while the API server does not answer."""
    host = os.environ["KUBERNETES_SERVICE_HOST"]
    port = int(os.environ["KUBERNETES_SERVICE_PORT"])
    path = f"/apis/postgresql.cnpg.io/v1/namespaces/{os.environ['NAMESPACE']}/clusters/{os.environ['CLUSTER_NAME']}"

    try:
        context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
        token = (ACCOUNT / "token").read_text().strip()
        with closing(http.client.HTTPSConnection(host, port, timeout=CHECK_SECONDS, context=context)) as api:
            api.request("GET", path, headers={"Authorization": f"Bearer {token}"})
            cluster = json.load(api.getresponse())

        return bool(cluster["status"]["poolerIntegrations"]["pgBouncerIntegration"]["secrets"])
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError):
        return False


def sync_forever() -> int:
    """Sync passwords in a loop, and set up the pooler's login once the operator requests it."""
    applied: dict[str, str] = {}
    integrated = False

    while True:
        sync_passwords(applied)
        if not integrated and _has_socket() and has_integrated_pooler():
            integrated = psql(POOLER_LOGIN) == "t"

        time.sleep(CHECK_SECONDS)


def run_patroni() -> int:
    """Run Patroni until it exits, reaping orphaned processes as PID 1 of the container.

    Patroni considers a dead postmaster to be running until it has been reaped.
    """
    log("starting Patroni for drkit's stand-in for CloudNativePG")

    SOCKETS.mkdir(exist_ok=True)
    for stale_file in SOCKETS.glob(".s.PGSQL.*"):
        stale_file.unlink()  # left by a killed container; the PID in the lock file may have been reused

    data = Path(os.environ["PGDATA"])
    if data.exists():
        # The kubelet makes the volume group-writable at each start, which PostgreSQL rejects.
        data.chmod(0o700)

    patroni = subprocess.Popen(["patroni", str(SETTINGS / "patroni.yml")])
    subprocess.Popen([sys.executable, __file__, "sync"])

    signal.signal(signal.SIGALRM, lambda *_: os.kill(patroni.pid, signal.SIGTERM))
    signal.signal(signal.SIGTERM, lambda *_: signal.alarm(_SMART_SHUTDOWN_SECONDS))

    while True:
        pid, status = os.wait()
        if pid == patroni.pid:
            return os.waitstatus_to_exitcode(status)


def bootstrap() -> int:
    """Apply ``bootstrap.initdb`` in CloudNativePG's order. Patroni retries if this fails."""
    initdb = json.loads((SETTINGS / "bootstrap.json").read_text())
    app = read_credentials("app")
    if app is None:
        log("the cluster's secrets are not mounted")
        return 1

    statements = _application_statements(initdb, app.password)
    for name, may_log_in in initdb["managed_roles"].items():
        statements.append(_managed_role_statement(name, may_log_in=may_log_in))

    # CloudNativePG bootstraps in a Job, which shuts PostgreSQL down and so ends with a checkpoint.
    statements.append(_Statement("checkpoint;"))

    for statement in statements:
        if psql(statement.sql, statement.database) is None:
            return 1

    return 0


def _application_statements(initdb: dict[str, Any], password: str) -> list[_Statement]:
    """Return the statements that create the application's role and database."""
    owner = quote_identifier(initdb["owner"])
    database = quote_identifier(initdb["database"])

    statements = [_Statement(f"create role {owner} login password {quote_literal(password)};")]
    statements += [_Statement(sql) for sql in initdb["post_init"]]
    statements.append(_Statement(f"create database {database} owner {owner};"))
    statements += [_Statement(sql, initdb["database"]) for sql in initdb["post_init_application"]]

    return statements


def _managed_role_statement(name: str, *, may_log_in: bool) -> _Statement:
    """Return a statement that creates a role unless it exists."""
    create = f"create role {quote_identifier(name)} {'login' if may_log_in else 'nologin'}"
    block = f"begin {create}; exception when duplicate_object then null; end"
    return _Statement(f"do {quote_literal(block)};")


if __name__ == "__main__":
    commands = {"run": run_patroni, "sync": sync_forever, "bootstrap": bootstrap}
    command = commands[sys.argv[1]]
    sys.exit(command())

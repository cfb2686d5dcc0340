"""The instance manager: runs Patroni, bootstraps a new cluster and syncs passwords from Secrets.

This file is copied into the instance's pod on its own, so it must not import the rest of the package.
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
from urllib.parse import quote, urlencode

SETTINGS = Path("/etc/cnpg-stand-in")
SECRETS = Path("/etc/cnpg-stand-in-secrets")
SOCKETS = Path("/controller/run")
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
CHECK_SECONDS = 3.0
_SMART_SHUTDOWN_SECONDS = 3
"""CloudNativePG first waits for its clients. A killed pod has two seconds, so it never releases the Lease."""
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
    _, parameters, keys = verifier.split("$")
    iterations, salt = parameters.split(":")
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(salt), int(iterations))
    stored = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    return hmac.compare_digest(stored, base64.b64decode(keys.split(":")[0]))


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


def read_credentials(purpose: str) -> tuple[str, str] | None:
    """Return the user and password of a Secret, or None if it is not mounted."""
    directory = SECRETS / purpose
    try:
        return (directory / "username").read_text(), (directory / "password").read_text()
    except OSError:
        return None


def sync_passwords(applied: dict[str, str]) -> None:
    """Set the passwords that differ from the Secrets, on the primary only. Record them in ``applied``."""
    logins = [pair for purpose in ("app", "superuser") if (pair := read_credentials(purpose))]
    if all(applied.get(user) == password for user, password in logins):
        return
    if not any(SOCKETS.glob(".s.PGSQL.*")) or psql("select pg_is_in_recovery()") != "f":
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
        with closing(http.client.HTTPSConnection(host, port, timeout=CHECK_SECONDS, context=context)) as api:
            api.request("GET", path, headers={"Authorization": f"Bearer {(ACCOUNT / 'token').read_text().strip()}"})
            return bool(json.load(api.getresponse())["status"]["poolerIntegrations"]["pgBouncerIntegration"]["secrets"])
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError):
        return False


def sync_forever() -> int:
    """Sync passwords in a loop, and set up the pooler's login once the operator requests it."""
    applied: dict[str, str] = {}
    integrated = False
    while True:
        sync_passwords(applied)
        if not integrated and any(SOCKETS.glob(".s.PGSQL.*")) and has_integrated_pooler():
            integrated = psql(POOLER_LOGIN) == "t"
        time.sleep(CHECK_SECONDS)


def run_patroni() -> int:
    """Run Patroni until it exits, reaping orphaned processes as PID 1 of the container.

    Patroni considers a dead postmaster to be running until it has been reaped.
    """
    log("starting Patroni for drkit's stand-in for CloudNativePG")
    SOCKETS.mkdir(exist_ok=True)
    for old in SOCKETS.glob(".s.PGSQL.*"):
        old.unlink()  # left by a killed container; the PID in the lock file may have been reused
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


def clone() -> int:
    """Apply ``bootstrap.pg_basebackup``. As in CloudNativePG, the source's configuration is replaced."""
    source = json.loads((SETTINGS / "bootstrap.json").read_text())["source"]
    data = Path(os.environ["PGDATA"])
    password = {"PGPASSWORD": Path(source.pop("password")).read_text()} if "password" in source else {}
    argv = ["pg_basebackup", "-D", str(data), "-v", "-w", "-d", f"postgresql://?{urlencode(source, quote_via=quote)}"]
    status = subprocess.run(argv, env={**os.environ, **password}, check=False).returncode
    if status == 0:
        data.chmod(0o700)
        (data / "patroni.dynamic.json").unlink(missing_ok=True)
        for name in ("postgresql.conf", "postgresql.base.conf", "postgresql.auto.conf"):
            (data / name).write_text("")
    return status


def bootstrap() -> int:
    """Apply ``bootstrap.initdb`` in CloudNativePG's order. Patroni retries if this fails."""
    initdb = json.loads((SETTINGS / "bootstrap.json").read_text())
    app = read_credentials("app")
    if app is None:
        log("the cluster's secrets are not mounted")
        return 1
    owner = quote_identifier(initdb["owner"])
    database = quote_identifier(initdb["database"])
    steps = [
        (f"create role {owner} login password {quote_literal(app[1])};", "postgres"),
        *((statement, "postgres") for statement in initdb["post_init"]),
        (f"create database {database} owner {owner};", "postgres"),
        *((statement, initdb["database"]) for statement in initdb["post_init_application"]),
    ]
    if initdb.get("source"):  # a clone gets only what it is missing
        role = quote_literal(initdb["owner"])
        name = quote_literal(initdb["database"])
        lookups = (f"pg_roles where rolname = {role}", f"pg_database where datname = {name}")
        steps = [step for step, lookup in zip(steps, lookups, strict=True) if not psql(f"select 1 from {lookup}")]  # noqa: S608 - quoted
    for name, login in initdb["managed_roles"].items():
        create = f"create role {quote_identifier(name)} {'login' if login else 'nologin'}"
        block = f"begin {create}; exception when duplicate_object then null; end"
        steps.append((f"do {quote_literal(block)};", "postgres"))
    steps.append(("checkpoint;", "postgres"))  # CloudNativePG bootstraps in a Job, which shuts the server down
    return 0 if all(psql(statement, target) is not None for statement, target in steps) else 1


if __name__ == "__main__":
    sys.exit({"run": run_patroni, "sync": sync_forever, "bootstrap": bootstrap, "clone": clone}[sys.argv[1]]())

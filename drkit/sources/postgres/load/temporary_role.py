"""A temporary role that loads a dump in place of a superuser.

Loading rows runs code that a database's users have written, such as checks. ``entry_runner`` has this role run it.

Code in a superuser's session can always regain that user's privileges, so the role logs in by itself. It is a member of
no other role. An event trigger keeps the code that it runs from changing the objects that the superuser handles later.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from drkit.cluster.sql.connection import Login, scram_verifier
from drkit.cluster.sql.session import SqlSession, StatementFailed, quote_identifier, quote_literal, try_statement
from drkit.common.errors import RestoreFailed
from drkit.common.redaction import register_secret
from drkit.sources.postgres.source_settings import NEUTRAL_SETTINGS

ROLE_PREFIX = "drkit_load_"
_SCRAM_ITERATIONS = 4096
_PRIVILEGED_SETTINGS = ("temp_file_limit", "session_replication_role", "lc_messages")
"""The role may not set these in its own session, so the superuser stores them with the role."""

# This event trigger permits DDL in two cases: the role or a superuser has sent it as a client, or a function runs it as
# a superuser. The call stack tells the two apart. A DO block counts as the client's, because the load sends one itself
# (``allow_nulls_statement``).
# The function is temporary, so the trigger ends with the superuser's session.
_FREEZE_SCHEMA = r"""
drop event trigger if exists drkit_load;
create or replace function pg_temp.drkit_load() returns event_trigger language plpgsql
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $$
declare stack text;
begin
    get diagnostics stack = pg_context;
    if stack ~ '^[^\n]*(\nSQL statement [^\n]*\nPL/pgSQL function inline_code_block line 1 at SQL statement)?$' then
        if session_user = '{role}' then return; end if;
        perform from pg_stat_get_activity(pg_backend_pid()) join pg_roles r on r.oid = usesysid where rolsuper;
    else
        perform from pg_roles where rolname = current_user and rolsuper;
    end if;
    if not found then raise 'cannot run % while drkit restores this database', tg_tag; end if;
end $$;
create event trigger drkit_load on ddl_command_start execute function pg_temp.drkit_load();
alter event trigger drkit_load enable always"""

_GRANT = """do $$ declare privilege text; begin
    for privilege in
        with schemas as (select oid from pg_namespace where nspname !~ '^pg_' and nspname <> 'information_schema')
        select format('all on schema %s', oid::regnamespace) from schemas
        union all select format('usage on foreign server %I', srvname) from pg_foreign_server
        union all select format('references on %s', oid::regclass) from pg_class
         where relkind = 'r' and relnamespace in (table schemas) and relowner <> '{role}'::regrole
    loop execute format('grant %s to {role}', privilege); end loop;
end $$"""


@dataclass(frozen=True, kw_only=True)
class LoadRole:
    """The role, and the superuser's session that manages it."""

    login: Login
    verifier: str = field(repr=False)
    """The SCRAM hash of the password, as ``pg_authid`` stores it."""
    admin: SqlSession

    @property
    def name(self) -> str:
        return self.login.user

    def grant_privileges(self) -> None:
        """Let the role create objects in the database's schemas, and refer to the objects that it does not own."""
        self.admin.execute(_GRANT.format(role=self.name))

    def require_same_password(self) -> None:
        """Raise ``RestoreFailed`` if the password has changed: the event trigger trusts every client that knows it."""
        rows = self.admin.execute(f"select rolpassword from pg_authid where rolname = '{self.name}'")  # noqa: S608 - generated
        if [verifier for (verifier,) in rows] != [self.verifier]:
            raise RestoreFailed(
                "a function in the dump has changed the password of the role that loads it",
                "treat this as an attack; restore the database with its owner's dsn",
            )

    def remove(self) -> None:
        """Drop the role, with its privileges and the objects that it still owns."""
        self.admin.execute("drop function if exists pg_temp.drkit_load() cascade")
        _drop_roles(self.admin, self.name)


@contextmanager
def create_load_role(admin: SqlSession, tablespaces: Iterable[str]) -> Iterator[LoadRole]:
    """Create the role for the database of a superuser's session, and drop those of interrupted loads.

    The end of the block drops the role, with every object that it still owns. The caller must hold the lock under which
    that database is restored, or this would drop the role of a running load.
    """
    ((database,),) = admin.execute("select current_database()")
    prefix = f"{ROLE_PREFIX}{hashlib.sha256(database.encode()).hexdigest()[:16]}_"
    _drop_roles(admin, prefix)

    login = Login(prefix + secrets.token_hex(4), secrets.token_hex(32))
    register_secret(login.password)
    verifier = scram_verifier(login.password, secrets.token_bytes(16), _SCRAM_ITERATIONS)  # statements may be logged
    role = LoadRole(login=login, verifier=verifier, admin=admin)

    try:
        admin.execute(f"create role {role.name} login bypassrls password {quote_literal(role.verifier)}")
        for name in _PRIVILEGED_SETTINGS:
            admin.execute(f"alter role {role.name} set {name} = {quote_literal(NEUTRAL_SETTINGS[name])}")
        admin.execute(f"alter role {role.name} set max_stack_depth from current")

        admin.execute(f"grant connect on database {quote_identifier(database)} to {role.name}")
        for name in tablespaces:  # the load replaces a missing one
            try_statement(admin, f"grant create on tablespace {quote_identifier(name)} to {role.name}")

        admin.execute(_FREEZE_SCHEMA.format(role=role.name))
        yield role
    finally:
        with suppress(StatementFailed):  # otherwise the next load of this database drops it
            role.remove()


def _drop_roles(admin: SqlSession, prefix: str) -> None:
    query = f"select oid, oid::regrole::text from pg_roles where starts_with(rolname, '{prefix}')"  # noqa: S608 - generated
    for oid, name in admin.execute(query).fetchall():
        admin.execute(f"alter role {name} nologin nobypassrls")
        admin.execute(f"select pg_terminate_backend(pid) from pg_stat_activity where usesysid = {int(oid)}")  # noqa: S608 - a number
        admin.execute(f"drop owned by {name} cascade")

        # Any user can prevent this, by granting the role a privilege in another database.
        try_statement(admin, f"drop role {name}")

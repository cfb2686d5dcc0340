"""The privileges on schemas that a load needs before the dump's own privileges are restored, which happens last.

PostgreSQL computes indexes and materialized views with their owner's privileges. It also lets a user who is no
superuser give an object only to a role that may create objects in its schema.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from drkit.postgres.roles import split_statements
from drkit.postgres.sql_session import quote_identifier, quote_literal, try_statement
from drkit.postgres.system_catalog import server_major

if TYPE_CHECKING:
    from drkit.postgres.dump_format import Toc
    from drkit.postgres.sql_session import SqlSession


_PUBLIC_IS_RESTRICTED = 15
"""Since this version, the schema ``public`` belongs to the database's owner, and other roles cannot create objects."""
_PUBLIC = "select nspacl is null, pg_get_userbyid(nspowner) = current_user from pg_namespace where nspname = 'public'"
_SCHEMAS_OF_DATABASE_OWNER = """
select nspname from pg_namespace n, pg_roles r
 where pg_get_userbyid(nspowner) = 'pg_database_owner' and not has_schema_privilege(r.oid, n.oid, 'create')
   and r.oid not in (select grantee from aclexplode(nspacl)) and rolname = """


def prepare_public_schema(session: SqlSession) -> None:
    """Make a dropped or recreated schema ``public`` like that of a new database, which a dump presupposes."""
    if not session.execute(_PUBLIC).fetchall():
        try_statement(session, "create schema public")
    for has_no_grants, is_own in session.execute(_PUBLIC).fetchall():
        if has_no_grants:
            is_restricted = server_major(session) >= _PUBLIC_IS_RESTRICTED
            try_statement(session, f"grant {'usage' if is_restricted else 'all'} on schema public to public")
            if is_restricted and is_own:
                try_statement(session, "alter schema public owner to pg_database_owner")


class EarlyGrants:
    """Grants on schemas for the duration of a load. A refused one is reported later, with the dump's privileges.

    Args:
        database_owner: the owner of the original database. The restored one is given to that role only after the load,
            because an owner could change its settings meanwhile.
    """

    def __init__(self, session: SqlSession, toc: Toc, database_owner: str) -> None:
        self._session, self._toc, self._owner = session, toc, database_owner
        self._lent_schemas: list[str] = []

    def grant(self) -> None:
        """Run the dump's grants on schemas, and lend the original owner the schemas of ``pg_database_owner``."""
        rows = self._session.execute(_SCHEMAS_OF_DATABASE_OWNER + quote_literal(self._owner)).fetchall()
        self._lent_schemas = [quote_identifier(name) for (name,) in rows]
        for schema in self._lent_schemas:
            try_statement(self._session, f"grant all on schema {schema} to {quote_identifier(self._owner)}")
        self._run_grants()

    def revoke_lent(self) -> None:
        """Leave the original owner only the privileges that the dump grants."""
        for schema in self._lent_schemas:
            try_statement(self._session, f"revoke all on schema {schema} from {quote_identifier(self._owner)}")
        if self._lent_schemas:
            self._run_grants()

    def _run_grants(self) -> None:
        for entry in self._toc.entries:
            if entry.kind == "ACL" and entry.tag.startswith(b"SCHEMA "):
                statements = split_statements(self._toc.text(entry.definition))
                # What follows SET SESSION AUTHORIZATION has another grantor.
                for statement in takewhile(lambda text: not text.startswith("SET "), statements):
                    if statement.startswith("GRANT "):
                        try_statement(self._session, statement)

"""The owners and privileges of schemas: recorded at backup, and applied before the dump's own, which come last.

PostgreSQL computes indexes and materialized views with their owner's privileges. A user who is no superuser can give an
object only to a role that may create objects in its schema. And a dump says nothing about a schema that it expects to
exist, although the target's may have been dropped, recreated or prepared by an administrator.
"""

from __future__ import annotations

from contextlib import contextmanager
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from drkit.postgres.roles import split_statements
from drkit.postgres.sql_session import quote_identifier, quote_literal, try_statement

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.common.source_details import SourceDetails
    from drkit.postgres.dump_format import Toc
    from drkit.postgres.sql_session import SqlSession


Schemas = dict[str, dict[str, Any]]
"""By name: the ``owner``, and that role's ``grants`` to others as ``[role, privilege]``. PUBLIC has no name."""

_SCHEMAS = """
select nspname, pg_get_userbyid(nspowner), coalesce(r.rolname, ''), privilege_type
  from pg_namespace left join aclexplode(nspacl) on grantor = nspowner and grantee <> nspowner
  left join pg_roles r on r.oid = grantee
 where nspname <> 'information_schema' and nspname !~ '^pg_' order by 1, 3, 4"""
_IS_NOT_GRANTED = """
select 1 from pg_namespace, pg_roles r where nspname = {schema} and rolname = {role} and r.oid <> nspowner
   and not rolsuper and (r.oid, {privilege}) not in (select grantee, privilege_type from aclexplode(nspacl))"""
_PRIVILEGES = ("USAGE", "CREATE")


def read_schemas(session: SqlSession) -> Schemas:
    """Return the database's schemas, except PostgreSQL's own."""
    schemas: Schemas = {}
    for name, owner, role, privilege in session.execute(_SCHEMAS).fetchall():
        grants = schemas.setdefault(name, {"owner": owner, "grants": []})["grants"]
        if privilege:
            grants.append([role, privilege])
    return schemas


def _describe(schema: dict[str, Any]) -> str:
    grants = ", ".join(f"{privilege} to {role or 'PUBLIC'}" for role, privilege in schema["grants"])
    return f"owner {schema['owner']} and {grants or 'no grants'}"


class SchemaPrivileges:
    """The schemas of one database during a load. A refused grant is reported later, with the dump's privileges.

    Args:
        details: the dump's details from the descriptor.
    """

    def __init__(self, session: SqlSession, toc: Toc, details: SourceDetails) -> None:
        self._session, self._toc = session, toc
        self._original: Schemas = details.get("schemas", {})  # absent from older backups
        self._database_owner: str = details["properties"]["owner"]
        self._prepared: set[str] = set()
        self._revocations: list[str] = []

    def prepare(self) -> None:
        """Create a missing ``public``. Add the original grants to existing schemas, and give away the user's own."""
        if "public" in self._original and "public" not in read_schemas(self._session):
            try_statement(self._session, "create schema public")
        existing = read_schemas(self._session)
        self._prepared = existing.keys() & self._original.keys()
        ((user,),) = self._session.execute("select current_user")
        for name in sorted(self._prepared):
            if existing[name]["owner"] == user != self._original[name]["owner"]:
                owner = quote_identifier(self._original[name]["owner"])
                try_statement(self._session, f"alter schema {quote_identifier(name)} owner to {owner}")
        self._add_missing_grants()

    def grant_early(self) -> None:
        """Grant the privileges on the schemas that were just created, and lend those of the database's owner.

        The database itself gets its owner only after the load, because an owner could change its settings meanwhile.
        """
        self._protect_definer_functions()
        self._add_missing_grants()
        owned = (name for name, schema in self._original.items() if schema["owner"] == "pg_database_owner")
        self._revocations += self._lend([(name, self._database_owner) for name in owned], _PRIVILEGES)

    @contextmanager
    def lend_to_owners(self) -> Iterator[None]:
        """Let the owner of each object create objects in its schema, so that it can be given that object."""
        owners = {(self._toc.text(entry.schema), self._toc.text(entry.owner)) for entry in self._toc.entries}
        revocations = self._lend(sorted(owners), ["CREATE"])
        try:
            yield
        finally:
            for statement in revocations:
                try_statement(self._session, statement)

    def revoke_lent(self) -> None:
        """Revoke what ``grant_early`` has lent."""
        while self._revocations:
            try_statement(self._session, self._revocations.pop())

    def finish(self) -> list[str]:
        """End the load. Return a warning for each schema that existed before it, and is not like the original now."""
        self.revoke_lent()
        self._add_missing_grants()  # a dump omits those that a renamed ``public`` has had from the start
        current = read_schemas(self._session)
        return [
            f"the existing schema {name} has {_describe(current[name])}; it had {_describe(self._original[name])}"
            for name in sorted(self._prepared & current.keys())
            if current[name] != self._original[name]
        ]

    def _add_missing_grants(self) -> None:
        for name, schema in read_schemas(self._session).items():
            for role, privilege in self._original.get(name, schema)["grants"]:
                # The check of the keyword keeps a hostile source server from adding to the statement.
                if [role, privilege] not in schema["grants"] and privilege in _PRIVILEGES:
                    recipient = quote_identifier(role) if role else "public"
                    try_statement(self._session, f"grant {privilege} on schema {quote_identifier(name)} to {recipient}")

    def _lend(self, schemas_and_roles: Iterable[tuple[str, str]], privileges: Sequence[str]) -> list[str]:
        """Grant the privileges that the roles do not have, and return the statements that revoke them."""
        revocations = []
        for schema, role in schemas_and_roles:
            for privilege in privileges:
                query = _IS_NOT_GRANTED.format(
                    schema=quote_literal(schema), role=quote_literal(role), privilege=quote_literal(privilege)
                )
                what, recipient = f"{privilege} on schema {quote_identifier(schema)}", quote_identifier(role)
                if self._session.execute(query).fetchall():
                    try_statement(self._session, f"grant {what} to {recipient}")
                    revocations.append(f"revoke {what} from {recipient}")
        return revocations

    def _protect_definer_functions(self) -> None:
        """Restore their privileges first. Until then, any role that can use their schema could call them."""
        definers = {entry.id for entry in self._toc.entries if b" SECURITY DEFINER" in entry.definition}
        for entry in self._toc.entries:
            if entry.kind == "ACL" and not definers.isdisjoint(entry.dependencies):
                statements = split_statements(self._toc.text(entry.definition))
                # What follows SET SESSION AUTHORIZATION has another grantor.
                for statement in takewhile(lambda text: text.startswith(("GRANT ", "REVOKE ")), statements):
                    try_statement(self._session, statement)

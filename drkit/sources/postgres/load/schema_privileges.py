"""The owners and privileges of schemas: recorded at backup, and restored where the dump's own do not suffice.

The dump's own privileges, which are restored last, fall short in three ways:

- PostgreSQL computes indexes and materialized views with their owner's privileges: ``grant_early``.
- A user who is no superuser can give an object only to a role that may create in its schema: ``lend_to_owners``.
- A dump says nothing about a schema that it expects to exist, such as ``public``, although the target's may have been
  dropped, recreated or prepared by an administrator: ``prepare`` and ``complete``.

To *lend* a privilege is to grant it for a part of the load, and to revoke it afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from drkit.cluster.sql.session import SqlSession, quote_identifier, quote_literal, try_statement
from drkit.sources.postgres.details import DumpDetails, SchemaAccess, SchemaGrant
from drkit.sources.postgres.dump_format import Toc
from drkit.sources.postgres.extensions import installed_versions
from drkit.sources.postgres.load.temporary_role import ROLE_PREFIX

_SCHEMAS = """
select nspname, pg_get_userbyid(nspowner), coalesce(r.rolname, ''), privilege_type
  from pg_namespace left join aclexplode(nspacl) on grantor = nspowner and grantee <> nspowner
  left join pg_roles r on r.oid = grantee
 where nspname <> 'information_schema' and nspname !~ '^pg_'
   and (getdatabaseencoding() <> 'SQL_ASCII' or nspname !~ '[^ -~]') order by 1, 3, 4"""
"""Leaves out the names that may be invalid in the session's encoding."""
_IS_CLOSED = f"""
select 1 from pg_database d where datname = current_database() and (datconnlimit = 0 or not exists (
    select from pg_roles r
     where not rolsuper and rolname !~ '^{ROLE_PREFIX}' and has_database_privilege(r.oid, d.oid, 'connect')))"""  # noqa: S608 - a constant
"""Returns a row if only superusers and the load's temporary role can connect to the database."""
_IS_NOT_GRANTED = """
select 1 from pg_namespace, pg_roles r where nspname = {schema} and rolname = {role} and r.oid <> nspowner
   and not rolsuper and (r.oid, {privilege}) not in (select grantee, privilege_type from aclexplode(nspacl))"""
_DATABASE_OWNER = "pg_database_owner"
_PRIVILEGES = ("USAGE", "CREATE")


def read_schemas(session: SqlSession) -> dict[str, SchemaAccess]:
    """Return the database's schemas, except PostgreSQL's own."""
    schemas: dict[str, SchemaAccess] = {}
    for name, owner, role, privilege in session.execute(_SCHEMAS).fetchall():
        schema = schemas.setdefault(name, SchemaAccess(owner=owner, grants=[]))
        if privilege:
            schema.grants.append(SchemaGrant(role, privilege))

    return schemas


def _describe(schema: SchemaAccess) -> str:
    grants = ", ".join(f"{privilege} to {role or 'PUBLIC'}" for role, privilege in schema.grants)
    return f"owner {schema.owner} and {grants or 'no grants'}"


class SchemaPrivileges:
    """The schemas of one database during a load.

    A refused statement is ignored here. The load reports it when the dump's own GRANT is refused too.

    Args:
        details: the dump's details from the descriptor.
    """

    def __init__(self, session: SqlSession, toc: Toc, details: DumpDetails) -> None:
        self._session = session
        self._toc = toc
        self._details = details

        self._original = details.schemas
        self._prepared: set[str] = set()
        """The original's schemas that existed in the target before the load."""
        self._revocations: list[str] = []

    def prepare(self) -> None:
        """Create a missing ``public``, and note which schemas exist before the load."""
        if "public" in self._original and "public" not in read_schemas(self._session):
            try_statement(self._session, "create schema public")
        self._prepared = read_schemas(self._session).keys() & self._original.keys()

    def grant_early(self) -> None:
        """Give owners the privileges that they need to compute their objects. Call this once the schemas exist.

        Until the dump's privileges are restored, a role that can use a schema can call all its functions. The original
        grants therefore come early only if no such role can connect.

        The database gets its owner after the load, because an owner could change its settings meanwhile. That role's
        privileges on ``public`` are lent to it until then.
        """
        if self._session.execute(_IS_CLOSED).fetchall():
            self._add_missing_grants()

        public = self._original.get("public")
        if public is not None and public.owner == _DATABASE_OWNER:
            owner = self._details.properties.owner
            privileges = [privilege for privilege in _PRIVILEGES if SchemaGrant(owner, privilege) not in public.grants]
            self._revocations += self._lend([("public", owner)], privileges)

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

    def complete(self) -> None:
        """Add the owners and grants that the dump has left out. Call this after its privileges are restored."""
        existing = read_schemas(self._session)
        ((user,),) = self._session.execute("select current_user")

        # The owner of a schema controls the extensions in it, and must not get those that the original did not have.
        has_other_extensions = not installed_versions(self._session).keys() <= self._details.versions.extensions.keys()

        for name in sorted(self._prepared & existing.keys()):
            owner = self._original[name].owner
            needs_owner = existing[name].owner == user and user != owner
            is_safe = owner == _DATABASE_OWNER or not has_other_extensions
            if needs_owner and is_safe:
                statement = f"alter schema {quote_identifier(name)} owner to {quote_identifier(owner)}"
                try_statement(self._session, statement)

        self._add_missing_grants()

    def describe_differences(self) -> list[str]:
        """Return a warning for each schema that existed before the load, and is not like the original now."""
        schemas = read_schemas(self._session)

        warnings = []
        for name in sorted(self._prepared & schemas.keys()):
            current = schemas[name]
            original = self._original[name]

            # Since version 15, public belongs to the database's owner.
            if current.grants != original.grants or current.owner not in (original.owner, _DATABASE_OWNER):
                warnings.append(f"the existing schema {name} has {_describe(current)}; it had {_describe(original)}")

        return warnings

    def _add_missing_grants(self) -> None:
        for name, schema in read_schemas(self._session).items():
            for role, privilege in self._original.get(name, schema).grants:
                # The check of the keyword keeps a hostile source server from adding to the statement.
                if SchemaGrant(role, privilege) not in schema.grants and privilege in _PRIVILEGES:
                    recipient = quote_identifier(role) if role else "public"
                    try_statement(self._session, f"grant {privilege} on schema {quote_identifier(name)} to {recipient}")

    def _lend(self, schemas_and_roles: Iterable[tuple[str, str]], privileges: Sequence[str]) -> list[str]:
        """Grant the privileges that the roles do not have, and return the statements that revoke them."""
        revocations = []
        for schema, role in schemas_and_roles:
            for privilege in privileges:
                if not self._needs_grant(schema, role, privilege):
                    continue

                what = f"{privilege} on schema {quote_identifier(schema)}"
                recipient = quote_identifier(role)
                try_statement(self._session, f"grant {what} to {recipient}")
                revocations.append(f"revoke {what} from {recipient}")

        return revocations

    def _needs_grant(self, schema: str, role: str, privilege: str) -> bool:
        query = _IS_NOT_GRANTED.format(
            schema=quote_literal(schema), role=quote_literal(role), privilege=quote_literal(privilege)
        )
        return bool(self._session.execute(query).fetchall())

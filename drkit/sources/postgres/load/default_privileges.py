"""Keep the default privileges of an existing, empty database away from the objects that a load creates.

pg_dump writes an object's privileges as the difference from PostgreSQL's built-in ones. So where other defaults apply,
a role could read a table that the source had revoked from it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from drkit.cluster.sql.session import SqlSession

# One row for each privilege that ALTER DEFAULT PRIVILEGES has added to the built-in ones, or removed from them.
# The defaults of a schema are added to those of the database, which replace the built-in ones.
# https://www.postgresql.org/docs/18/catalog-pg-default-acl.html
_DIFFERENCES = """
select format('alter default privileges for role %s %s',
              defaclrole::regrole, 'in schema ' || nullif(defaclnamespace, 0)::regnamespace::text),
       format('%s on %s', privilege_type, plural),
       coalesce(nullif(grantee, 0)::regrole::text, 'public'),
       is_grantable,
       is_added
  from pg_default_acl
  join (values ('r', 'r', 'tables'), ('S', 's', 'sequences'), ('f', 'f', 'functions'),
               ('T', 'T', 'types'), ('n', 'n', 'schemas'), ('L', 'L', 'large objects')
       ) as kind (stored_code, code, plural) on stored_code = defaclobjtype::text,
       lateral (
           with actual as (select * from aclexplode(defaclacl)),
                built_in as (select * from aclexplode(acldefault(code::"char", defaclrole)) where defaclnamespace = 0)
           select *, true as is_added from (table actual except table built_in) as added
           union all
           select *, false from (table built_in except table actual) as removed
       ) as difference
 where pg_has_role(defaclrole, 'usage')
 order by is_added desc"""


class DefaultPrivileges:
    """The default privileges that a database has now, for the roles whose privileges the session has.

    Attributes:
        suspend_statements: leave only the built-in defaults.
        resume_statements: reverse them.
    """

    def __init__(self, session: SqlSession) -> None:
        self._session = session
        self.suspend_statements: list[str] = []
        self.resume_statements: list[str] = []

        for alter, privilege, grantee, is_grantable, is_added in session.execute(_DIFFERENCES).fetchall():
            option = " with grant option" if is_grantable else ""
            grant = f"{alter} grant {privilege} to {grantee}{option}"
            revoke = f"{alter} revoke {privilege} from {grantee}"

            self.suspend_statements.append(revoke if is_added else grant)
            self.resume_statements.insert(0, grant if is_added else revoke)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Leave only the built-in defaults during the block, for all sessions."""
        try:
            for statement in self.suspend_statements:
                self._session.execute(statement)
            yield
        finally:
            for statement in self.resume_statements:
                self._session.execute(statement)

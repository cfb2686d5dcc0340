"""Run each entry of a dump as the right user, so that an owner's code never has a superuser's privileges.

An *entry* holds the SQL for one object, or one table's rows. A ``LoadRole`` is a temporary role that is no superuser.

PostgreSQL evaluates checks, generated columns and partition keys as the user who loads the rows. Many other statements
about a table evaluate the constant parts of its expressions, and a literal runs the checks of its domain. If a dump has
code of an ordinary role, a ``LoadRole`` runs all of these entries, and the superuser runs the rest.

Meanwhile the dump's tables and functions are *lent* to that role: it owns them, so SECURITY DEFINER gains nothing.
They get their real owners before privileges are restored, and are lent again if the load repeats an entry after that.

A *closed* function is one that has the server's own privileges, and that PUBLIC may not call. It is not lent, and
PUBLIC loses its privilege as soon as the function exists, so that the role cannot call it.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace

from drkit.cluster.sql.connection import Login
from drkit.cluster.sql.session import ManagedSession, QueryResult, SqlSession, quote_identifier
from drkit.sources.postgres.dump_format import DATA, TABLE_DATA, Toc, TocEntry
from drkit.sources.postgres.load import entry_code, pg_restore
from drkit.sources.postgres.load.pg_restore import PgRestore, RestoreError, StoredDump
from drkit.sources.postgres.load.temporary_role import LoadRole, create_load_role
from drkit.sources.postgres.source_settings import neutralize_session, set_statement

LogIn = Callable[[Login], tuple[pg_restore.PgRestore, ManagedSession] | None]
"""Connects to the database as another user. Returns ``None`` if the server admits no new roles."""

_RELATIONS = ("TABLE", "VIEW", "MATERIALIZED VIEW", "SEQUENCE", "STATISTICS")
_ONLY_PARSED = (*entry_code.ROUTINES, "AGGREGATE", "DOMAIN", "FOREIGN TABLE")
"""Creating these may need a superuser, and runs code only if ``entry_code.may_run_code``."""
_TABLE_PARTS = (
    "DEFAULT",
    "SEQUENCE OWNED BY",
    "TABLE ATTACH",
    "INDEX",
    "INDEX ATTACH",
    "CONSTRAINT",
    "CHECK CONSTRAINT",
    "FK CONSTRAINT",
    "TRIGGER",
    "RULE",
)
_ALSO_OF_EXTENSIONS = (TABLE_DATA, "POLICY", "ROW SECURITY")
"""A dump has these for the tables of extensions too, which are not lent."""
_REFRESH = "MATERIALIZED VIEW DATA"
"""PostgreSQL runs the query as the view's owner, in a security-restricted operation."""
_NEED_OWNERS = ("ACL", "DEFAULT ACL", _REFRESH)
_LAST = (*_NEED_OWNERS, "COMMENT", "SECURITY LABEL")
_SUPERUSERS = "select rolname from pg_roles where rolsuper and (rolcanlogin or rolname = 'postgres')"
"""In a scratch server, every role of the source is a superuser that cannot log in."""
_SET = re.compile(rb"SET (client_encoding|standard_conforming_strings) = ('\w+');")
_ENABLE_EVENT_TRIGGERS = set_statement({"event_triggers": "on"}, local=True).encode()


def needs_load_role(toc: Toc, session: SqlSession) -> bool:
    """Return whether the session is a superuser's, and the dump has a function or a check of an ordinary role.

    All other expressions that a load evaluates can only call the immutable functions that a superuser has installed.
    """
    ((is_superuser,),) = session.execute("select rolsuper from pg_roles where rolname = current_user")
    superusers = {name for (name,) in session.execute(_SUPERUSERS)}
    code = (entry for entry in toc.entries if entry.kind in entry_code.ROUTINES or b" CHECK (" in entry.definition)
    return bool(is_superuser) and any(toc.text(entry.owner) not in superusers for entry in code)


def can_owner_interfere(session: SqlSession) -> bool:
    """Return whether a superuser loads the database of an ordinary role, which could add code between two entries."""
    query = """select 1 from pg_database join pg_roles r on r.oid = datdba
        where datname = current_database() and not rolsuper and current_setting('is_superuser')::bool"""
    return session.execute(query).fetchone() is not None


class EntryRunner:
    """Runs all entries as the restoring user."""

    def __init__(self, dump: StoredDump, program: PgRestore, session: SqlSession) -> None:
        self._dump = dump
        self._program = program
        self._session = session

    def run(self, entries: Sequence[TocEntry]) -> list[RestoreError]:
        """Restore the entries, and return the errors of those that PostgreSQL refused."""
        return self._run_with(self._program, entries)

    def protect(self, entry: TocEntry) -> TocEntry:
        """Return the entry in a form whose meaning the code of earlier entries cannot change."""
        return entry

    def runs_with_tables(self, entry: TocEntry) -> bool:  # noqa: ARG002 - there is one user
        """Return whether the entry runs as the user who fills the tables: the ``LoadRole``, if there is one."""
        return True

    def table_program(self) -> PgRestore:
        """Return the program that fills and indexes the dump's tables. It is valid until the next ``run``."""
        return self._program

    def table_session(self) -> SqlSession:
        """Return the session that alters the dump's tables and domains. It is valid until the next ``run``."""
        return self._session

    def owner_statement(self, entry: TocEntry) -> str:  # noqa: ARG002 - pg_restore reports its own
        """Return the statement that gives a refused object its owner; empty if ``run`` has reported it as an error."""
        return ""

    def finish(self) -> list[RestoreError]:
        """Give all objects their owners, and return the errors."""
        return []

    def _run_with(self, program: PgRestore, entries: Sequence[TocEntry]) -> list[RestoreError]:
        status, stderr = self._dump.run(program, entries)
        pg_restore.require_completed(status, stderr)
        return pg_restore.parse_errors(stderr)


class RestrictedRunner(EntryRunner):
    """Runs the entries that may evaluate code as a ``LoadRole``, and the others as the superuser.

    Args:
        program: pg_restore, logged in as the superuser.
        restricted: a runner that is logged in as ``role``.
    """

    def __init__(self, dump: StoredDump, program: PgRestore, role: LoadRole, restricted: EntryRunner) -> None:
        super().__init__(dump, program, role.admin)
        self._role = role
        self._restricted = restricted

        entries = dump.toc.entries
        children = entry_code.find_extension_children(entries)
        self._only_parsed = {entry.id: entry for entry in entries if entry.kind in _ONLY_PARSED or entry.id in children}

        # Only the superuser can create a closed function. If that might run code, the role gets it, and is refused.
        self._untrusted_ids = entry_code.find_closed_functions(entries)
        self._closed_ids = {
            entry_id for entry_id in self._untrusted_ids if not entry_code.may_run_code(self._only_parsed[entry_id])
        }

        self._enums = entry_code.find_enums(entries)
        self._created_enums: set[bytes] = set()

        self._lendable = {
            entry.id: entry
            for entry in entries
            if entry.kind in (*_RELATIONS, *_ONLY_PARSED) and entry.drop and entry.id not in self._closed_ids
        }

        self._settings_check = _settings_check(dump.toc)

        self._created_ids: set[int] = set()
        self._is_lent = True
        self._has_privileges = False
        self._owner_errors: list[RestoreError] = []

    def run(self, entries: Sequence[TocEntry]) -> list[RestoreError]:
        errors = []
        lending_suffix = f" OWNER TO {self._role.name};"  # fails for each refused object, and is no news to the user

        ordered = sorted(entries, key=self._order)
        for (_, with_tables), group in itertools.groupby(ordered, key=self._batch_key):
            batch = [self._adapt(entry) for entry in group]
            refused = self._run_with(self.table_program(), batch) if with_tables else self._run_as_superuser(batch)

            self._created_ids |= {entry.id for entry in batch} - {error.entry_id for error in refused}
            errors += [error for error in refused if not error.statement.endswith(lending_suffix)]

        # The caller repeats the entries that the role was denied. The superuser can then take those whose literals
        # are of these enums, because the names are now known to be types without checks.
        self._created_enums = {name for entry_id, name in self._enums.items() if entry_id in self._created_ids}
        return errors

    def protect(self, entry: TocEntry) -> TocEntry:
        if not self.runs_with_tables(entry):
            return entry
        if entry.kind == TABLE_DATA:
            return replace(entry, copy=self._settings_check + entry.copy)
        return replace(entry, definition=self._settings_check + entry.definition)

    def runs_with_tables(self, entry: TocEntry) -> bool:
        if entry.id in self._untrusted_ids:
            return entry.id not in self._closed_ids

        if original := self._only_parsed.get(entry.id):
            # A dump alternates between tables and the functions that use them, and each change of user costs a run.
            return entry_code.is_ordinary_routine(original) or entry_code.may_run_code(original, self._created_enums)

        if entry.kind in _ALSO_OF_EXTENSIONS:
            return any(entry_id in self._lendable for entry_id in entry.dependencies)

        return entry.kind in (*_RELATIONS, *_TABLE_PARTS)

    def table_program(self) -> PgRestore:
        self._lend()
        return self._restricted.table_program()

    def table_session(self) -> SqlSession:
        self._lend()
        session = self._restricted.table_session()
        session.execute("set search_path = ''")
        return session

    def owner_statement(self, entry: TocEntry) -> str:
        if entry.id not in self._lendable:
            return ""

        toc = self._dump.toc
        target = toc.text(entry.drop).strip().removeprefix("DROP ").removesuffix(";")
        return f"ALTER {target} OWNER TO {quote_identifier(toc.text(entry.owner))};"

    def finish(self) -> list[RestoreError]:
        """Give all objects their owners, drop the role, and return the errors."""
        self._role.require_same_password()

        self._give_back()
        self._session.execute(f"reassign owned by {self._role.name} to current_user")  # those without an owner

        self._role.remove()
        return self._owner_errors

    def _batch_key(self, entry: TocEntry) -> tuple[bool, bool]:
        return entry.kind in _LAST, self.runs_with_tables(entry)

    def _order(self, entry: TocEntry) -> tuple[bool, bool]:
        """Sort ``_LAST`` to the end, and group the rows by user, because each batch of rows reads the entire dump."""
        return entry.kind in _LAST, entry.section == DATA and self.runs_with_tables(entry)

    def _adapt(self, entry: TocEntry) -> TocEntry:
        if entry.id in self._closed_ids:
            revoke = b"REVOKE ALL ON %s FROM PUBLIC;" % entry.drop.removeprefix(b"DROP ").rstrip(b";\n")
            return replace(entry, definition=entry.definition + revoke)

        if entry.kind == _REFRESH:
            # The event trigger of ``LoadRole`` must also guard the query, which runs in the superuser's session.
            return replace(entry, definition=_ENABLE_EVENT_TRIGGERS + entry.definition)

        return replace(entry, owner=self._role.name.encode()) if entry.id in self._lendable else entry

    def _run_as_superuser(self, entries: Sequence[TocEntry]) -> list[RestoreError]:
        self._role.require_same_password()

        if any(entry.id in self._lendable for entry in entries):
            self._lend()
        elif any(entry.kind in _NEED_OWNERS for entry in entries):
            self._give_back()

        self._has_privileges = False  # the role has none yet on the schemas that this batch creates
        return self._run_with(self._program, entries)

    def _lend(self) -> None:
        """Make sure that the role owns the objects that exist so far, and may use their schemas."""
        if not self._is_lent:
            self._set_owners(self._role.name.encode())
            self._is_lent = True

        if not self._has_privileges:
            self._role.grant_privileges()
            self._has_privileges = True

    def _give_back(self) -> None:
        if self._is_lent:
            self._owner_errors = self._set_owners(None)
            self._is_lent = False

    def _set_owners(self, owner: bytes | None) -> list[RestoreError]:
        """Give the objects to a role or, with None, to their original owners. pg_restore writes the statements."""
        created = [entry for entry in self._lendable.values() if entry.id in self._created_ids]
        created.sort(key=lambda entry: entry.kind == "SEQUENCE")  # the sequence of a column follows its table

        # With an empty definition, only the ALTER … OWNER that pg_restore adds has an effect.
        entries = [replace(entry, definition=b";", tablespace=None, owner=owner or entry.owner) for entry in created]
        return self._run_with(self._program, entries)


@dataclass(frozen=True)
class _ResettingSession:
    """A session that resets its parser before each query: an owner's code may have changed where a string ends."""

    session: SqlSession

    def execute(self, query: str, /) -> QueryResult:
        if query != "rollback":  # a failed transaction would refuse the SET
            self.session.execute("set client_encoding = 'UTF8'; set standard_conforming_strings = on")
        return self.session.execute(query)


def _settings_check(toc: Toc) -> bytes:
    """Return a script that fails if the rest of its query was parsed with other settings than the dump's."""
    script = b"set local search_path = '';"
    for entry in toc.setup:
        if setting := _SET.match(entry.definition):
            name, value = setting.groups()
            script += b"select 1 / (current_setting('%s') = %s)::int;" % (name, value)  # false divides by zero

    return script


@contextmanager
def open_restricted_runner(
    dump: StoredDump, program: PgRestore, admin: SqlSession, log_in: LogIn
) -> Iterator[RestrictedRunner | None]:
    """Yield a runner with a new ``LoadRole``, or ``None`` if the server does not let that role log in."""
    tablespaces = {dump.toc.text(entry.tablespace) for entry in dump.toc.entries if entry.tablespace}

    with create_load_role(admin, tablespaces) as role:
        connected = log_in(role.login)
        if connected is None:
            role.remove()
            yield None
            return

        restricted_program, session = connected
        with closing(session):
            neutralize_session(session)
            as_role = EntryRunner(dump, restricted_program, _ResettingSession(session))
            yield RestrictedRunner(dump, program, role, as_role)

"""Fit the entries of a dump to the target server, so that they compute what they did on the source.

An *entry* holds the SQL for one object, or the COPY for one table's rows. A load rewrites each entry just before
pg_restore gets it. pg_restore runs with an empty search path, where a function that calls another one by its bare name
fails. So an entry that evaluates expressions is preceded by the settings that its owner had on the source.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import replace

from drkit.cluster.sql.session import SqlSession, split_identifiers
from drkit.sources.postgres import extensions
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.dump_format import POST_DATA, TABLE_DATA, Toc, TocEntry, for_other_releases
from drkit.sources.postgres.load import background_jobs
from drkit.sources.postgres.load.refused_rows import allow_nulls_statement
from drkit.sources.postgres.source_settings import PARSER_SETTINGS, owner_settings, set_statement

_EVALUATING = ("INDEX", "CONSTRAINT", "CHECK CONSTRAINT", "MATERIALIZED VIEW DATA")
"""The kinds of entries that evaluate expressions on the loaded rows."""
_WITH_EXPRESSIONS = (
    "TABLE",
    "VIEW",
    "MATERIALIZED VIEW",
    "DOMAIN",
    "DEFAULT",
    "TRIGGER",
    "POLICY",
    "RULE",
    "FUNCTION",
    "PROCEDURE",
)
_NEEDS_SETTINGS = re.compile(
    rb"GENERATED ALWAYS AS \(|\nPARTITION BY |DISTINCT FROM |NULLIF\(| USING \(|CASE \S|'::money"
    rb"|ROW\(|\) (IN|\S+ ANY|\S+ ALL) \( SELECT"
)
"""Expressions whose meaning depends on the session's settings.

DISTINCT FROM, NULLIF, USING, CASE and comparisons of rows use operators that pg_dump cannot qualify with a schema.
Without the source's search path, citext would compare as text.
"""
_GENERATED_BY_FUNCTION = re.compile(rb'GENERATED ALWAYS AS \(.*\.(\w+|"[^"]+")\(', re.DOTALL)
_WORD = re.compile(rb"[\w\x80-\xff]+")
_NO_STATEMENT = b";"
_EMPTY_PATH = b"\nset local search_path = '';\n"
_RESET = _EMPTY_PATH + "".join(f"set local {name} = {value};" for name, value in PARSER_SETTINGS.items()).encode()
"""Follows an entry that got its owner's settings, so that they do not reach the next entry of the transaction."""
_ENCODING_AND_SUPERUSER = "select getdatabaseencoding(), current_setting('is_superuser')::bool"
_TABLESPACES = "select spcname from pg_tablespace where has_tablespace_privilege(oid, 'create')"
_COLLATIONS = """select collname from pg_collation
 where collnamespace = 'pg_catalog'::regnamespace
   and collencoding in (-1, pg_char_to_encoding(getdatabaseencoding()))"""
_FUNCTIONS_WITHOUT_PATH = """
select p.oid::regprocedure::text from pg_proc p join pg_language l on l.oid = prolang
 where current_setting('server_version_num')::int >= 170000
   and p.oid > 16383 and prokind = 'f' and lanpltrusted and pg_has_role(proowner, 'usage')
   and pronamespace::regnamespace::text !~ '^pg_'
   and not exists (select from unnest(proconfig) as setting where starts_with(setting, 'search_path='))
   and not exists (select from pg_depend where (classid, objid, deptype) = (p.tableoid, p.oid, 'e'))"""
"""The users' functions that have no search path of their own; none before version 17. Lower OIDs are built in."""
MISSING_COLLATION = "collation {name} is not available; the database's default is used, which may sort differently"
_COLLATED = ("TABLE", "DOMAIN", "TYPE", "INDEX", "VIEW", "MATERIALIZED VIEW")
_SYSTEM_COLLATION = re.compile(rb"""'[^']*'|"[^"]*"| COLLATE (?:"?pg_catalog"?\.)?(?P<name>"[^"]+"|\w++)(?!\.)""")
"""Also matches quoted text, without a ``name``, so that a COLLATE inside it is left alone."""


def find_late_tables(toc: Toc) -> set[tuple[str, ...]]:
    """Return the schema and name of each table whose rows must be loaded last.

    Its generated columns call a function that may read other tables, and would silently find them empty.
    """
    calls = {}
    for entry in toc.entries:
        if entry.kind == "TABLE" and (call := _GENERATED_BY_FUNCTION.search(entry.definition)):
            calls[toc.name(entry)] = call.group().lower()

    if not calls:
        return set()

    readers = _functions_that_may_read(toc)
    return {table for table, text in calls.items() if readers.intersection(_WORD.findall(text))}


def _functions_that_may_read(toc: Toc) -> set[bytes]:
    """Return the first word of the name of each function that has a query, or names such a function."""
    functions_by_word: defaultdict[bytes, set[bytes]] = defaultdict(set)
    for entry in toc.entries:
        if entry.kind == "FUNCTION" and (name := _WORD.search(entry.tag.lower())):
            for word in _WORD.findall(entry.definition.lower()):
                functions_by_word[word].add(name.group())

    # Start with the functions that have a keyword of a query, and add their callers until there are no more.
    readers: set[bytes] = set()
    pending_words = [b"from", b"table"]
    while pending_words:
        new_readers = functions_by_word[pending_words.pop()] - readers
        readers |= new_readers
        pending_words += new_readers

    return readers


def _redefine_partitioned_exclusions(toc: Toc) -> dict[int, bytes]:
    """Return definitions, by entry id, with which the topmost table creates its exclusion constraint in all partitions.

    pg_dump creates one for each partition and attaches its index, which PostgreSQL 17 refuses (``CompareIndexInfo``).
    """
    constraints = (entry for entry in toc.entries if entry.kind == "CONSTRAINT")
    exclusions = {entry.id: entry for entry in constraints if b" EXCLUDE USING " in entry.definition}
    attachments = (entry for entry in toc.entries if entry.kind == "INDEX ATTACH")
    definitions: dict[int, bytes] = {}

    for attachment in attachments:
        for entry_id in exclusions.keys() & set(attachment.dependencies):
            constraint = exclusions[entry_id]
            is_of_partition = constraint.schema == attachment.schema and constraint.tag.endswith(b" " + attachment.tag)
            if is_of_partition:
                definitions[entry_id] = _NO_STATEMENT
                definitions[attachment.id] = _NO_STATEMENT
            else:
                for_all_partitions = constraint.definition.replace(b"ALTER TABLE ONLY ", b"ALTER TABLE ", 1)
                definitions.setdefault(entry_id, for_all_partitions)

    return definitions


class EntryAdapter:
    """Rewrites the entries of one dump for one empty database.

    Args:
        details: the dump's details from the descriptor.
        warnings: receives a message for each tablespace and collation that is replaced.
    """

    def __init__(self, toc: Toc, session: SqlSession, details: DumpDetails, warnings: list[str]) -> None:
        self._toc = toc
        self._session = session
        self._details = details
        self._warnings = warnings

        self._tablespaces = {"", "pg_default", *(name for (name,) in session.execute(_TABLESPACES))}
        self._collations = {name for (name,) in session.execute(_COLLATIONS)}

        tables = details.tables
        self._tables = {split_identifiers(name): name for name in tables}
        self._plain_tables = {key: name for key, name in self._tables.items() if not tables[name].partition_of}

        missing = {toc.text(entry.tablespace) for entry in toc.entries} - self._tablespaces
        warnings += [f"tablespace {name} is not available; the default tablespace is used" for name in sorted(missing)]

        self._prepared_extensions = extensions.installed_versions(session)
        ((self._encoding, self._is_superuser),) = session.execute(_ENCODING_AND_SUPERUSER)
        self._redefined = _redefine_partitioned_exclusions(toc)

        self.ids_needing_path: set[int] = set()
        """The entries that get the source's settings in any case. The caller sets it after a name was not found."""
        self.raised_limits: defaultdict[int, dict[str, str]] = defaultdict(dict)
        """Additional settings by entry id, such as more memory. The caller adds them before it repeats the entry."""

    def adapt(self, entry: TocEntry, *, freeze: bool) -> TocEntry:
        """Fit an entry to the target's tablespaces and collations, and give its expressions the source's settings.

        Jobs that the entry would start, such as pg_cron's, are suspended until ``background_jobs.resume``.

        Args:
            freeze: all tables are known to be created by this load, so they may be truncated and loaded frozen.
        """
        if entry.id in self._redefined:
            entry = replace(entry, definition=self._redefined[entry.id])

        if self._toc.text(entry.tablespace) not in self._tablespaces:
            entry = replace(entry, tablespace=b"")
        if entry.kind in _COLLATED:
            entry = replace(entry, definition=_SYSTEM_COLLATION.sub(self._available_collation, entry.definition))

        if correction := self._correction(entry):
            entry = replace(entry, definition=entry.definition + self._toc.encode(correction))

        entry = self._with_settings(for_other_releases(entry), freeze=freeze)
        return background_jobs.suspend(self._toc, entry, self._details, is_superuser=self._is_superuser)

    def _correction(self, entry: TocEntry) -> str:
        """Return the statement, if any, that must follow the entry to make its object like the original."""
        if entry.kind == "TABLE" and (table := self._tables.get(self._toc.name(entry))):
            # pg_dump does not record that a column allows nulls although that of a parent table does not.
            nullable = self._details.tables[table].nullable
            return allow_nulls_statement(table, nullable) if nullable else ""

        if entry.kind == "EXTENSION" and self._toc.text(entry.tag) in self._prepared_extensions:
            return extensions.move_statement(self._session, self._toc.text(entry.tag), self._toc.text(entry.definition))

        return ""

    def _with_settings(self, entry: TocEntry, *, freeze: bool) -> TocEntry:
        if entry.kind == TABLE_DATA:
            copy = self._copy_statement(entry, freeze=freeze)
            return replace(entry, copy=self._toc.encode(self.settings(entry)) + copy)

        has_expressions = entry.kind in _WITH_EXPRESSIONS and _NEEDS_SETTINGS.search(entry.definition)
        is_repeated = entry.id in self.ids_needing_path or entry.id in self.raised_limits

        if entry.kind in _EVALUATING and entry.id in self.ids_needing_path:
            entry = self._with_path_in_functions(entry)
        if entry.kind in _EVALUATING or has_expressions or is_repeated:
            return replace(entry, definition=self._toc.encode(self.settings(entry)) + entry.definition + _RESET)

        if entry.section == POST_DATA and entry.definition:  # in a single transaction, the path of COPY persists
            return replace(entry, definition=_EMPTY_PATH + entry.definition)

        return entry

    def _with_path_in_functions(self, entry: TocEntry) -> TocEntry:
        """Give the database's functions the session's search path while the entry runs, in the same transaction.

        Since version 17, PostgreSQL ignores the session's path when it builds an index or refreshes a view.
        """
        names = [name for (name,) in self._session.execute(_FUNCTIONS_WITHOUT_PATH)]
        before = "".join(f"alter function {name} set search_path from current;" for name in names)
        after = "".join(f"alter function {name} reset search_path;" for name in names)
        return replace(entry, definition=self._toc.encode(before) + entry.definition + self._toc.encode(after))

    def _copy_statement(self, entry: TocEntry, *, freeze: bool) -> bytes:
        """Return the entry's COPY, after the statement that clears its table if that is needed."""
        table = self._toc.name(entry)

        belongs_to_extension = table not in self._tables  # the details list only the users' tables
        if belongs_to_extension:
            # CREATE EXTENSION may have inserted rows that the dump has too. An extension that existed before the load
            # keeps its rows, except TimescaleDB: they are its own catalog, which the dump's must replace.
            keep = sorted(self._prepared_extensions.keys() - {"timescaledb"})
            delete = extensions.delete_initial_rows_statement(table, keep=keep)
            return self._toc.encode(delete) + entry.copy

        name = self._plain_tables.get(table)
        if name is None or not freeze:
            return entry.copy

        # Frozen rows speed up the load and the index builds. FREEZE needs a TRUNCATE in the same transaction.
        return self._toc.encode(f"truncate only {name};") + entry.copy.rstrip(b";\n") + b" (freeze);\n"

    def _available_collation(self, match: re.Match[bytes]) -> bytes:
        """Return the matched text or, with a warning, the default collation in place of a missing one."""
        name = self._toc.text(match["name"])
        if not name or split_identifiers(name)[0] in self._collations:
            return match.group()

        warning = MISSING_COLLATION.format(name=name)
        if warning not in self._warnings:
            self._warnings.append(warning)

        return b' COLLATE pg_catalog."default"'

    def settings(self, entry: TocEntry) -> str:
        """Return the statement that gives the current transaction the settings for the entry's expressions."""
        owner = self._toc.text(entry.owner)
        schema = self._toc.text(entry.schema)
        is_refresh = entry.kind == "MATERIALIZED VIEW DATA"
        settings = owner_settings(self._details, owner=owner, schema=schema, parser=is_refresh)

        if is_refresh:
            settings["row_security"] = "on"  # pg_restore turns it off, which fails if a policy applies to the owner
        elif "lc_monetary" in self._details.session:  # amounts are read as pg_dump wrote them
            settings["lc_monetary"] = self._details.session["lc_monetary"]

        if entry.kind == TABLE_DATA and self._details.encoding == "SQL_ASCII":
            settings["client_encoding"] = self._encoding  # otherwise COPY stores invalid text in a UTF8 database

        settings["client_min_messages"] = "error"  # a function may warn about every row
        return set_statement(settings | self.raised_limits.get(entry.id, {}), local=True)

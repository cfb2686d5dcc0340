"""Tell from the text of a dump's entry whether creating it can run code, and whether that needs a superuser.

An *entry* holds the SQL for one object. ``entry_runner`` asks these questions when a superuser loads a dump. It gives
each entry that may run code to a role without privileges, because an ordinary user may have written that code.
"""

from __future__ import annotations

import re
from collections.abc import Container, Sequence

from drkit.sources.postgres.dump_format import TocEntry

ROUTINES = ("FUNCTION", "PROCEDURE")

# The first four alternatives skip text that PostgreSQL only stores: a function's body, its settings, the options of a
# foreign table, and quoted names. The last two find what it evaluates. A definition is scanned from the left, so quoted
# text cannot imitate any of them.
_TOKEN = re.compile(
    rb"""\n[ ]{4}AS[ ][$'].*
    | \n[ ]{4}SET[ ]%(name)s[ ]TO[ ]%(text)s(?:,[ ]%(text)s)*
    | \bOPTIONS[ ]\((?:\n[ ]{4}%(name)s[ ]%(text)s,?)+\n\)
    | "[^"]*"
    | (?P<planned>GENERATED[ ]ALWAYS[ ]AS[ ]\(|\nPARTITION[ ]BY[ ])
    | (?P<literal>%(text)s)(?:::(?P<type>%(name)s(?:\.%(name)s)?))?"""
    % {b"name": rb'(?:(?>"[^"]*")++|\w++)', b"text": rb"(?>'[^']*')++"},
    re.VERBOSE | re.DOTALL,
)
_TRUSTED_LANGUAGE = re.compile(rb'\n    LANGUAGE "?(sql|plpgsql)\b')
_PRIVILEGED_OPTION = re.compile(rb' (LEAKPROOF|SUPPORT)\b|\n    SET (?!"?search_path\b)\S+ TO ')
_UNTRUSTED_LANGUAGE = re.compile(rb"(?<! RETURNS trigger)\n    LANGUAGE (c|internal|\w+u)\b(?! IMMUTABLE)")
"""C, internal, or a language such as plpython3u, unless the function is a trigger or immutable."""


def may_run_code(entry: TocEntry, enums: Container[bytes] = ()) -> bool:
    """Return whether PostgreSQL may call a user's function while it creates the entry's object.

    It does so when it plans a generated column or a partition key, and when it reads a literal of a domain with checks.
    A dump qualifies each type that is not built in, so ``'x'::text`` is safe, and ``'x'::public.email`` is not. Neither
    is a bare ``'x'``, which can get any type from an overloaded function.

    Args:
        enums: the qualified names of types that are known to be enums, which have no checks.
    """
    for token in _TOKEN.finditer(entry.definition):
        if token["planned"]:
            return True

        type_name = token["type"] or b"unknown"
        is_built_in = b"." not in type_name and type_name.strip(b'"') != b"unknown"
        if token["literal"] and not is_built_in and type_name not in enums:
            return True

    return False


def is_ordinary_routine(entry: TocEntry) -> bool:
    """Return whether the entry is a function or procedure that any role can create."""
    if entry.kind not in ROUTINES or _PRIVILEGED_OPTION.search(entry.definition):
        return False
    return _TRUSTED_LANGUAGE.search(entry.definition) is not None


def find_enums(entries: Sequence[TocEntry]) -> dict[int, bytes]:
    """Return the qualified name of each enum type, by the id of its entry."""
    enums = {}
    for entry in entries:
        name = entry.drop.removeprefix(b"DROP TYPE ").rstrip(b";\n")
        if entry.definition.startswith(b"CREATE TYPE %s AS ENUM" % name):
            enums[entry.id] = name

    return enums


def find_extension_children(entries: Sequence[TocEntry]) -> set[int]:
    """Return the entry ids of the tables that inherit only from an extension's tables, which have no entries.

    Creating such a table requires owning its parent.
    """
    tables = {entry.id: entry for entry in entries if entry.kind in ("TABLE", "FOREIGN TABLE")}
    children = (entry for entry in tables.values() if b"\nINHERITS (" in entry.definition)
    return {entry.id for entry in children if tables.keys().isdisjoint(entry.dependencies)}


def find_closed_functions(entries: Sequence[TocEntry]) -> set[int]:
    """Return the entry ids of the functions that PUBLIC may not call, and that have the server's own privileges.

    Those come from the language, such as C. Immutable ones are left out: indexes and generated columns need them.
    """
    privileges = (entry for entry in entries if entry.kind == "ACL" and b" FROM PUBLIC;" in entry.definition)
    revoked = {entry_id for entry in privileges for entry_id in entry.dependencies}

    routines = (entry for entry in entries if entry.id in revoked and entry.kind in ROUTINES)
    return {entry.id for entry in routines if _UNTRUSTED_LANGUAGE.search(entry.definition)}

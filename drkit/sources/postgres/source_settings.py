"""The settings that influence restored data: recorded at backup, and applied while a dump is loaded.

Generated columns, index entries and materialized views are computed again by a restore. Each is computed with the
settings that its owner had in the source database.
"""

from __future__ import annotations

from collections.abc import Mapping

from drkit.cluster.sql.session import SqlSession, quote_identifier, quote_literal, try_statement
from drkit.sources.postgres.database_settings import read_stored_settings
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.system_catalog import parse_list_setting

SourceSettings = dict[str, dict[str, str]]
"""The database's settings under the key ``""``, and under each role's name those that the role overrides."""

_ALL_ROLES = ""

PARSER_SETTINGS = {
    "array_nulls": "on",
    "transform_null_equals": "off",
    "quote_all_identifiers": "off",
    "xmloption": "content",
}
"""Settings that change how SQL and rows are parsed or quoted, with the values under which a dump must be loaded.

With ``array_nulls = off``, for example, the NULL in ``{1,NULL}`` would be read as text. The source's own values apply
only while a materialized view is refreshed.
"""

_RECORDED_SETTINGS = (
    *PARSER_SETTINGS,
    "timezone",
    "timezone_abbreviations",
    "datestyle",
    "intervalstyle",
    "extra_float_digits",
    "bytea_output",
    "xmlbinary",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "default_text_search_config",
    "search_path",
)

NEUTRAL_SETTINGS = {
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "transaction_timeout": "0",
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read committed",
    "array_nulls": "on",
    "transform_null_equals": "off",
    "constraint_exclusion": "partition",
    "temp_file_limit": "-1",
    "session_replication_role": "replica",  # no triggers or event triggers
    "event_triggers": "off",  # not even those that are enabled ALWAYS; since PostgreSQL 17
    "lc_messages": "C",
}
"""Overrides for the target's settings that could stop a load or change its meaning."""

_RAISE_STACK_DEPTH = """do $$ begin
    if pg_size_bytes(current_setting('max_stack_depth')) < pg_size_bytes('7MB') then
        set max_stack_depth = '7MB';
    end if;
exception when others then null; end $$;
"""
"""Deeply nested values and expressions need it. Linux gives a process 8 MB, and PostgreSQL advises a margin of 1 MB."""


def read_source_settings(session: SqlSession) -> SourceSettings:
    """Return the settings that new sessions get, including custom ones such as ``app.currency``."""
    names = ", ".join(map(quote_literal, _RECORDED_SETTINGS))
    rows = session.execute(f"select lower(name), reset_val from pg_settings where lower(name) in ({names})")  # noqa: S608 - constants
    settings = {_ALL_ROLES: {str(name): str(value) for name, value in rows}}
    owners = {name for (name,) in session.execute("select distinct pg_get_userbyid(relowner) from pg_class")}

    for setting in read_stored_settings(session):
        name = setting.name.lower()
        is_custom = "." in name
        is_relevant = is_custom or name in _RECORDED_SETTINGS
        applies_to_an_owner = setting.role is None or setting.role in owners

        if is_relevant and applies_to_an_owner and setting.value is not None:
            role_settings = settings.setdefault(setting.role or _ALL_ROLES, {})
            role_settings[name] = setting.value

    return settings


def store_source_settings(session: SqlSession, database: str, details: DumpDetails) -> None:
    """Give a scratch database the settings that all roles had in the source, except those that its server rejects."""
    settings = details.settings.get(_ALL_ROLES, {})
    session.execute(set_statement(settings, local=False))

    for name in settings:
        try_statement(session, f"alter database {quote_identifier(database)} set {quote_identifier(name)} from current")


def owner_settings(details: DumpDetails, *, owner: str, schema: str, parser: bool = False) -> dict[str, str]:
    """Return the settings under which the expressions of an object are evaluated, from its dump's details.

    Args:
        parser: include the source's values of ``PARSER_SETTINGS``.
    """
    settings = {**details.settings.get(_ALL_ROLES, {}), **details.settings.get(owner, {})}
    if not parser:
        settings = {name: value for name, value in settings.items() if name not in PARSER_SETTINGS}

    recorded_path = parse_list_setting(settings.get("search_path", ""))
    owner_path = [owner if name == "$user" else name for name in recorded_path]

    # Dumps do not qualify built-in names, so pg_catalog comes first. The object's schema and those of the extensions
    # are added, because applications often put them on the path themselves.
    path = ["pg_catalog", *owner_path, schema, *details.extensions.schemas]
    settings["search_path"] = ", ".join(quote_identifier(name) for name in path if name)
    return settings


def set_statement(settings: Mapping[str, str], *, local: bool) -> str:
    """Return a statement that applies the settings, except those that the server or the user's privileges reject.

    Args:
        local: apply them only until the end of the transaction.
    """
    blocks = []
    for name, value in settings.items():
        call = f"pg_catalog.set_config({quote_literal(name)}, {quote_literal(value)}, {local})"
        blocks.append(f"begin perform {call}; exception when others then null; end; ")

    body = f"begin {''.join(blocks)}end"
    return f"do {quote_literal(body)};\n"


def neutral_script() -> str:
    """Return the statements that prepare a session of a restore."""
    return set_statement(NEUTRAL_SETTINGS, local=False) + _RAISE_STACK_DEPTH


def neutralize_session(session: SqlSession) -> None:
    """Apply ``NEUTRAL_SETTINGS`` to a session of a restore."""
    session.execute("set statement_timeout = 0")  # first, so that a short timeout cannot cancel the script
    session.execute(neutral_script())

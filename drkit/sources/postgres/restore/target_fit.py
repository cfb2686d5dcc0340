"""Compare a target's server and database with what a dump needs: locale, encoding and extensions.

Images of PostgreSQL create a database at their first start, with their own locale and often with extensions. A dump
may load into it without an error, and the application still fails: Synapse, for example, requires the collation C.

These checks run before a load, and leave nothing changed: they test a privilege with a statement that is rolled back.
"The user" is the role as which drkit connects.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing, suppress

from drkit.cluster.sql.session import (
    INSUFFICIENT_PRIVILEGE,
    SqlSession,
    StatementFailed,
    quote_identifier,
    quote_literal,
    try_statement,
)
from drkit.common.errors import SourceFailed
from drkit.sources.postgres import extensions, system_catalog
from drkit.sources.postgres.client.database_access import DatabaseServer
from drkit.sources.postgres.details import DatabaseProperties, DumpDetails

_LOCALE_PROPERTIES = ("provider", "collate", "ctype", "locale", "icu_rules")
_UNTRUSTED_EXTENSIONS = """
select name from pg_available_extensions join pg_available_extension_versions using (name)
 where version = default_version and superuser and not trusted"""
_INSTALLED_EXTENSIONS = """
select extname, extversion, nspname, extrelocatable from pg_extension join pg_namespace n on n.oid = extnamespace"""


def describe_conflicts(session: SqlSession, details: DumpDetails) -> list[str]:
    """Return the differences between the session's database and the original that a load cannot remove."""
    ((encoding,),) = session.execute("select getdatabaseencoding()")
    conflicts = _describe_other_locale(system_catalog.read_properties(session), details.properties)

    if encoding not in (details.encoding, "UTF8"):  # the load converts to UTF8
        conflicts.append(f"the encoding {encoding} instead of {details.encoding}")

    for name, version, schema, is_relocatable in session.execute(_INSTALLED_EXTENSIONS).fetchall():
        original_schema = details.extensions.schema_of.get(name, schema)
        if schema != original_schema and not is_relocatable:
            conflicts.append(f"the extension {name} in the schema {schema} instead of {original_schema}")

        original_version = details.versions.extensions.get(name, version)
        if name == "timescaledb" and version != original_version:  # its catalog is part of the dump
            conflicts.append(f"{name} {version} instead of {original_version}")

    return conflicts


def _describe_other_locale(current: DatabaseProperties, original: DatabaseProperties) -> list[str]:
    current_values = current.by_name()

    differences = []
    for name, expected in original.by_name().items():
        actual = current_values[name]
        if name in _LOCALE_PROPERTIES and not system_catalog.is_same_property(name, actual, expected):
            differences.append(f"{name} {actual!r} instead of {expected!r}")

    return differences


def list_missing_locales(session: SqlSession, details: DumpDetails) -> list[str]:
    """Return the locales without which the server cannot create a database like the original."""
    original = details.properties
    missing = [name for name in sorted({original.collate, original.ctype}) if not _has_locale(session, name)]

    icu_collations = "select 1 from pg_collation where collprovider = 'i' limit 1"
    if original.provider == "icu" and not session.execute(icu_collations).fetchall():
        missing.append(f"{original.locale} (ICU)")

    return missing


def _has_locale(session: SqlSession, name: str) -> bool:
    """Ask the server's C library, as any user may. ``pg_collation`` has only the locales that initdb saw."""
    return not try_statement(session, f"select set_config('lc_time', {quote_literal(name)}, true)")


def list_denied_here(session: SqlSession, details: DumpDetails) -> list[str]:
    """Return the dump's extensions that the session's database does not have, and that its user may not create."""
    if _is_superuser(session):
        return []

    absent = details.versions.extensions.keys() - extensions.installed_versions(session).keys()
    return sorted(name for name in absent if _is_extension_denied(session, name))


def list_denied_in_new_database(session: SqlSession, server: DatabaseServer, details: DumpDetails) -> list[str]:
    """Return the dump's extensions that the user may not create even in a database of their own.

    Managed services let their administrators create extensions for which the catalog demands a superuser. So each of
    these is tried in a database that does not have it.
    """
    if _is_superuser(session):
        return []

    denied = {name for (name,) in session.execute(_UNTRUSTED_EXTENSIONS)} & details.versions.extensions.keys()
    for database in server.maintenance_databases:
        if denied:
            denied -= _find_allowed(server.with_database(database), denied)

    return sorted(denied)


def _find_allowed(server: DatabaseServer, names: set[str]) -> set[str]:
    """Return the extensions that a trial in this database shows to be permitted; none if the user cannot connect."""
    with suppress(SourceFailed), closing(server.connect()) as session:
        absent = names - extensions.installed_versions(session).keys()
        return {name for name in absent if not _is_extension_denied(session, name)}

    return set()


def list_denied_settings(session: SqlSession, database: str, properties: DatabaseProperties) -> list[str]:
    """Return the names of the settings that the user may not give to this database, which they own."""
    if _is_superuser(session):
        return []

    denied = []
    for role, settings in properties.settings:
        for setting in settings:
            statement = system_catalog.setting_statement(quote_identifier(database), role, setting)
            if _is_denied(session, statement):
                name, _, _value = setting.partition("=")
                denied.append(f"{name} for {role}" if role else name)

    return denied


def template_provides(server: DatabaseServer, details: DumpDetails, names: Iterable[str]) -> bool:
    """Return whether a database made from ``template1`` can take the dump, and has these extensions."""
    with suppress(SourceFailed), closing(server.with_database("template1").connect()) as session:
        ((encoding,),) = session.execute("select getdatabaseencoding()")
        is_like_original = encoding == details.encoding and not describe_conflicts(session, details)
        has_extensions = set(names) <= extensions.installed_versions(session).keys()
        return is_like_original and has_extensions and not system_catalog.list_user_objects(session)

    return False


def _is_superuser(session: SqlSession) -> bool:
    ((is_superuser,),) = session.execute("select current_setting('is_superuser')::bool")
    return bool(is_superuser)


def _is_extension_denied(session: SqlSession, name: str) -> bool:
    return _is_denied(session, f"create extension {quote_identifier(name)} cascade")


def _is_denied(session: SqlSession, statement: str) -> bool:
    """Return whether a privilege for a statement is missing, by a trial. The load reports any other refusal."""
    session.execute("begin read write")
    try:
        session.execute("set local search_path = public, pg_catalog")
        session.execute(statement)
    except StatementFailed as error:
        return error.sqlstate == INSUFFICIENT_PRIVILEGE
    finally:
        session.execute("rollback")

    return False

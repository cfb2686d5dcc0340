"""Database-level properties, which pg_dump omits."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from drkit.postgres.quoting import identifier, literal

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from drkit.postgres.session import Session

Properties = dict[str, Any]
"""Keys: owner, provider, collate, ctype, locale, connection_limit, comment, privileges, settings."""

_PROVIDERS = {"i": "icu", "b": "builtin"}
_LISTS = frozenset(
    {
        "search_path",
        "temp_tablespaces",
        "session_preload_libraries",
        "local_preload_libraries",
        "unix_socket_directories",
    }
)
"""Settings whose value is a list of names (PostgreSQL, GUC_LIST_QUOTE)."""
_LIST_ITEM = re.compile(r'\s*(?:"((?:[^"]|"")*)"|([^",]+))\s*(?:,|$)')
_SET_LATER = ("connection_limit", "comment", "privileges", "settings")


def read(session: Session) -> Properties:
    """Return the current database's properties. Uses JSON because the catalog's columns vary by version."""
    row = session.execute(
        """select to_jsonb(d), pg_catalog.pg_get_userbyid(d.datdba),
                  pg_catalog.shobj_description(d.oid, 'pg_database')
             from pg_catalog.pg_database d where d.datname = current_database()"""
    ).fetchone()
    assert row is not None  # noqa: S101 - the current database always exists
    catalog, owner, comment = row
    privileges = session.execute(
        """select case a.grantee when 0 then null else pg_catalog.pg_get_userbyid(a.grantee) end,
                  a.privilege_type, a.is_grantable
             from pg_catalog.pg_database d, pg_catalog.aclexplode(d.datacl) a
            where d.datname = current_database() and a.grantee <> d.datdba order by 1 nulls first, 2"""
    ).fetchall()
    settings = session.execute(
        """select r.rolname, s.setconfig from pg_catalog.pg_db_role_setting s
             join pg_catalog.pg_database d on d.oid = s.setdatabase
             left join pg_catalog.pg_roles r on r.oid = s.setrole
            where d.datname = current_database() order by 1 nulls first"""
    ).fetchall()
    return {
        "owner": owner,
        "provider": _PROVIDERS.get(catalog.get("datlocprovider", "c"), "libc"),
        "collate": catalog["datcollate"],
        "ctype": catalog["datctype"],
        "locale": catalog.get("datlocale") or catalog.get("daticulocale") or "",
        "connection_limit": catalog["datconnlimit"],
        "comment": comment,
        # None means PostgreSQL's defaults; an empty list means that all privileges were revoked.
        "privileges": None if catalog["datacl"] is None else [list(grant) for grant in privileges],
        "settings": [[role, sorted(values)] for role, values in settings],
    }


def creation(name: str, encoding: str, wanted: Mapping[str, Any]) -> str:
    """Return a ``CREATE DATABASE`` statement with the original encoding and locale."""
    statement = (
        f"create database {identifier(name)} template template0 encoding {literal(encoding)}"
        f" lc_collate {literal(wanted['collate'])} lc_ctype {literal(wanted['ctype'])}"
    )
    provider = wanted["provider"]
    if provider != "libc" and wanted["locale"]:
        statement += f" locale_provider {provider} {provider}_locale {literal(wanted['locale'])}"
    return statement


def statements(name: str, wanted: Mapping[str, Any], now: Mapping[str, Any], *, resumed: bool = False) -> list[str]:
    """Return the statements that restore the original properties, except those already set in the target.

    Args:
        resumed: treat a subset of the original properties as the work of an interrupted attempt, and complete it.
    """
    database = identifier(name)
    queries = []
    if wanted["connection_limit"] != -1 and now["connection_limit"] == -1:
        queries.append(f"alter database {database} connection limit {literal(wanted['connection_limit'])}")
    if wanted["comment"] and not now["comment"]:
        queries.append(f"comment on database {database} is {literal(wanted['comment'])}")
    grants, existing = wanted["privileges"], now["privileges"]
    if grants is not None and (existing is None or (resumed and all(grant in grants for grant in existing))):
        queries.append(f"revoke all on database {database} from public")
        queries += [_grant(database, *grant) for grant in grants]
    if not now["settings"] or (resumed and _settings(now) <= _settings(wanted)):
        for role, values in wanted["settings"]:
            queries += [_setting(database, role, value) for value in values]
    return queries


def _settings(properties: Mapping[str, Any]) -> set[tuple[str | None, str]]:
    return {(role, value) for role, values in properties["settings"] for value in values}


def _grant(database: str, grantee: str | None, privilege: str, grantable: bool) -> str:  # noqa: FBT001 - a row
    recipient = "public" if grantee is None else identifier(grantee)
    keywords = {"CONNECT": "connect", "CREATE": "create", "TEMPORARY": "temporary"}
    return f"grant {keywords[privilege]} on database {database} to {recipient}" + (" with grant option" if grantable else "")


def _setting(database: str, role: str | None, value: str) -> str:
    key, _, text = value.partition("=")
    items = list_items(text) if key in _LISTS else [text]
    # Custom settings of extensions and applications have dotted names.
    quoted_key = ".".join(map(identifier, key.split(".")))
    prefix = f"alter database {database}" if role is None else f"alter role {identifier(role)} in database {database}"
    return f"{prefix} set {quoted_key} to {', '.join(map(literal, items))}"


def list_items(text: str) -> list[str]:
    """Return the unquoted names in a list setting. As in PostgreSQL, an empty list is one empty name."""
    names = [quoted.replace('""', '"') if quoted else plain.strip() for quoted, plain in _LIST_ITEM.findall(text)]
    return names or [""]


def differences(wanted: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Describe the properties of a restored database that differ from the original."""
    compared: Iterable[str] = ("owner", "provider", "collate", "ctype", "locale", *_SET_LATER)
    return [f"{name} is {now[name]!r}, was {wanted[name]!r}" for name in compared if wanted[name] != now[name]]

"""Read the settings that are stored for a database and its roles.

Any role can store settings for itself in any database, even in one that it cannot connect to. They may be huge, and
have the encoding of the database in which they were set. Neither must fail a backup or a restore.
"""

from __future__ import annotations

from dataclasses import dataclass

from drkit.cluster.sql.session import SqlSession
from drkit.sources.postgres.dump_format import python_codec
from drkit.sources.postgres.role_script import MAX_SETTING_BYTES

_MAX_TOTAL_BYTES = 4 * MAX_SETTING_BYTES

# Each NAME=VALUE comes as hex digits, or as null if it exceeds a limit. Short settings count toward the total first,
# so that long ones cannot displace them. The cast to bytea does not check the encoding, but needs each backslash
# (character 92) doubled. In pg_db_role_setting, the OID 0 stands for all databases or all roles.
_SETTINGS = f"""
select rolname, setdatabase <> 0, split_part(setting, '=', 1),
       case when octet_length(setting) <= {MAX_SETTING_BYTES}
             and sum(octet_length(setting)) over (order by octet_length(setting)) <= {_MAX_TOTAL_BYTES}
            then encode(replace(setting, chr(92), chr(92) || chr(92))::bytea, 'hex') end
  from pg_db_role_setting left join pg_roles r on r.oid = setrole, unnest(setconfig) as setting
 where setdatabase = (select oid from pg_database where datname = current_database())
    or setdatabase = 0 and (setrole = 0 or setrole in (select relowner from pg_class))
 order by 2, 1 nulls first, 3"""  # noqa: S608 - constants


@dataclass(frozen=True, kw_only=True)
class StoredSetting:
    """The result of one ``ALTER DATABASE … SET`` or ``ALTER ROLE … SET``."""

    role: str | None
    """None for all roles."""
    is_for_database: bool
    """False if it applies in all databases."""
    name: str
    value: str | None
    """None if it is too long, or invalid in the database's encoding."""


def read_stored_settings(session: SqlSession) -> list[StoredSetting]:
    """Return the server-wide settings, and then those of the session's database, which override them.

    A server-wide setting is included only if it is for all roles, or for a role that owns a relation in this database.
    """
    settings = []
    for role, is_for_database, name, hex_digits in session.execute(_SETTINGS).fetchall():
        value = _decode_value(session, hex_digits) if hex_digits else None
        settings.append(StoredSetting(role=role, is_for_database=is_for_database, name=name, value=value))

    return settings


def describe_unreadable_settings(session: SqlSession) -> list[str]:
    """Name each setting of this database that a backup leaves out."""
    descriptions = []
    for setting in read_stored_settings(session):
        if setting.is_for_database and setting.value is None:
            descriptions.append(f"{setting.name} of role {setting.role}" if setting.role else setting.name)

    return descriptions


def _decode_value(session: SqlSession, hex_digits: str) -> str | None:
    """Return the value of an encoded ``NAME=VALUE``, or None if the text is invalid in the database's encoding."""
    assignment = bytes.fromhex(hex_digits)
    if assignment.isascii():
        codec = "ascii"
    else:
        ((encoding,),) = session.execute("select getdatabaseencoding()")
        codec = python_codec(encoding)

    try:
        _, _, value = assignment.decode(codec).partition("=")
    except UnicodeDecodeError:
        return None

    return value

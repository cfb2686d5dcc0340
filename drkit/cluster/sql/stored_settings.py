"""Overrides for the settings that ``ALTER DATABASE … SET`` and ``ALTER ROLE … SET`` store.

The owner of a database chooses the settings of every session in it, also of a superuser's. Some of them end a session
before its first statement. Only start-up options take precedence early enough (PostgreSQL, "Setting Parameters"), but
poolers refuse such options, and a PostgreSQL server refuses the names that its version does not know.

*Start-up options* are the settings that a client sends with its login. drkit uses ``startup_options`` where it can, and
runs ``OVERRIDE_STORED_SETTINGS`` after the login for the rest.
"""

from __future__ import annotations

_OVERRIDES = {
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "transaction_timeout": "0",
    "tcp_user_timeout": "0",
    "default_transaction_isolation": "read committed",
    "default_transaction_deferrable": "off",
    "local_preload_libraries": "",
    "client_min_messages": "notice",
    "jit": "off",
}
_FIRST_MAJOR = {"idle_session_timeout": 14, "transaction_timeout": 17}
"""The major version that introduced a setting, for the settings that not every version has."""
_OVERRIDE_ROWS = ", ".join(f"('{name}', '{value}')" for name, value in _OVERRIDES.items())

UNKNOWN_MAJOR = 0
"""The version of a PostgreSQL server before the first login. It gets only the overrides that every version has."""

OVERRIDE_STORED_SETTINGS = f"""
select set_config(name, value, false) from pg_settings join (values {_OVERRIDE_ROWS}) as own (name, value) using (name)
 where source in ('global', 'database', 'user', 'database user')"""  # noqa: S608 - constants
"""Overrides the stored settings in a session that has started without the options. It needs an empty search path."""


def startup_options(major: int) -> str:
    """Return the overrides that a major version knows, in the format of ``PGOPTIONS``: ``-c NAME=VALUE -c …``."""
    options = []
    for name, value in _OVERRIDES.items():
        if major >= _FIRST_MAJOR.get(name, UNKNOWN_MAJOR):
            escaped_value = value.replace(" ", "\\ ")
            options.append(f"-c {name}={escaped_value}")

    return " ".join(options)

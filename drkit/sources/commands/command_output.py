"""The error output of a command source, which may quote its arguments, its environment or rows in any form."""

from __future__ import annotations

import re

from drkit.common.disclosure.hidden_values import HIDDEN, SHOW_VARIABLE, SYSTEM_ERRORS, show_on_request

_OWN_PREFIX = "drkit: "
"""Marks the messages of drkit's scripts."""
_KNOWN_PHRASES = (
    SYSTEM_ERRORS,
    r"not found|syntax error|Killed|timed out|timeout|out of memory|Authentication failed",
    r"error while loading shared libraries|disk is full",
    # PostgreSQL
    r"does not exist|no password supplied|server version mismatch|must be owner|too many clients|depend on it",
    # MariaDB and MySQL
    r"ERROR \d{4} \(\w{5}\)(?: at line \d+)?|error:? \d{4}|Access denied|Can't connect|Lost connection|gone away",
    r"Duplicate entry|Unknown (?:database|collation|column|storage engine)|doesn't exist|already exists|is full",
    # Redis, MongoDB and SQLite
    r"NOAUTH|WRONGPASS|NOPERM|LOADING|unknown command|Can't handle RDB format version \d+|Unauthorized|duplicate key",
    r"cannot dump with oplog while renames occur",
    r"database is locked|disk image is malformed|not a database|unable to open database|readonly database",
)
_KNOWN = re.compile(rf"\b(?:{'|'.join(_KNOWN_PHRASES)})(?!\w)", re.IGNORECASE)


def public_command_output(output: str) -> str:
    """Return drkit's own lines, and of all others only the known error codes and phrases."""
    lines = output.splitlines()
    public = [line.removeprefix(_OWN_PREFIX) for line in lines if line.startswith(_OWN_PREFIX)]
    if others := [line for line in lines if not line.startswith(_OWN_PREFIX)]:
        phrases = dict.fromkeys(_KNOWN.findall("\n".join(others)))
        public.append(f"its output: {', '.join([*phrases, HIDDEN])} (set {SHOW_VARIABLE}=1 to see all of it)")
    return show_on_request(output, "\n".join(public))

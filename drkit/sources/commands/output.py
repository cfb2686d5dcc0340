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
    r"disk I/O error|table is locked|schema has changed|locking protocol|malformed database schema",
    r"no such (?:table|module)",
)
_KNOWN = re.compile(rf"\b(?:{'|'.join(_KNOWN_PHRASES)})(?!\w)", re.IGNORECASE)

_MYSQL_CODE = r"(?!164[2-4])\d{4}"
"""The excluded codes carry the text of a SIGNAL statement, which may have values without quotes."""
_MYSQL_DUMP = r"\S*(?:mysqldump|mariadb-dump): "
_REASON_FORMATS = tuple(
    re.compile(pattern)
    for pattern in (
        rf"(?P<code>ERROR {_MYSQL_CODE} \((?!45)\w{{5}}\)(?: at line \d+)?): (?P<reason>.+)",
        rf'{_MYSQL_DUMP}(?P<code>(?:Error|Got error:) {_MYSQL_CODE}): "?(?P<reason>.+?)(?: at row: \d+)?',
        rf"{_MYSQL_DUMP}Couldn't execute '.*?': (?P<reason>.+) \((?P<code>{_MYSQL_CODE})\)",
        r"(?:pg_\w+|psql): error: .*?(?P<code>FATAL): +(?P<reason>.+)",
        r"(?P<code>pg_dump|pg_dumpall): (?:error|detail): (?P<reason>.+)",
        r"\d{4}-\d\d-\d\dT\S+\t(?P<code>Failed): (?P<reason>.+)",  # MongoDB's tools
        r"(?:\(error\) |P?SYNC with master failed: -?)(?P<code>[A-Z]+) (?P<reason>.+)",  # redis-cli
        r"(?P<code>ERR|BUSY|LOADING|MASTERDOWN|MISCONF|OOM|READONLY) (?P<reason>.+)",  # redis-cli in a pipe
    )
)
"""How the databases' clients print an error of their server. These servers put values into quotes or braces."""
_NAMED_OBJECT = (
    r"""(?i:table|view|database|schema|relation|collection|column|user|role) (?:`[\w.$-]+`|'[\w.$-]+'|"[\w.$-]+")"""
)
_WORD = r"\(?[A-Za-z_]+(?:n't|-[a-z]+|\(s\))?\)?"
_TOKEN = re.compile(rf"(?P<public>(?:{_NAMED_OBJECT}|{_WORD})[.,:;]?(?!\S))|\S+")
_START_OF_VALUE = re.compile(r"""['"`{\[=]""")


def public_command_output(output: str) -> str:
    """Return drkit's own lines, a database server's reasons without values, and known phrases of all other lines."""
    lines = output.splitlines()
    public = [line.removeprefix(_OWN_PREFIX) for line in lines if line.startswith(_OWN_PREFIX)]
    if others := [line for line in lines if not line.startswith(_OWN_PREFIX)]:
        public.append(f"its output: {_summarize(others)}")
    return show_on_request(output, "\n".join(public))


def _summarize(lines: list[str]) -> str:
    reasons = [_server_reason(line) for line in lines]
    shown = "; ".join(dict.fromkeys(filter(None, reasons)))

    parts = [shown] if shown else []
    parts += [phrase for phrase in dict.fromkeys(_KNOWN.findall("\n".join(lines))) if phrase not in shown]
    if not all(reasons):
        parts.append(HIDDEN)

    summary = ", ".join(parts)
    return f"{summary} (set {SHOW_VARIABLE}=1 to see all of it)" if HIDDEN in summary else summary


def _server_reason(line: str) -> str:
    for pattern in _REASON_FORMATS:
        if match := pattern.fullmatch(line):
            return f"{match['code']}: {_without_values(match['reason'])}"
    return ""


def _without_values(reason: str) -> str:
    """Keep plain words and the names of objects. A value may contain its own closing quote, so the text ends there."""
    words = []
    for token in _TOKEN.finditer(reason):
        words.append(token["public"] or HIDDEN)
        if not token["public"] and _START_OF_VALUE.search(token.group()):
            break
    return " ".join(words)

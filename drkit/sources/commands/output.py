"""Reduce the error output of a command source to what is safe to show.

The output may quote the command's arguments, its environment or rows in any form. So all of it is hidden, except:

- the messages of drkit's own scripts,
- a database server's reason for an error, without its values, if the line has a known format,
- known phrases, such as "Access denied", from any line.
"""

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
    # Redis and MongoDB
    r"NOAUTH|WRONGPASS|NOPERM|LOADING|unknown command|Can't handle RDB format version \d+|Unauthorized|duplicate key",
    r"cannot dump with oplog while renames occur",
)
_KNOWN_PHRASE = re.compile(rf"\b(?:{'|'.join(_KNOWN_PHRASES)})(?!\w)", re.IGNORECASE)

_MYSQL_CODE = r"(?!164[2-4])\d{3,4}"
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
    r"""(?i:table|view|database|schema|relation|collection|column|user|role) (?:`[\w.$-]+`|'[\w./$-]+'|"[\w.$-]+")"""
)
_WORD = r"\(?[A-Za-z_]+(?:n't|-[a-z]+|\(s\))?\)?"
_TOKEN = re.compile(rf"(?P<public>(?:{_NAMED_OBJECT}|{_WORD})[.,:;]?(?!\S))|\S+")
"""A part of a reason. It is public if it is a plain word, or names an object, as ``table "orders"`` does."""
_START_OF_VALUE = re.compile(r"""['"`{\[=]""")


def public_command_output(output: str) -> str:
    """Return drkit's own lines and a one-line summary of the others, or all lines if the user has asked for values."""
    public_lines = []
    other_lines = []
    for line in output.splitlines():
        if line.startswith(_OWN_PREFIX):
            public_lines.append(line.removeprefix(_OWN_PREFIX))
        else:
            other_lines.append(line)

    if other_lines:
        public_lines.append(f"its output: {_summarize(other_lines)}")
    return show_on_request(output, "\n".join(public_lines))


def _summarize(lines: list[str]) -> str:
    reasons = [_server_reason(line) for line in lines]
    distinct_reasons = dict.fromkeys(reason for reason in reasons if reason)
    reasons_text = "; ".join(distinct_reasons)
    parts = [reasons_text] if reasons_text else []

    distinct_phrases = dict.fromkeys(_KNOWN_PHRASE.findall("\n".join(lines)))
    parts += [phrase for phrase in distinct_phrases if phrase not in reasons_text]

    has_unknown_lines = not all(reasons)
    if has_unknown_lines:
        parts.append(HIDDEN)

    summary = ", ".join(parts)
    if HIDDEN in summary:
        summary += f" (set {SHOW_VARIABLE}=1 to see all of it)"
    return summary


def _server_reason(line: str) -> str:
    """Return ``CODE: REASON`` for an error of a database server, and an empty string for any other line."""
    for pattern in _REASON_FORMATS:
        if match := pattern.fullmatch(line):
            return f"{match['code']}: {_without_values(match['reason'])}"
    return ""


def _without_values(reason: str) -> str:
    """Keep only plain words and the names of objects."""
    words = []
    for token in _TOKEN.finditer(reason):
        if token["public"]:
            words.append(token["public"])
            continue

        words.append(HIDDEN)
        if _START_OF_VALUE.search(token.group()):
            break  # a value may contain its own closing quote, so its end is unknown

    return " ".join(words)

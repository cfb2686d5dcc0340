"""PostgreSQL's statements and messages without their values."""

from __future__ import annotations

import re

from drkit.common.disclosure.hidden_values import HIDDEN, SYSTEM_ERRORS, show_on_request

_QUOTED_IN_STATEMENT = re.compile(
    r"""
      (?P<name> "[^"]*" | '(?>[^']|'')*+'::reg(?:class|config|type|proc)\b )
    | (?:\bE)? '(?>[^']|'')*+'?                           # pg_dump doubles each quote, also in an escape string
    | (?<![\w$]) (?P<tag>\$\w*\$) .*? (?:(?P=tag)|\Z)
    """,
    re.VERBOSE | re.DOTALL,
)
_KINDS_OF_NAMES = (
    r'parameter "lc_\w+":|'
    "relation|table|column|constraint|index|view|sequence|schema|database|tablespace|role|user|function|type|domain"
    "|extension|collation|locale|locale name:|encoding|configuration|dictionary|parameter|server|wrapper|language"
    "|method|class|trigger|policy|rule|publication|subscription|slot|file|directory|library|socket|host|server at"
    "|partition|family|SET ROLE|mapping for|host name|certificate for|for version|connections exceeds"
)
_NAMES_AND_WORDS = re.compile(rf"""(?:(?:\b(?:{_KINDS_OF_NAMES}) |\.)".*?"(?=[ :,.()]|$)|\w'\w|[^"'`«»„“])*""")
_KNOWN_ENDING = re.compile(
    rf"( does not exist| (is not|has not been) (populated|loaded)| is out of range for type \w+"
    rf"| failed|: (?:{SYSTEM_ERRORS}))$"
)
_RAISED_BY_USER = re.compile(r"PL/pgSQL(?!.* inline_code_block ).* (RAISE|ASSERT)|PL/(Python|Perl|Tcl)")
"""The context of a message that a function has written. Only drkit runs inline code blocks."""
_RAISED_STATES = ("P0", "38")
_RAISED = f"a function raised the error {HIDDEN}"
_MESSAGE_START = re.compile(
    r"\n(?=(?:[\w/.]*/)?(?:pg_\w+|psql|env|sh):|(?:\d{4}-[-\d :.]+\w+ \[\d+\] )?(?:ERROR|FATAL|PANIC|LOG):  "
    r"|server closed the connection|connection to server )"
)


def public_statement(statement: str) -> str:
    """Return a statement from a dump with its keywords, names and numbers, but no string or function body."""
    return show_on_request(statement, _QUOTED_IN_STATEMENT.sub(lambda match: match["name"] or HIDDEN, statement))


def public_reason(message: str, sqlstate: str = "") -> str:
    """Return the first line of one error, up to the first quotation that is not a name.

    PostgreSQL does not escape what it quotes, so the end of a value cannot be found. Further lines quote rows.
    """
    line, _, details = message.partition("\n")
    if sqlstate.startswith(_RAISED_STATES) or _RAISED_BY_USER.search(details):
        return show_on_request(message, _RAISED)
    public = next(_NAMES_AND_WORDS.finditer(line))[0]
    if public != line:
        ending = _KNOWN_ENDING.search(line) or _KNOWN_ENDING.search(message)  # a name can contain a newline
        public += HIDDEN + (ending[0] if ending else "")
    return show_on_request(message, public)


def public_messages(output: str) -> str:
    """Return ``public_reason`` of each message in a client's stderr or a server's log."""
    return "\n".join(map(public_reason, _MESSAGE_START.split(output)))

"""PostgreSQL's statements and messages without their values.

A *public* text may go into logs and reports. It keeps the names of objects, and hides what may be the user's data::

    relation "orders" does not exist
    invalid input syntax for type integer: <hidden>

A message puts both names and values in double quotes. A quotation counts as a name only if it follows a dot, or one of
the words in ``_KINDS_OF_NAMES``.

With ``DRKIT_SHOW_VALUES=1``, each function also prints the original text to stderr, through ``show_on_request``.
"""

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
"""A quoted name such as ``"Orders"`` or ``'orders'::regclass``, a string, or a body between dollar quotes.

A string or body without an end extends to the end of the statement.
"""

_KINDS_OF_NAMES = (
    r'parameter "lc_\w+":|'
    "relation|table|column|constraint|index|view|sequence|schema|database|tablespace|role|user|function|type|domain"
    "|extension|collation|locale|locale name:|encoding|configuration|dictionary|parameter|server|wrapper|language"
    "|method|class|trigger|policy|rule|publication|subscription|slot|file|directory|library|socket|host|server at"
    "|partition|family|SET ROLE|mapping for|host name|certificate for|for version|connections exceeds"
)
_QUOTED_NAME = rf'(?:\b(?:{_KINDS_OF_NAMES}) |\.)".*?"(?=[ :,.()]|$)'
_APOSTROPHE_IN_WORD = r"\w'\w"
_NO_QUOTATION_MARK = r"""[^"'`«»„“]"""
_NAMES_AND_WORDS = re.compile(rf"(?:{_QUOTED_NAME}|{_APOSTROPHE_IN_WORD}|{_NO_QUOTATION_MARK})*")
"""The start of a line, up to the first quotation that is not a name. It always matches, if only an empty string."""

_KNOWN_ENDING = re.compile(
    rf"( does not exist| (is not|has not been) (populated|loaded)| is out of range for type \w+"
    rf"| failed|: (?:{SYSTEM_ERRORS}))$"
)
"""The ends of messages that are shown even after a hidden value."""

_RAISED_BY_USER = re.compile(r"PL/pgSQL(?!.* inline_code_block ).* (RAISE|ASSERT)|PL/(Python|Perl|Tcl)")
"""The CONTEXT line of an error that a user's function has raised, such as ``PL/pgSQL function f() line 3 at RAISE``.

A ``DO`` statement appears as ``inline_code_block``. Only drkit runs those, so they are exempt.
"""
_RAISED_STATES = ("P0", "38")
"""The classes of SQLSTATE for errors in PL/pgSQL and in external routines."""
_RAISED = f"a function raised the error {HIDDEN}"

_MESSAGE_START = re.compile(
    r"\n(?=(?:[\w/.]*/)?(?:pg_\w+|psql|env|sh):|(?:\d{4}-[-\d :.]+\w+ \[\d+\] )?(?:ERROR|FATAL|PANIC|LOG):  "
    r"|server closed the connection|connection to server )"
)
"""The newline before a message, such as ``pg_dump: …``, or ``ERROR:  …`` with or without the prefix of a log."""


def public_statement(statement: str) -> str:
    """Return a statement from a dump with its keywords, names and numbers, but no string or function body."""
    public = _QUOTED_IN_STATEMENT.sub(lambda match: match["name"] or HIDDEN, statement)
    return show_on_request(statement, public)


def public_reason(message: str, sqlstate: str = "") -> str:
    """Return the first line of one error, up to the first quotation that is not a name.

    PostgreSQL does not escape what it quotes, so the end of a value cannot be found. Further lines are dropped, because
    they quote rows. An error that a user's function has raised is hidden entirely, because its text can be anything.
    """
    first_line, _, details = message.partition("\n")
    if sqlstate.startswith(_RAISED_STATES) or _RAISED_BY_USER.search(details):
        return show_on_request(message, _RAISED)

    public = next(_NAMES_AND_WORDS.finditer(first_line)).group()
    if public != first_line:
        public += HIDDEN

        # If a name contains a newline, the sentence ends on a later line.
        ending = _KNOWN_ENDING.search(first_line) or _KNOWN_ENDING.search(message)
        if ending:
            public += ending.group()

    return show_on_request(message, public)


def public_messages(output: str) -> str:
    """Return the ``public_reason`` of each message in a client's stderr or PostgreSQL's log, one on each line."""
    messages = _MESSAGE_START.split(output)
    return "\n".join(public_reason(message) for message in messages)

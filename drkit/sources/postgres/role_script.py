"""Read pg_dumpall's script of roles within a fixed amount of memory.

A backup stores this script as the ``globals`` source, which the restore of each database on that PostgreSQL server
needs. Any role can add up to 1 GB to it with ``ALTER ROLE … SET``, and that must not fail the backup of all roles. So a
statement that is too long is left out with a warning, and the rest is kept.
"""

from __future__ import annotations

import os
import re
import select
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from drkit.common.errors import SourceFailed
from drkit.common.text_format import join_truncated

MAX_SETTING_BYTES = 128 * 1024
"""Enough for a search path with thousands of schemas."""
MAX_SCRIPT_BYTES = 64 * 1024**2
MAX_SECONDS = 120.0
"""Long statements do not count toward the size, so only this limit ends a statement that never ends."""

_SHORT_STATEMENT_BYTES = 1024
_ROOM_FOR_LONG_STATEMENTS = MAX_SCRIPT_BYTES // 8
"""Beyond this size, a script takes only short statements: a role with CREATEROLE can add many long ones."""
_BLOCK_BYTES = 64 * 1024
_SHOWN_BYTES = 200
_MAX_LISTED = 10

_COMMENT_STARTS = (b"-", b"\\")
"""The first character of a comment or of a psql meta-command. A quote in such a line opens nothing."""
_UNCLOSED_QUOTE = re.compile(rb"""(?>[^'"]++|'[^']*+'|"[^"]*+")*+(?P<open>['"]?)""")
"""Skips plain text and pairs of quotes, and captures the quote that stays open, if any.

Escapes need no handling, because pg_dumpall doubles a quote inside quotes, also in ``E'…'``.
"""
_BEFORE_FIRST_STRING = re.compile(rb"""(?:"[^"]*"|[^'"])*""")


@dataclass(frozen=True, kw_only=True)
class RoleDump:
    """The SQL that creates a server's roles, and whether it includes password hashes."""

    sql: bytes
    passwords: bool
    left_out: tuple[str, ...] = ()
    """The start of each statement that was too long, without its value."""

    def describe_gaps(self) -> dict[str, str]:
        """Return what a restore cannot bring back, as in ``Details.gaps``."""
        gaps = {}
        if not self.passwords:
            gaps["passwords"] = "only a superuser can back up the passwords of roles; set them again after a restore"
        if self.left_out:
            statements = join_truncated(self.left_out, _MAX_LISTED)
            gaps["statements"] = f"these statements are too long and were left out: {statements}; shorten the values"

        return gaps


def read_role_script(fd: int, *, passwords: bool) -> RoleDump:
    """Read the output of ``pg_dumpall --globals-only`` to its end.

    Args:
        passwords: whether pg_dumpall prints password hashes. It is only recorded in the result.

    Raises:
        SourceFailed: the script exceeds ``MAX_SCRIPT_BYTES`` even without its long statements, or has not ended
            after ``MAX_SECONDS``.
    """
    script = bytearray()
    left_out: list[str] = []

    for statement in _statements(_read_blocks(fd)):
        limit = MAX_SETTING_BYTES if len(script) < _ROOM_FOR_LONG_STATEMENTS else _SHORT_STATEMENT_BYTES
        if len(statement) <= limit:
            script += statement
        else:
            left_out.append(_describe_without_value(statement))

        used_bytes = len(script) + len(left_out) * _SHOWN_BYTES
        if used_bytes > MAX_SCRIPT_BYTES:
            raise SourceFailed(
                f"pg_dumpall printed more than {MAX_SCRIPT_BYTES} bytes of roles", "drop the roles that are not needed"
            )

    return RoleDump(sql=bytes(script), passwords=passwords, left_out=tuple(left_out))


def _describe_without_value(statement: bytes) -> str:
    """Return the start of a statement, such as ``ALTER ROLE app SET search_path TO …``."""
    subject = _BEFORE_FIRST_STRING.findall(statement[:_SHOWN_BYTES])[0]
    text = subject.decode(errors="replace").removesuffix("E")  # the start of E'…'
    return f"{text.strip()} …"


def _read_blocks(fd: int) -> Iterator[bytes]:
    deadline = time.monotonic() + MAX_SECONDS
    readable = select.poll()
    readable.register(fd, select.POLLIN)

    while True:
        seconds_left = deadline - time.monotonic()
        if seconds_left <= 0 or not readable.poll(seconds_left * 1000):
            raise SourceFailed(
                f"pg_dumpall took more than {MAX_SECONDS:.0f} s to print the roles",
                "look for a lock on pg_authid, and for very long values in pg_db_role_setting",
            )

        block = os.read(fd, _BLOCK_BYTES)
        if not block:
            return
        yield block


def _statements(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield each statement or comment with its line break. One above ``MAX_SETTING_BYTES`` may be truncated."""
    statement = bytearray()
    open_quote = b""  # ' or " inside quotes, and empty outside

    for block in blocks:
        # No statement can end in a block that lies entirely inside quotes, so its lines do not matter.
        is_inside_value = bool(open_quote) and open_quote not in block
        pieces = [block] if is_inside_value else block.splitlines(keepends=True)

        for piece in pieces:
            if len(statement) <= MAX_SETTING_BYTES:
                statement += piece
            if not statement.startswith(_COMMENT_STARTS):
                quotes = next(_UNCLOSED_QUOTE.finditer(open_quote + piece))  # the pattern matches any text
                open_quote = quotes["open"]

            if piece.endswith(b"\n") and not open_quote:
                yield bytes(statement)
                statement.clear()

    yield bytes(statement)

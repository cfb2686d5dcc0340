"""Load a dump in sections."""

from __future__ import annotations

import re
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

DEFINITIONS = ("--section=pre-data", "--no-privileges")
ROWS = ("--section=data",)
LATER = ("--section=post-data", "--no-privileges")
"""Privileges are restored last, because an owner may have revoked their own."""
_PRIVILEGES = re.compile(r"^\d+; \d+ \d+ (DEFAULT )?ACL ")
"""Matches the ACL entries of ``pg_restore --list``."""


class Rows(Protocol):
    """Loads the data section of a streamed dump. ``write`` and ``finish`` raise ``RestoreFailed``."""

    def write(self, block: bytes) -> None:
        ...

    def finish(self) -> None:
        """Wait for the load and check that it succeeded."""
        ...

    def stop(self) -> None:
        """Terminate the load if it is still running."""
        ...


class Definitions(Rows, Protocol):
    """Loads the pre-data section, which needs only the beginning of the dump."""

    def offer(self, block: bytes) -> bool:
        """Write a block, or return false if the section is complete. Raises ``RestoreFailed``."""
        ...


class Sections(Protocol):
    """Runs pg_restore for each section of a dump."""

    def definitions(self) -> Definitions:
        ...

    def rows(self) -> Rows:
        ...

    def later(self, head: bytes) -> None:
        """Restore indexes, constraints, triggers and privileges from the dump's head. Raises ``RestoreFailed``."""
        ...


def remaining(later: Sequence[str], everything: Sequence[str]) -> list[str]:
    """Return the ``--use-list`` lines for post-data and privileges, given two ``pg_restore --list`` outputs."""
    entries = [line for line in later if line[:1].isdigit()]
    return [*entries, *filter(_PRIVILEGES.match, everything)]


class SectionLoad:
    """A ``DumpLoader`` that loads a dump section by section, in one pass.

    All definitions precede the rows, so the head of the dump is kept in memory for the post-data section.
    """

    def __init__(self, sections: Sections) -> None:
        self._sections = sections
        self._cleanup = ExitStack()
        self._head: list[bytes] = []
        self._definitions: Definitions | None = sections.definitions()
        self._cleanup.callback(self._definitions.stop)
        self._rows: Rows | None = None

    def write(self, block: bytes) -> None:
        if self._rows is not None:
            self._rows.write(block)
            return
        assert self._definitions is not None  # noqa: S101 - one loader is always set
        self._head.append(block)
        if not self._definitions.offer(block):
            self._begin_rows()

    def finish(self) -> None:
        if self._rows is None:  # the dump ended while pre-data was still running
            assert self._definitions is not None  # noqa: S101 - one loader is always set
            self._definitions.finish()
            self._begin_rows()
        assert self._rows is not None  # noqa: S101 - set by _start_data()
        self._rows.finish()
        self._sections.later(b"".join(self._head))

    def stop(self) -> None:
        self._cleanup.close()

    def _begin_rows(self) -> None:
        """Start the data section and replay the buffered head into it."""
        self._definitions = None
        self._rows = self._sections.rows()
        self._cleanup.callback(self._rows.stop)
        for block in self._head:
            self._rows.write(block)


@contextmanager
def loader(sections: Sections) -> Iterator[SectionLoad]:
    """Start a load in sections, into an empty database that is not in use."""
    load = SectionLoad(sections)
    try:
        yield load
    finally:
        load.stop()

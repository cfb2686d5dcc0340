"""Marks: what drkit knows about a server at a position of its WAL.

The archiver writes a mark for each batch. It derives further ones from the WAL itself: at the last commit that it has
received, at both ends of a failover, and around ``DROP DATABASE``. So the marks alone tell what can be recovered.

The server is untrusted, and all streams are listed together, so the fields have limits.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import Annotated

from pydantic import Field

from drkit.common.values import ExactTimestamp, Value

MAX_DATABASES = 200
UNLISTED = ""
"""The key in ``WalMark.databases`` that stands for databases whose names are not known."""
_SIMILAR_SECONDS = 300

_Text = Annotated[str, Field(max_length=512)]
_Number = Annotated[int, Field(ge=0, lt=2**64)]


class ServerProfile(Value):
    """What a scratch server must know to run a copy of a server's files."""

    major: Annotated[int, Field(ge=13, lt=100)]
    architecture: _Text
    superuser: _Text
    settings: dict[str, _Text] = {}
    """The few configured settings that affect how data is read. No others are taken from a backup."""
    limits: dict[str, _Number] = {}
    """The settings that must be at least as high during a recovery."""
    locales: tuple[_Text, ...] = ()
    has_timescaledb: bool = False
    image: str = ""


class WalMark(Value):
    """A time on the server's clock. No commit before ``floor`` is later, and every earlier one is before ``lsn``."""

    time: ExactTimestamp
    floor: _Number
    lsn: _Number
    timeline: _Number
    history: tuple[tuple[_Number, _Number], ...] = ()
    """The content of the timeline's history file: each ancestor and the position at which it ended."""
    system: _Text
    segment_bytes: Annotated[int, Field(ge=2**20, le=2**30)]
    page_bytes: Annotated[int, Field(ge=2**10, le=2**16)] = 8192
    xid: _Number = 0
    """A transaction that committed before ``floor``."""
    commits: tuple[int, int, int] | None = None
    """The first and last of the latest transactions that had ended by ``floor``, and how many of them committed."""
    server: ServerProfile
    databases: dict[_Text, int] = {}
    """The OID of each database."""
    sources: dict[str, str] = {}
    """The database of each source that ``drkit.yaml`` placed on this server; empty for a CloudNativePG cluster."""
    restored_by: _Text = ""
    """The restore that created this server, if drkit did."""
    successor: _Number = 0
    """The later timeline on which another host of the connection string was found running."""
    diverged: bool = False
    """Whether the server has sent other WAL than the previous chain has at the same position."""
    lost_slots: _Number = 0
    """How often the chain has found its slot removed. Without one, the server may have run with ``wal_level =
    minimal``, and no recovery gets past that."""

    @property
    def segment(self) -> int:
        """The number of the last segment that a recovery to this mark reads."""
        return (self.lsn - 1) // self.segment_bytes

    @property
    def identity(self) -> tuple[str, int, tuple[tuple[int, int], ...]]:
        return self.system, self.timeline, self.history

    @property
    def order(self) -> tuple[int, int, float]:
        """The key that sorts the marks of one chain."""
        return self.timeline, self.lsn, self.time.timestamp()

    def segment_name(self, number: int) -> str:
        """Return a segment's file name in this mark's history. A new timeline starts with a copy of its segment."""
        timeline = next((old for old, end in self.history if number < end // self.segment_bytes), self.timeline)
        high, low = divmod(number, 2**32 // self.segment_bytes)
        return f"{timeline:08X}{high:08X}{low:08X}"

    def segment_number(self, name: str) -> int:
        return int(name[8:16], 16) * (2**32 // self.segment_bytes) + int(name[16:24], 16)

    def on_timeline(self, timeline: int) -> WalMark:
        """Return a copy that names the segments of an ancestor."""
        return self.replace(timeline=timeline, history=tuple(item for item in self.history if item[0] < timeline))

    def includes(self, other: WalMark) -> bool:
        """Return whether a recovery to this mark passes ``other``, which a failover may have discarded."""
        return other.lsn <= (
            self.lsn if other.timeline == self.timeline else dict(self.history).get(other.timeline, -1)
        )


def sort_marks(marks: Iterable[WalMark]) -> list[WalMark]:
    """Return the distinct marks of one chain in the order of the WAL."""
    distinct = {mark.order: mark for mark in marks}
    return [distinct[order] for order in sorted(distinct)]


def thin_marks(marks: Iterable[WalMark]) -> list[WalMark]:
    """Keep the first and last of similar marks. A recovery finds the times between them in the WAL."""

    def content(mark: WalMark) -> object:
        period = mark.time.timestamp() // _SIMILAR_SECONDS
        return mark.timeline, mark.segment, mark.databases, mark.sources, mark.server, period

    groups = (list(group) for _, group in groupby(sort_marks(marks), content))
    return sort_marks(mark for group in groups for mark in (group[0], group[-1]))


def parse_lsn(text: str) -> int:
    """Convert a position such as ``16/B374D848`` to a byte offset."""
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    """Convert a byte offset to PostgreSQL's notation."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"

"""Marks: what drkit knows about a PostgreSQL server at a position of its WAL.

A *position*, or LSN, is a byte offset in the WAL. The user asks for a time, but a recovery needs a position. A mark
connects the two. Clock and position cannot be read at the same instant, so a mark has a position on each side::

    ------------------- floor -------------------- lsn ------------------> WAL
    no commit is later         commits may be           no commit is earlier
    than ``time``              earlier or later         than ``time``

The archiver takes a mark from the server for each batch. It derives further ones from the WAL itself: at the last
commit that it has received, at both ends of a failover, and around ``DROP DATABASE``. So the marks alone show what can
be recovered, and no WAL must be downloaded for that.

The server is untrusted, and the marks of all servers are listed together, so the fields have limits.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import Annotated, NamedTuple, TypeAlias

from pydantic import Field

from drkit.common.values import ExactTimestamp, Value

MAX_DATABASES = 200
UNLISTED = ""
"""The key in ``WalMark.databases`` that stands for databases whose names are not known. Its OID is 0."""
_SIMILAR_SECONDS = 300

_Text = Annotated[str, Field(max_length=512)]
_Number = Annotated[int, Field(ge=0, lt=2**64)]

TimelineHistory: TypeAlias = tuple[tuple[_Number, _Number], ...]
"""The content of a timeline's history file: each ancestor and the position at which it ended, oldest first."""


class TimelineIdentity(NamedTuple):
    """What identifies a timeline. Its number is not enough: two promoted standbys can choose the same one."""

    system: str
    timeline: int
    history: TimelineHistory


class RecentCommits(NamedTuple):
    """A range of transactions that have all ended, and how many of them committed. In JSON it is an array."""

    oldest_xid: int
    newest_xid: int
    committed: int


class ServerProfile(Value):
    """What a scratch server must know to run on the files of another PostgreSQL server."""

    major: Annotated[int, Field(ge=13, lt=100)]
    architecture: _Text
    """The CPU as ``version()`` names it, such as ``x86_64``."""
    superuser: _Text
    settings: dict[str, _Text] = {}
    """The few configured settings that affect how data is read. No others are taken from a backup."""
    limits: dict[str, _Number] = {}
    """The settings that must be at least as high during a recovery."""
    locales: tuple[_Text, ...] = ()
    has_timescaledb: bool = False
    image: str = ""
    """The container image, for a CloudNativePG cluster."""


class WalMark(Value):
    """A time on the PostgreSQL server's clock, its place in the WAL, and the server's state at that time."""

    time: ExactTimestamp
    floor: _Number
    """No commit before this position is later than ``time``."""
    lsn: _Number
    """Every commit that is earlier than ``time`` is before this position."""

    timeline: _Number
    history: TimelineHistory = ()
    system: _Text
    """The system identifier, which ``initdb`` chooses and which standbys share with their primary."""
    segment_bytes: Annotated[int, Field(ge=2**20, le=2**30)]
    page_bytes: Annotated[int, Field(ge=2**10, le=2**16)] = 8192

    xid: _Number = 0
    """A transaction that committed before ``floor``, or 0 if none is known."""
    commits: RecentCommits | None = None
    """The latest transactions that had ended by ``floor``. A verification compares a recovered server with them."""

    server: ServerProfile
    databases: dict[_Text, int] = {}
    """The OID of each database, by name."""
    sources: dict[str, str] = {}
    """The database of each source that ``drkit.yaml`` placed on this server, such as ``{"database/shop": "shop"}``.
    For a CloudNativePG cluster, the database is an empty string."""

    restored_by: _Text = ""
    """The restore that created this server, if drkit did."""
    successor: _Number = 0
    """The later timeline on which another host of the connection string was found running, or 0."""
    diverged: bool = False
    """Whether the server has sent other WAL than the previous chain has at the same position."""
    lost_slots: _Number = 0
    """How often the chain has found its slot removed. Without a slot, the server may have run with ``wal_level =
    minimal``, and no recovery gets past that."""

    @property
    def segment(self) -> int:
        """The number of the last segment that a recovery to this mark reads."""
        return (self.lsn - 1) // self.segment_bytes

    @property
    def identity(self) -> TimelineIdentity:
        return TimelineIdentity(self.system, self.timeline, self.history)

    @property
    def order(self) -> tuple[int, int, float]:
        """The key that sorts the marks of one chain."""
        return self.timeline, self.lsn, self.time.timestamp()

    def segment_name(self, number: int) -> str:
        """Return a segment's file name in this mark's history, such as ``0000000200000000000000FF``.

        The segment in which a timeline ended exists under two names. The new timeline's file counts, because
        PostgreSQL fills it with the old one's content up to the failover.

        Source: PostgreSQL, ``XLogFileName`` in xlog_internal.h.
        """
        ended_later = (ancestor for ancestor, end in self.history if number < end // self.segment_bytes)
        timeline = next(ended_later, self.timeline)

        high, low = divmod(number, 2**32 // self.segment_bytes)
        return f"{timeline:08X}{high:08X}{low:08X}"

    def segment_number(self, name: str) -> int:
        """Convert a segment's file name, of any timeline, to its number."""
        high = int(name[8:16], 16)
        low = int(name[16:24], 16)
        return high * (2**32 // self.segment_bytes) + low

    def on_timeline(self, timeline: int) -> WalMark:
        """Return a mark that names the segments of an ancestor. Its time and positions are still this mark's."""
        history = tuple((ancestor, end) for ancestor, end in self.history if ancestor < timeline)
        return self.replace(timeline=timeline, history=history)

    def fork_from(self, timeline: int) -> int | None:
        """Return the position at which this mark's history left a timeline, or None if that is not an ancestor."""
        return dict(self.history).get(timeline)

    def includes(self, other: WalMark) -> bool:
        """Return whether a recovery to this mark passes ``other``, which a failover may have discarded."""
        if other.timeline == self.timeline:
            return other.lsn <= self.lsn

        fork = self.fork_from(other.timeline)
        return fork is not None and other.lsn <= fork


def sort_marks(marks: Iterable[WalMark]) -> list[WalMark]:
    """Return the marks of one chain in the order of the WAL. Of marks with the same ``order``, the last one stays."""
    distinct = {mark.order: mark for mark in marks}
    return [distinct[order] for order in sorted(distinct)]


def thin_marks(marks: Iterable[WalMark]) -> list[WalMark]:
    """Keep the first and last of each run of similar marks. A recovery finds the times between them in the WAL."""
    kept: list[WalMark] = []
    for _, group in groupby(sort_marks(marks), key=_similarity_key):
        similar = list(group)
        kept += [similar[0], similar[-1]]

    return sort_marks(kept)


def _similarity_key(mark: WalMark) -> object:
    period = mark.time.timestamp() // _SIMILAR_SECONDS
    return mark.timeline, mark.segment, mark.databases, mark.sources, mark.server, period


def parse_lsn(text: str) -> int:
    """Convert a position such as ``16/B374D848`` to a byte offset."""
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    """Convert a byte offset to PostgreSQL's notation, such as ``16/B374D848``."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"

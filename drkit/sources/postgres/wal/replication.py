"""A PostgreSQL primary as a source of WAL: its positions and timelines, drkit's slot, and the replication clients.

Everything here needs only the REPLICATION attribute. Sessions are short, because an open one delays a smart shutdown.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from drkit.cluster.sql.connection import Dsn, libpq_environment
from drkit.common import process
from drkit.common.config.sections import Model
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.text_format import format_size
from drkit.sources.postgres.client import programs

if TYPE_CHECKING:
    import psycopg

Connection: TypeAlias = "psycopg.Connection[tuple[Any, ...]]"


_PAGE_HEADER_BYTES, _SEGMENT_HEADER_BYTES = 24, 40
_MAX_SKEW_SECONDS = 120
_CONNECTION_DEFAULTS = {
    "target_session_attrs": "primary",
    "connect_timeout": "10",
    # A server that lost power never closes its connections.
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "tcp_user_timeout": "15000",
}
_COMMIT = "select txid_current()"
"""Writes a commit record with a timestamp, and changes no data."""
_RECENT_COMMITS = """
select min(xid), max(xid), count(*) filter (where status = 'committed')
  from txid_snapshot_xmin(txid_current_snapshot()) as oldest_open,
       generate_series(greatest(oldest_open - 10000, 3), oldest_open - 1) as xid, txid_status(xid) as status
 where status is not null"""
_DROP_SLOT = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = %s"
_DROP_ATTEMPTS = 50
_OUTPUT_SETTINGS = frozenset(
    {"TimeZone", "DateStyle", "IntervalStyle", "default_text_search_config", "search_path"}
    | {"lc_monetary", "lc_numeric", "lc_time"}
    | {"timezone_abbreviations", "extra_float_digits", "bytea_output", "xmlbinary"}
)


class SlotDropped(PreflightFailed):
    """Archiving has stopped, because the slot was not safe for the server."""


class WalMark(Model):
    """A time on the server's clock, and the WAL position that a recovery to this time needs.

    Transaction ``xid`` committed just before ``time``, and another one between ``time`` and ``lsn``. PostgreSQL needs
    the later commit to recognize the time, even on an idle server.
    """

    time: datetime
    xid: int
    lsn: int
    timeline: int
    history: tuple[tuple[int, int], ...] = ()
    """The content of the timeline's history file: each ancestor and the position at which it ended."""
    system: str
    segment_bytes: int
    commits: tuple[int, int, int] | None = None
    """The first and last of the latest transactions that had ended by ``time``, and how many of them committed."""

    @property
    def segment(self) -> int:
        """The number of the last segment that a recovery to this mark reads."""
        return (self.lsn - 1) // self.segment_bytes

    def segment_name(self, number: int) -> str:
        """Return a segment's file name in this mark's history. A new timeline starts with a copy of its segment."""
        timeline = next((old for old, end in self.history if number < end // self.segment_bytes), self.timeline)
        high, low = divmod(number, 2**32 // self.segment_bytes)
        return f"{timeline:08X}{high:08X}{low:08X}"

    def includes(self, other: WalMark) -> bool:
        """Return whether a recovery to this mark passes ``other``, which a failover may have discarded."""
        return other.lsn <= {**dict(self.history), self.timeline: self.lsn}.get(other.timeline, -1)


class ServerProfile(Model):
    """What a scratch server must know to run a copy of a server's files."""

    major: int
    architecture: str
    superuser: str
    settings: dict[str, str]
    """The few configured settings that affect how data is read. No others are taken from a backup."""
    image: str = ""


def parse_lsn(text: str) -> int:
    """Convert a position such as ``16/B374D848`` to a byte offset."""
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    """Convert a byte offset to PostgreSQL's notation."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"


@dataclass(frozen=True, kw_only=True)
class WalPrimary:
    """The current primary of a server. Methods raise ``SourceFailed``."""

    dsn: Dsn
    label: str
    slot: str
    bin_dirs: tuple[Path, ...]
    image: str = ""
    volume_bytes: int | None = None
    """The size of the volume that holds the WAL, if known."""
    free_bytes: Callable[[], int | None] = lambda: None
    """Returns the free space of that volume, if known."""

    @contextmanager
    def session(self) -> Iterator[Connection]:
        """Open a connection to the primary among the hosts of the connection string."""
        import psycopg  # noqa: PLC0415 - slow import

        try:
            with replace(self.dsn, parameters={**_CONNECTION_DEFAULTS, **self.dsn.parameters}).connect() as connection:
                connection.execute("set datestyle = 'ISO'; set timezone = 'UTC'; set synchronous_commit = local")
                yield connection
        except (psycopg.Error, ValueError, TypeError, LookupError) as error:  # the last three: a malformed result
            raise SourceFailed(
                f"{self.label}: {process.tail(str(error))}",
                "the role needs the REPLICATION attribute and a replication line in pg_hba.conf; test it: drkit check",
                transient=True,
            ) from error

    def require_safe_settings(self, session: Connection) -> None:
        """Raise ``PreflightFailed`` if archiving could harm the server or could not be recovered."""
        self._require_slot_allowed(session)
        self._require_same_clock(session)

    def _require_slot_allowed(self, session: Connection) -> None:
        settings: dict[str, str] = dict(session.execute("select name, setting from pg_settings").fetchall())
        self._require_room_for_slot(session, settings)
        if "*" in settings["synchronous_standby_names"]:
            raise PreflightFailed(
                f"{self.label}: synchronous_standby_names contains *, so drkit would count as a synchronous standby",
                "list the standbys by name",
            )
        ((tablespaces,),) = session.execute("select count(*) > 2 from pg_tablespace")
        if tablespaces:
            raise PreflightFailed(
                f"{self.label}: continuous archiving does not support tablespaces", "remove continuous: true"
            )

    def _require_same_clock(self, session: Connection) -> None:
        ((now,),) = session.execute("select clock_timestamp()")
        if abs((now - datetime.now(UTC)).total_seconds()) > _MAX_SKEW_SECONDS:
            raise PreflightFailed(
                f"{self.label}: the server's clock differs from this machine's by more than {_MAX_SKEW_SECONDS} s",
                "enable NTP on both machines: timedatectl set-ntp true",
            )

    def _require_room_for_slot(self, session: Connection, settings: dict[str, str]) -> None:
        limit = int(settings.get("max_slot_wal_keep_size", -1)) * 1024**2
        if limit < 0 or (self.volume_bytes and limit > self.volume_bytes // 2):
            raise PreflightFailed(
                f"{self.label}: max_slot_wal_keep_size is {'not set' if limit < 0 else 'more than half of the volume'},"
                " so a replication slot could fill the server's disk while drkit is down",
                "set it to a size that the disk can spare, such as 2GB (CloudNativePG: spec.postgresql.parameters)",
            )
        # PostgreSQL enforces the limit only at checkpoints. The WAL that the slot retains now is on the disk already.
        overshoot = int(settings["max_wal_size"]) * 1024**2
        query = "select max(safe_wal_size) from pg_replication_slots where slot_name = %s"
        ((remaining,),) = session.execute(query, [self.slot])
        free = self.free_bytes()
        if free is not None and free < (limit if remaining is None else min(limit, remaining)) + overshoot:
            raise PreflightFailed(
                f"{self.label}: less than {format_size(limit + overshoot)} (max_slot_wal_keep_size plus max_wal_size)"
                " are free for WAL, so a replication slot could fill the server's disk while drkit is down",
                "enlarge the volume or free some space, or lower these settings",
            )

    def profile(self, session: Connection) -> ServerProfile:
        """Describe the server for a later recovery."""
        ((version, superuser),) = session.execute(
            "select version(), rolname from pg_roles where rolsuper order by not rolcanlogin, oid limit 1"
        )
        settings = session.execute("select name, reset_val from pg_settings where reset_val <> boot_val")
        return ServerProfile(
            major=session.info.server_version // 10000,
            architecture=re.findall(r" on (\w+)", version)[0],
            superuser=superuser,
            settings={name: value for name, value in settings if name in _OUTPUT_SETTINGS},
            image=self.image,
        )

    def mark(self, session: Connection) -> WalMark:
        """Write a mark into the WAL."""
        ((xid,),) = session.execute(_COMMIT)
        (commits,) = session.execute(_RECENT_COMMITS)
        ((time,),) = session.execute("select clock_timestamp()")
        session.execute(_COMMIT)
        ((position, page, segment),) = session.execute(
            """select pg_current_wal_insert_lsn()::text, current_setting('wal_block_size')::int, setting::int
                 from pg_settings where name = 'wal_segment_size'"""
        )
        lsn = parse_lsn(position)
        if lsn % page == _PAGE_HEADER_BYTES or lsn % segment == _SEGMENT_HEADER_BYTES:
            lsn -= lsn % page  # the last record ended before the header of this page
        system, timeline, history = self.identify(session)
        # Makes the server flush up to the position, and proves that no failover came before the line above.
        session.execute(_COMMIT)
        return WalMark(
            time=time,
            xid=xid,
            lsn=lsn,
            timeline=timeline,
            history=history,
            system=system,
            segment_bytes=segment,
            commits=commits if commits[0] else None,
        )

    def identify(self, session: Connection) -> tuple[str, int, tuple[tuple[int, int], ...]]:
        """Return system identifier, timeline and history, through a replication connection."""
        import psycopg  # noqa: PLC0415 - slow import

        parameters: dict[str, Any] = {**_CONNECTION_DEFAULTS, **self._dsn_of_session(session).parameters}
        parameters |= {"password": self.dsn.password, "replication": "true", "client_encoding": "UTF8"}
        with psycopg.connect(autocommit=True, **parameters) as connection:
            ((system, timeline, *_),) = connection.execute("IDENTIFY_SYSTEM")
            content = b""
            if int(timeline) > 1:
                result = connection.execute(f"TIMELINE_HISTORY {int(timeline)}").pgresult
                content = (result.get_value(0, 1) if result else None) or b""
        lines = re.findall(rb"^(\d+)\t([0-9A-F]+/[0-9A-F]+)", content, re.MULTILINE)
        return str(system), int(timeline), tuple((int(old), parse_lsn(end.decode())) for old, end in lines)

    def drop_slot_if_unsafe(self, session: Connection) -> None:
        """Disconnect the slot's client, drop the slot and raise ``SlotDropped``, unless the settings are safe.

        A wrong clock raises ``PreflightFailed`` but keeps the slot, so that no WAL is lost once the clock is set.
        """
        try:
            self._require_slot_allowed(session)
        except PreflightFailed as error:
            client = "select pg_terminate_backend(active_pid) from pg_replication_slots where slot_name = %s"
            for _ in range(_DROP_ATTEMPTS):
                session.execute(f"{_DROP_SLOT} and not active", [self.slot])
                if not session.execute(client, [self.slot]).rowcount:
                    message = f"{error.message}; drkit has dropped its slot, and archives nothing until this is fixed"
                    raise SlotDropped(message, error.hint) from error
                process.pause(0.2)
            raise
        self._require_same_clock(session)

    def create_slot(self, session: Connection) -> None:
        """Create the slot if that is safe, or recreate it if the server has invalidated it."""
        self.drop_slot_if_unsafe(session)
        session.execute(f"{_DROP_SLOT} and wal_status = 'lost'", [self.slot])
        session.execute(
            """select pg_create_physical_replication_slot(%s, true)
                where not exists (select from pg_replication_slots where slot_name = %s)""",
            [self.slot, self.slot],
        )

    def received_lsn(self, session: Connection) -> int | None:
        """Return the position that the slot's client has on disk, or None if no client is connected."""
        query = "select restart_lsn::text from pg_replication_slots where slot_name = %s and active"
        row = session.execute(query, [self.slot]).fetchone()
        return parse_lsn(row[0]) if row and row[0] else None

    def start(self, session: Connection, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        """Start ``pg_receivewal`` or ``pg_basebackup`` against the session's server."""
        path = programs.find_client(program, session.info.server_version // 10000, self.bin_dirs)
        with libpq_environment(self._dsn_of_session(session)) as (env, fds):
            argv = [path, "--no-password", "--dbname=keepalives_idle=10 keepalives_interval=5", *arguments]
            return process.spawn(argv, env=env, pass_fds=fds)

    def _dsn_of_session(self, session: Connection) -> Dsn:
        info = session.info
        address = {"host": info.host, "hostaddr": info.hostaddr, "port": str(info.port), "target_session_attrs": "any"}
        return replace(self.dsn, parameters={**self.dsn.parameters, **address})

"""A PostgreSQL primary as a source of WAL: its positions and timelines, drkit's slot, and the replication clients.

Everything here needs only the REPLICATION attribute. Sessions are short, because an open one delays a smart shutdown.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from drkit.cluster.sql.connection import Dsn, libpq_environment
from drkit.common import process
from drkit.common.clock import to_utc
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.text_format import format_size
from drkit.common.values import ExactTimestamp, Value
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.wal.format import PAGE_HEADER_BYTES, SEGMENT_HEADER_BYTES
from drkit.sources.postgres.wal.marks import MAX_DATABASES, UNLISTED, ServerProfile, WalMark, parse_lsn

if TYPE_CHECKING:
    import psycopg

Connection: TypeAlias = "psycopg.Connection[tuple[Any, ...]]"


COMMITS_PER_MARK = 3
HEARTBEAT_SECONDS = 0.5
_SESSION_SECONDS = 60.0
MAX_SKEW_SECONDS = 120
_CONNECTION_DEFAULTS = {
    "target_session_attrs": "primary",
    "connect_timeout": "10",
    # A server that lost power never closes its connections.
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "tcp_user_timeout": "15000",
}
_PROBE = {"target_session_attrs": "any", "connect_timeout": "3"}
_COMMIT = "select txid_current()"
"""Writes a commit record with a timestamp, and changes no data."""
_RECENT_COMMITS = """
select min(xid), max(xid), count(*) filter (where status = 'committed')
  from txid_snapshot_xmin(txid_current_snapshot()) as oldest_open,
       generate_series(greatest(oldest_open - 10000, 3), oldest_open - 1) as xid, txid_status(xid) as status
 where status is not null"""
_DROP_SLOT = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = %s"
_DROP_ATTEMPTS = 50
_SESSION_SETTINGS = """set statement_timeout = 0; set lock_timeout = 0; set datestyle = 'ISO'; set timezone = 'UTC';
set synchronous_commit = local; set default_transaction_isolation = 'read committed'"""
_LIST_OIDS = r"""select replace(datname::text, E'\\', E'\\\\')::bytea, oid::int8 from pg_database
 where datconnlimit <> -2 and datname <> 'template0' order by 2"""
"""The limit -2 marks a database that is being dropped."""
_LOCALES = "select distinct unnest(array[datcollate, datctype])::text from pg_database order by 1"
_MAX_LOCALES = 50
# A database's owner must not choose the settings with which all other databases are recovered.
_CONFIGURED_SETTINGS = """
select name, reset_val from pg_settings where reset_val <> boot_val and length(reset_val) < 500
   and not exists (select from pg_db_role_setting, unnest(setconfig) as item where starts_with(item, name || '=')
                      and setdatabase = (select oid from pg_database where datname = current_database()))"""
_LIMITS = ("max_prepared_transactions", "max_locks_per_transaction", "max_replication_slots")
_REFUSED = re.compile(r"pg_hba\.conf|permission denied|must be superuser|authentication failed|no password supplied")
_OUTPUT_SETTINGS = frozenset(
    {"TimeZone", "DateStyle", "IntervalStyle", "default_text_search_config", "search_path"}
    | {"lc_monetary", "lc_numeric", "lc_time"}
    | {"timezone_abbreviations", "extra_float_digits", "bytea_output", "xmlbinary", "max_stack_depth"}
)


class SlotDropped(PreflightFailed):
    """Archiving has stopped, because the slot was not safe for the server."""


class Heartbeat(Value):
    """Every commit that the server had acknowledged by ``time`` is before ``lsn``."""

    time: ExactTimestamp
    lsn: int


@dataclass(frozen=True, kw_only=True)
class WalPrimary:
    """The current primary of a server. Methods raise ``SourceFailed``."""

    logins: list[Dsn]
    """Any database will do, so that dropping one stops nothing. The login that has worked last comes first."""
    label: str
    slot: str
    bin_dirs: tuple[Path, ...]
    sources: Callable[[], dict[str, str]] = dict
    image: str = ""
    restored_by: str = ""
    heartbeat_seconds: float = HEARTBEAT_SECONDS
    login_hint: str = "the role needs the REPLICATION attribute and a replication line in pg_hba.conf"
    volume_bytes: int | None = None
    """The size of the volume that holds the WAL, if known."""
    free_bytes: Callable[[], int | None] = lambda: None
    """Returns the free space of that volume, if known."""

    @contextmanager
    def session(self) -> Iterator[Connection]:
        """Open a connection to the primary among the hosts of the connection string."""
        import psycopg  # noqa: PLC0415 - slow import

        try:
            with self._log_in() as connection, _deadline(connection):
                connection.execute(_SESSION_SETTINGS)
                yield connection
        except (psycopg.Error, ValueError, TypeError, LookupError) as error:  # the last three: a malformed result
            hint = self.login_hint if _REFUSED.search(str(error)) else "check that the server runs and is reachable"
            message = f"{self.label}: {process.tail(str(error))}"
            raise SourceFailed(message, f"{hint}; test it: drkit check", transient=True) from error

    def _log_in(self) -> Connection:
        import psycopg  # noqa: PLC0415 - slow import

        errors = []
        for index, dsn in enumerate(self.logins):
            try:
                connection = replace(dsn, parameters={**_CONNECTION_DEFAULTS, **dsn.parameters}).connect()
            except psycopg.OperationalError as error:
                errors.append(error)
                server_answered = "FATAL" in str(error) or dsn.database in str(error) or _REFUSED.search(str(error))
                if not server_answered:
                    break
            else:
                self.logins.insert(0, self.logins.pop(index))
                return connection
        raise errors[0]

    def require_safe_settings(self, session: Connection) -> None:
        """Raise ``PreflightFailed`` if archiving could harm the server or could not be recovered."""
        self._require_slot_allowed(session)
        self._read_clock(session)

    def _require_slot_allowed(self, session: Connection) -> None:
        query = "select name, setting from pg_settings where context <> 'user'"  # any owner can set the others
        settings: dict[str, str] = dict(session.execute(query).fetchall())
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

    def _read_clock(self, session: Connection) -> datetime:
        ((now,),) = session.execute("select clock_timestamp()")
        if abs((now - datetime.now(UTC)).total_seconds()) > MAX_SKEW_SECONDS:
            raise PreflightFailed(
                f"{self.label}: the server's clock differs from this machine's by more than {MAX_SKEW_SECONDS} s",
                "enable NTP on both machines: timedatectl set-ntp true",
            )
        return to_utc(now)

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
        configured: dict[str, str] = dict(session.execute(_CONFIGURED_SETTINGS).fetchall())
        settings = {name: value for name, value in configured.items() if name in _OUTPUT_SETTINGS}
        locales = [value for name, value in settings.items() if name.startswith("lc_")]
        locales += [name for (name,) in session.execute(_LOCALES).fetchmany(_MAX_LOCALES)]
        return ServerProfile(
            major=session.info.server_version // 10000,
            architecture=re.findall(r" on (\w+)", version)[0],
            superuser=superuser,
            settings=settings,
            limits={name: int(configured[name]) for name in _LIMITS if name in configured},
            locales=tuple(dict.fromkeys(locales)),
            has_timescaledb=bool(session.execute("select from pg_settings where name ~ '^timescaledb'").rowcount),
            image=self.image,
        )

    def mark(self, session: Connection) -> WalMark:
        """Write a mark into the WAL."""
        ((page, segment),) = session.execute(
            "select current_setting('wal_block_size')::int, pg_size_bytes(current_setting('wal_segment_size'))"
        )

        def read_position() -> int:
            ((position,),) = session.execute("select pg_current_wal_insert_lsn()::text")
            lsn = parse_lsn(position)
            follows_header = lsn % page == PAGE_HEADER_BYTES or lsn % segment == SEGMENT_HEADER_BYTES
            return int(lsn - lsn % page) if follows_header else lsn

        ((xid,),) = session.execute(_COMMIT)
        (commits,) = session.execute(_RECENT_COMMITS)
        floor = read_position()
        now = self._read_clock(session)
        databases = list(read_oids(session).items())
        session.execute(_COMMIT)
        lsn = read_position()
        (system, timeline, history) = self.identify(session)
        # Makes the server flush up to the position, and proves that no failover came before the line above.
        session.execute(_COMMIT)
        return WalMark(
            time=now,
            floor=floor,
            lsn=lsn,
            timeline=timeline,
            history=history,
            system=system,
            segment_bytes=segment,
            page_bytes=page,
            xid=xid,
            commits=commits if commits[0] else None,
            server=self.profile(session),
            databases=dict(databases[:MAX_DATABASES]) | ({UNLISTED: 0} if databases[MAX_DATABASES:] else {}),
            sources=self.sources(),
            restored_by=self.restored_by,
            successor=self._find_successor(system, timeline),
        )

    @contextmanager
    def heartbeats(self, session: Connection, report: Callable[[Heartbeat], None]) -> Iterator[None]:
        """Report the position of the session's server until it is lost or the block ends.

        Only this shows that a server had no further commits before it was lost. A replication connection writes no
        WAL, and does not delay a shutdown.
        """
        import psycopg  # noqa: PLC0415 - slow import

        dsn = self._dsn_of_session(session)
        stopped = threading.Event()
        reporting = threading.Lock()
        clock = self._read_clock(session)
        since = time.monotonic()

        def run() -> None:
            if stopped.wait(self.heartbeat_seconds):
                return
            with suppress(psycopg.Error, ValueError, OSError), _connect_for_replication(dsn) as connection:
                while not stopped.is_set():
                    asked = clock + timedelta(seconds=time.monotonic() - since)
                    with _deadline(connection):
                        ((_, _, position, *_),) = connection.execute("IDENTIFY_SYSTEM")
                    with reporting:
                        if not stopped.is_set():
                            report(Heartbeat(time=asked, lsn=parse_lsn(position)))
                    stopped.wait(self.heartbeat_seconds)

        threading.Thread(target=run, name="heartbeats", daemon=True).start()
        try:
            yield
        finally:
            with reporting:
                stopped.set()

    def identify(self, session: Connection) -> tuple[str, int, tuple[tuple[int, int], ...]]:
        """Return system identifier, timeline and history, through a replication connection."""
        with _connect_for_replication(self._dsn_of_session(session)) as connection, _deadline(connection):
            ((system, timeline, *_),) = connection.execute("IDENTIFY_SYSTEM")
            content = b""
            if int(timeline) > 1:
                result = connection.execute(f"TIMELINE_HISTORY {int(timeline)}").pgresult
                content = (result.get_value(0, 1) if result else None) or b""
        lines = re.findall(rb"^(\d+)\t([0-9A-F]+/[0-9A-F]+)", content, re.MULTILINE)
        return str(system), int(timeline), tuple((int(old), parse_lsn(end.decode())) for old, end in lines)

    def _find_successor(self, own_system: str, own_timeline: int) -> int:
        """Return the later timeline on which another host of the connection string runs the same system, or 0."""
        import psycopg  # noqa: PLC0415 - slow import

        dsn = self.logins[0]
        timelines = [0]
        lists = {key: dsn.parameters[key].split(",") for key in ("host", "hostaddr", "port") if key in dsn.parameters}
        count = max(map(len, lists.values()), default=0)
        for index in range(count) if count > 1 else ():
            address = {key: values[index % len(values)] for key, values in lists.items()}
            host = replace(dsn, parameters={**dsn.parameters, **address, **_PROBE})
            with suppress(psycopg.Error), _connect_for_replication(host) as connection, _deadline(connection):
                ((system, timeline, *_),) = connection.execute("IDENTIFY_SYSTEM")
                timelines += [int(timeline)] if system == own_system and int(timeline) > own_timeline else []
        return max(timelines)

    def drop_slot_if_unsafe(self, session: Connection) -> None:
        """Disconnect the slot's client, drop the slot and raise ``SlotDropped``, unless the settings are safe.

        A wrong clock raises ``PreflightFailed`` but keeps the slot, so that no WAL is lost once the clock is set.
        """
        try:
            self._require_slot_allowed(session)
        except PreflightFailed as error:
            if self.drop_slot(session):
                message = f"{error.message}; drkit has dropped its slot, and archives nothing until this is fixed"
                raise SlotDropped(message, error.hint) from error
            raise
        self._read_clock(session)

    def drop_slot(self, session: Connection) -> bool:
        """Disconnect the slot's client, drop the slot, and return whether it is gone."""
        client = "select pg_terminate_backend(active_pid) from pg_replication_slots where slot_name = %s"
        for _ in range(_DROP_ATTEMPTS):
            session.execute(f"{_DROP_SLOT} and not active", [self.slot])
            if not session.execute(client, [self.slot]).rowcount:
                return True
            process.pause(0.2)
        return False

    def create_slot(self, session: Connection) -> int:
        """Create the slot if that is safe, or replace an invalid one. Return the position that it had, or 0."""
        self.drop_slot_if_unsafe(session)
        session.execute(f"{_DROP_SLOT} and wal_status = 'lost'", [self.slot])
        query = "select restart_lsn::text from pg_replication_slots where slot_name = %s"
        for (position,) in session.execute(query, [self.slot]):
            return parse_lsn(position or "0/0")
        session.execute("select pg_create_physical_replication_slot(%s, true)", [self.slot])
        return 0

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
        return replace(self.logins[0], parameters={**self.logins[0].parameters, **address})


def read_oids(session: Connection) -> dict[str, int]:
    """Return the OID of each database. Its name has the encoding of the database from which it was created."""
    return {name.decode(errors="replace"): oid for name, oid in session.execute(_LIST_OIDS)}


def _connect_for_replication(dsn: Dsn) -> Connection:
    import psycopg  # noqa: PLC0415 - slow import

    parameters: dict[str, Any] = {**_CONNECTION_DEFAULTS, **dsn.parameters}
    parameters |= {"password": dsn.password, "replication": "true", "client_encoding": "UTF8"}
    return psycopg.connect(
        autocommit=True, prepare_threshold=None, **parameters | {"application_name": dsn.application}
    )


@contextmanager
def _deadline(connection: Connection) -> Iterator[None]:
    """Break the connection if the block takes too long. A server that hangs enforces no timeout."""

    def shut_down() -> None:
        with suppress(OSError):
            duplicate.shutdown(socket.SHUT_RDWR)

    with socket.socket(fileno=os.dup(connection.fileno())) as duplicate:
        timer = threading.Timer(_SESSION_SECONDS, shut_down)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

"""The signed records of continuous archiving, their storage, and the recovery windows that follow from them.

A *stream* is one PostgreSQL server with its standbys. A *chain* is a part of a stream whose WAL was received without a
break, possibly across failovers. Segment names are unique only within a chain. A *window* is the period to which one
base backup can be recovered.

Each archive carries its record, compressed and signed, in its comment. The record has the archive's name and the
SHA-256 of the data, so archives can be neither forged nor swapped.
"""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import takewhile
from pathlib import Path

from pydantic import Field

from drkit.common import state
from drkit.common.clock import format_timestamp, format_timestamp_ms
from drkit.common.config.model import Config
from drkit.common.config.sections import WAL, Model
from drkit.common.errors import NoRepository, NoSuchPoint, PreflightFailed, VaultLocked, VerificationFailed, WrongKey
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.values import Value
from drkit.sources.postgres.wal.replication import ServerProfile, WalMark
from drkit.vault.local_state import acquire_vault_lock
from drkit.vault.points import archive_names, signing
from drkit.vault.points.archive_reader import ChecksumReader, open_checked
from drkit.vault.points.descriptor import OK, SourceEntry
from drkit.vault.points.signing import decode_record, encode_record
from drkit.vault.vault import ArchiveInput, Vault

PARTIAL_SUFFIX = ".partial"


class BaseBackup(Model):
    """The output of ``pg_basebackup``. It is in the vault of the dumps, so that storing it does not delay the WAL."""

    vault: str
    archive: str
    start: WalMark
    end: WalMark
    server: ServerProfile
    parent: str = ""
    """The record of the full backup, if this one is incremental."""


class WalRecord(Model):
    """The signed description of a batch of WAL or of a base backup."""

    name: str
    stream: str
    chain: str
    created: datetime
    size: int
    sha256: str
    databases: dict[str, str] = Field(default_factory=dict)
    """The database name for each source name."""
    files: dict[str, int] = Field(default_factory=dict)
    """The segments in the order of the archive, with their sizes without trailing zeros."""
    marks: tuple[WalMark, ...] = ()
    merged: bool = False
    base: BaseBackup | None = None


@dataclass(frozen=True)
class RecoveryWindow:
    """A base backup and the marks that it reaches without a gap, oldest first."""

    record: WalRecord
    base: BaseBackup
    marks: tuple[WalMark, ...]
    _: KW_ONLY
    has_gap: bool
    """Whether the chain continues after missing segments."""
    records: Sequence[WalRecord] = field(repr=False, compare=False)
    """All records of the stream when it was listed."""

    @property
    def start(self) -> datetime:
        return self.base.end.time

    @property
    def end(self) -> datetime:
        return self.marks[-1].time

    def mark_for(self, at: datetime | None) -> WalMark:
        """Return the first mark at or after a time, or else the last one."""
        return next((mark for mark in self.marks if at and mark.time >= at), self.marks[-1])

    def mark_before(self, at: datetime | None) -> WalMark:
        """Return the last mark that a recovery to a time passes."""
        after = self.mark_for(at)
        passed = [mark for mark in self.marks if after.includes(mark) and mark.time <= (at or after.time)]
        return passed[-1] if passed else self.base.end


def chain_marks(records: Iterable[WalRecord], chain: str) -> list[WalMark]:
    """Return the marks of a chain in the order of the WAL."""
    marks = {mark for record in records if record.chain == chain for mark in record.marks}
    return sorted(marks, key=lambda mark: (mark.timeline, mark.lsn))


def chain_files(records: Iterable[WalRecord], chain: str) -> dict[str, WalRecord]:
    """Return the record with the longest copy of each file of a chain."""
    best: dict[str, WalRecord] = {}
    for record in records:
        for name, size in record.files.items() if record.chain == chain else ():
            if name not in best or size >= best[name].files[name]:
                best[name] = record
    return best


def contiguous_files(files: Collection[str], first: int, towards: WalMark) -> Iterator[str]:
    """Yield the files from segment ``first`` along a mark's history, up to a missing or partial one."""
    while (name := towards.segment_name(first)) in files:
        yield name
        first += 1
    if name + PARTIAL_SUFFIX in files:
        yield name + PARTIAL_SUFFIX


def recovery_windows(records: Sequence[WalRecord]) -> list[RecoveryWindow]:
    """Return the window of each usable base backup, oldest first."""
    names = {"", *(record.name for record in records)}
    windows = [_build_window(records, record, record.base) for record in records if record.base]
    usable = (window for window in windows if window.marks and window.base.parent in names)
    return sorted(usable, key=lambda window: window.start)


def _build_window(records: Sequence[WalRecord], record: WalRecord, base: BaseBackup) -> RecoveryWindow:
    files, first = chain_files(records, record.chain), base.start.segment
    marks = [mark for mark in chain_marks(records, record.chain) if mark.includes(base.end)]
    timelines = {mark.timeline: mark for mark in marks}
    limits = {number: first + len(list(contiguous_files(files, first, mark))) for number, mark in timelines.items()}
    reached = tuple(takewhile(lambda mark: mark.segment < limits[mark.timeline], marks))
    return RecoveryWindow(record, base, reached, has_gap=len(reached) < len(marks), records=records)


def windows_for(windows: Iterable[RecoveryWindow], at: datetime | None) -> list[RecoveryWindow]:
    """Return the windows that get closest to a time without passing it, the quickest to recover first."""
    reach = [(min(window.end, at or window.end), window) for window in windows if not at or window.start <= at]
    best = max((time for time, _ in reach), default=None)
    return [window for time, window in reversed(reach) if time == best]


def recoverable_periods(windows: Iterable[RecoveryWindow]) -> list[tuple[datetime, datetime]]:
    """Join overlapping windows and return their first and last full second."""
    joined: list[list[datetime]] = []
    for window in windows:
        if joined and window.start <= joined[-1][1]:
            joined[-1][1] = max(joined[-1][1], window.end)
        else:
            joined.append([window.start, window.end])
    round_up = timedelta(microseconds=999_999)
    rounded = [((start + round_up).replace(microsecond=0), end.replace(microsecond=0)) for start, end in joined]
    return [(start, max(start, end)) for start, end in rounded]


def resume_segment(records: Sequence[WalRecord], chain: str, current: WalMark) -> int | None:
    """Return the segment with which a server continues a chain, or None if its history has diverged."""
    marks = chain_marks(records, chain)
    if not marks:
        return None
    last = marks[-1]
    fork = dict(current.history).get(last.timeline)
    if last.system != current.system or current.history[: len(last.history)] != last.history:
        return None
    if fork is None and not current.includes(last):
        return None
    # drkit may have received WAL that never reached the standby that was promoted.
    first = min(last.lsn, fork or last.lsn) // current.segment_bytes
    files = contiguous_files(chain_files(records, chain), first, current)
    segment = first + sum(not name.endswith(PARTIAL_SUFFIX) for name in files)
    return segment if segment * current.segment_bytes <= current.lsn else None


def expired_records(records: Sequence[WalRecord], days: int, now: datetime) -> list[WalRecord]:
    """Return the records of one stream that a recovery within the last ``days`` does not need.

    At least ``days`` base backups stay, so that neither a wrong clock nor a long outage empties the archive.
    """
    cutoff = now - timedelta(days=days)
    windows = recovery_windows(records)
    if not windows:
        return []
    recent = sum(window.record.created > cutoff for window in windows)
    needed = {name for window in windows[-max(recent + 1, days) :] for name in (window.record.name, window.base.parent)}
    starts = {window.record.chain: window.base.start for window in reversed(windows) if window.record.name in needed}

    def is_needed(record: WalRecord) -> bool:
        start = starts.get(record.chain)
        # Without the timeline in its first eight digits, a name sorts by position.
        return start is not None and any(name[8:] >= start.segment_name(start.segment)[8:] for name in record.files)

    return [record for record in records if not (record.created > cutoff or record.name in needed or is_needed(record))]


class _Reach(Value):
    """How far this machine has seen a window reach."""

    stream: str
    end: datetime


@dataclass(frozen=True)
class WalListing:
    """The trusted records of each stream, oldest first, and the reason why each other archive is not trusted."""

    streams: dict[str, list[WalRecord]] = field(default_factory=dict)
    untrusted: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class WalArchive:
    """The WAL and base backups of a cluster."""

    config: Config
    vaults: Mapping[str, Vault]
    reporter: Reporter

    @property
    def directory(self) -> Path:
        """The state of continuous archiving on this machine."""
        return state.state_dir() / WAL / f"{archive_names.slug(self.config.cluster.name)}-{self.vaults[WAL].identity}"

    @property
    def days(self) -> int:
        """How far back a recovery must be possible."""
        return max(1, self.config.vaults[WAL].keep.daily)

    def prefix(self, kind: str) -> str:
        """Return the start of the names of ``wal`` or ``base`` archives, which belong to no recovery point."""
        return f"{archive_names.slug(self.config.cluster.name)}.{kind}-"

    def new_name(self, kind: str) -> str:
        return self.prefix(kind) + archive_names.new_point_id(datetime.now(UTC))

    def lock(self, vault: str = WAL) -> AbstractContextManager[None]:
        """Lock a vault against other writers on this machine."""
        wait = self.config.vaults[vault].lock_wait
        return acquire_vault_lock(self.vaults[vault], "continuous archiving", wait, self.reporter)

    def signer(self) -> signing.Signer:
        signer = signing.existing_signer(self.config)
        if signer is None:
            raise PreflightFailed("cannot archive WAL: the signing key is missing", "run the first drkit backup")
        return signer

    def store(self, record: WalRecord, content: ArchiveInput) -> None:
        """Sign a record and store it atomically with its content."""
        payload = base64.b64encode(zlib.compress(record.model_dump_json().encode()))
        comment = encode_record("wal", {"zlib": payload.decode()}, self.signer())
        with self.lock():
            self.vaults[WAL].store(record.name, content, file_name=WAL, comment=comment)

    def read(self) -> WalListing:
        """List the vault and check all signatures."""
        listing, verifier = WalListing(), signing.load_verifier(self.config)
        for name, comment in self._comments().items():
            try:
                payload = decode_record("wal", comment, verifier)["zlib"]
                record = WalRecord.model_validate_json(zlib.decompress(base64.b64decode(payload)))
            except (VerificationFailed, WrongKey) as error:
                listing.untrusted[name] = error.message
            except ValueError:
                listing.untrusted[name] = "its record has an unknown format"
            else:
                if record.name == name:
                    listing.streams.setdefault(record.stream, []).append(record)
                else:
                    listing.untrusted[name] = f"its record belongs to {record.name}"
        for records in listing.streams.values():
            records.sort(key=lambda record: record.created)
        return listing

    def _comments(self) -> dict[str, str]:
        """Return the comments by archive name. Borg opens each archive for that, so they are cached by archive id."""
        vault, path = self.vaults[WAL], state.cache_dir() / WAL / f"{self.directory.name}.json"
        file: StateFile[dict[str, str]] = StateFile(path, dict[str, str], default={})
        pattern = re.compile(rf"{self.prefix(WAL)}[\w-]+")
        cached = file.read()
        for _ in range(3):
            try:
                ids = {item.name: item.archive_id for item in vault.archives() if pattern.fullmatch(item.name)}
            except NoRepository:
                return {}
            new = vault.comments(name for name in ids if ids[name] not in cached)
            cached |= {ids[name]: comment for name, comment in new.items()}
            if cached.keys() >= set(ids.values()):  # otherwise archives were merged in between
                if new:
                    file.write({key: cached[key] for key in ids.values()})
                return {name: cached[key] for name, key in ids.items()}
        raise NoSuchPoint(f"vault {WAL}: archives keep disappearing", "check the vault: drkit verify")

    def open(self, record: WalRecord) -> AbstractContextManager[ChecksumReader]:
        """Open the data of a record. The reader reports its end only if the checksum matches."""
        vault, name = (record.base.vault, record.base.archive) if record.base else (WAL, record.name)
        entry = SourceEntry(
            name=record.stream, kind=WAL, vault=vault, status=OK, archive=name, size=record.size, sha256=record.sha256
        )
        return open_checked(self.vaults[vault], entry)

    def record_windows(self, windows: Sequence[RecoveryWindow]) -> None:
        """Record on this machine how far these windows reach, so that a later deletion is noticed."""
        for window in windows:
            file = self._reach_file(window.record.name)
            if (recorded := file.read()) is None or window.end > recorded.end:
                file.write(_Reach(stream=window.record.stream, end=window.end))

    def _reach_file(self, record: str) -> StateFile[_Reach | None]:
        return StateFile(self.directory / "windows" / record, _Reach, default=None)

    def audit(self, now: datetime) -> tuple[WalListing, dict[str, str]]:
        """Return the listing without unusable base backups, and a message for each record that shows damage."""
        # Read first: WAL that is stored after the listing would look missing.
        recorded = {file.name: self._reach_file(file.name).read() for file in self.directory.glob("windows/[!.]*")}
        listing = self.read()
        problems = {name: f"the archive {name} is not trusted: {reason}" for name, reason in listing.untrusted.items()}
        bases = [(record, record.base) for records in listing.streams.values() for record in records if record.base]
        present = self._existing_archives([base for _, base in bases])
        for record, base in bases:
            if base.archive not in present:
                listing.streams[record.stream].remove(record)
        windows = {
            window.record.name: window for records in listing.streams.values() for window in recovery_windows(records)
        }
        for record, base in bases:
            if record.name not in windows:
                problems[record.name] = f"{record.stream}: the base backup {base.archive} or its WAL is missing"
            elif windows[record.name].has_gap:
                end = format_timestamp(windows[record.name].end)
                problems[record.name] = f"{record.stream}: the WAL has a gap after {end}"
        for name, reach in recorded.items():
            created = archive_names.point_time(name.removeprefix(self.prefix(WAL))) or now
            is_needed = now - created < timedelta(days=self.days)
            if reach and is_needed and (name not in windows or windows[name].end < reach.end):
                end = format_timestamp_ms(reach.end)
                problems.setdefault(name, f"{reach.stream}: archives that reached {end} are missing")
        accepted = self.accepted_damage.read()
        return listing, {name: text for name, text in problems.items() if accepted.get(name) != text}

    def _existing_archives(self, bases: Sequence[BaseBackup]) -> set[str]:
        names: set[str] = set()
        for vault in {base.vault for base in bases}:
            try:
                names |= {item.name for item in self.vaults[vault].archives()}
            except VaultLocked:  # a running backup must not hide the state of the WAL
                names |= {base.archive for base in bases if base.vault == vault}
        return names

    @property
    def accepted_damage(self) -> StateFile[dict[str, str]]:
        """The results of ``audit`` that the user has accepted on this machine."""
        return StateFile(self.directory / "accepted.json", dict[str, str], default={})

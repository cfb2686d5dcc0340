"""The storage of WAL and base backups, and the audit that finds missing and forged archives.

Each archive in the WAL vault carries its ``ArchiveRecord``, compressed and signed, in its comment. The record has the
archive's name and the SHA-256 of the data, so archives can be neither forged nor swapped. A base backup is in a vault
of the dumps, and an empty archive in the WAL vault carries its record.

Signatures do not reveal a deletion. An archive that is missing from the middle leaves a gap in the WAL, but the newest
ones would leave no trace. So this machine also notes the *reach* of what it has stored: the time up to which the
archives went. The audit reports a vault that no longer reaches as far.
"""

from __future__ import annotations

import base64
import logging
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from drkit.common import state
from drkit.common.clock import format_timestamp, format_timestamp_ms
from drkit.common.errors import (
    DrkitError,
    NewerFormat,
    NoRepository,
    NoSuchPoint,
    PreflightFailed,
    VerificationFailed,
    WrongKey,
)
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.streams import MemoryStream
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.config.sections import WAL
from drkit.sources.interfaces.continuous_archive import ArchivedPart
from drkit.sources.postgres.wal.windows import (
    ArchiveRecord,
    BaseBackup,
    RecordedBase,
    RecoveryWindow,
    base_backups_of,
    recovery_windows,
)
from drkit.vault.base import ArchiveInput, Vault
from drkit.vault.borg import default_lock_wait
from drkit.vault.local_state import acquire_vault_lock
from drkit.vault.points import archive_names, signing
from drkit.vault.points.archive_reader import ChecksumReader, open_checked
from drkit.vault.points.descriptor import OK, SourceEntry
from drkit.vault.points.signing import decode_record, encode_record

_CLOCK_MARGIN = timedelta(minutes=10)
"""Allows for a PostgreSQL server whose clock is ahead of this machine's."""
_LISTING_ATTEMPTS = 3

_log = logging.getLogger(__name__)


class ArchiveProblem(NamedTuple):
    """Damage that an audit has found."""

    id: str
    """What the user accepts, such as ``gap/ARCHIVE/TIME``. Further damage has another id."""
    stream: str
    """Empty if it is not known, because the archive is not trusted."""
    message: str
    lost_until: datetime | None = None
    """The time of archives that are missing or not trusted, if the remaining records do not show it."""


class _Reach(Value):
    """How far this machine has seen a timeline of a chain reach, or when a base backup ended."""

    stream: str
    end: datetime


@dataclass(frozen=True, kw_only=True)
class WalListing:
    """The content of the WAL vault."""

    records: Sequence[ArchiveRecord] = ()
    """The trusted records, oldest first."""
    untrusted: Mapping[str, str] = field(default_factory=dict)
    """The reason why each other archive is not trusted, by its name."""
    newer_format: NewerFormat | None = None
    """Set if a later drkit has written one of those."""
    problems: Mapping[str, ArchiveProblem] = field(default_factory=dict)
    """By archive name or ``CHAIN.TIMELINE``. Only an audit fills this, and it omits what the user has accepted."""

    @property
    def damage(self) -> Mapping[str, str]:
        """The message of each problem. Several problems can have the same one."""
        return {name: problem.message for name, problem in self.problems.items()}

    @cached_property
    def streams(self) -> dict[str, list[ArchiveRecord]]:
        """The records by the name of their stream."""
        streams: dict[str, list[ArchiveRecord]] = {}
        for record in self.records:
            streams.setdefault(record.stream, []).append(record)
        return streams

    @cached_property
    def windows(self) -> list[RecoveryWindow]:
        return recovery_windows(self.records)


@dataclass(frozen=True)
class WalArchive:
    """The WAL and base backups of all PostgreSQL servers of a cluster."""

    config: Config
    vaults: Mapping[str, Vault]
    """By name: the WAL vault, and the vaults of the dumps, which hold the base backups."""
    reporter: Reporter

    @property
    def directory(self) -> Path:
        """The state of continuous archiving on this machine."""
        cluster = archive_names.slug(self.config.cluster.name)
        return state.state_dir() / WAL / f"{cluster}-{self.vaults[WAL].identity}"

    @property
    def days(self) -> int:
        """How far back a recovery must be possible."""
        return max(1, self.config.vaults[WAL].keep.daily)

    @property
    def accepted_damage(self) -> StateFile[dict[str, str]]:
        """The problems that the user has accepted on this machine, by id. Their messages are only for people."""
        return StateFile(self.directory / "accepted.json", dict[str, str], default={})

    def prefix(self, kind: str) -> str:
        """Return the start of the names of ``wal`` or ``base`` archives, which belong to no recovery point."""
        return f"{archive_names.slug(self.config.cluster.name)}.{kind}-"

    def new_name(self, kind: str) -> str:
        """Return a unique name for an archive, such as ``prod.wal-20260301T142958Z-3fa9c1``."""
        return self.prefix(kind) + archive_names.new_point_id(datetime.now(UTC))

    def lock(self, vault: str = WAL) -> AbstractContextManager[None]:
        """Lock a vault against other writers on this machine."""
        return acquire_vault_lock(self.vaults[vault], "continuous archiving", default_lock_wait(), self.reporter)

    def signer(self) -> signing.Signer:
        """Return the signing key, or raise ``PreflightFailed`` if this machine does not have it."""
        signer = signing.existing_signer(self.config)
        if signer is None:
            raise PreflightFailed("cannot archive WAL: the signing key is missing", "run the first drkit backup")
        return signer

    def store(self, record: ArchiveRecord, content: ArchiveInput | None = None) -> None:
        """Sign a record and store it atomically with its content. Without content, the archive is empty."""
        document = record.model_dump_json(exclude_defaults=True)
        payload = base64.b64encode(zlib.compress(document.encode()))
        comment = encode_record("wal", {"zlib": payload.decode()}, self.signer())

        with self.lock(), MemoryStream(b"") as empty:
            self.vaults[WAL].store(record.name, content or empty, file_name=WAL, comment=comment)

        self.record_reach([record])

    def record_reach(self, records: Iterable[ArchiveRecord]) -> None:
        """Note on this machine how far these records reach, so that a later deletion is noticed."""
        for name, reach in _reaches(records).items():
            self._reach_file(name).write(reach)

    def read(self) -> WalListing:
        """List the vault and check all signatures. A vault that does not exist yet gives an empty listing."""
        return self._decode(self._read_comments())

    def open(self, record: ArchiveRecord) -> AbstractContextManager[ChecksumReader]:
        """Open the WAL or base backup of a record. The reader reports its end only if the checksum matches."""
        entry = _data_entry(record)
        return open_checked(self.vaults[entry.vault], entry)

    def parts(self) -> list[ArchivedPart]:
        """Return the archives of the trusted records. A base backup comes before the empty archive with its record."""
        comments = self._read_comments()

        parts = []
        for record in self._decode(comments).records:
            data = _data_entry(record)
            comment = comments[record.name]
            if record.base:
                empty = data.replace(vault=WAL, archive=record.name, size=0)
                parts += [ArchivedPart(data), ArchivedPart(empty, comment)]
            else:
                parts.append(ArchivedPart(data, comment))

        return parts

    def audit(
        self,
        now: datetime,
        local_records: Callable[[Sequence[ArchiveRecord]], Iterable[ArchiveRecord]] = lambda _: (),
        *,
        only_newest_base: bool = False,
    ) -> WalListing:
        """Return the listing with its problems, and without base backups whose data is missing. No data is read.

        Args:
            local_records: gets the vault's records, and returns further ones for WAL that is only on this machine.
            only_newest_base: require only the newest base backup of each stream to be usable.
        """
        # This comes before the listing. Otherwise, WAL that is stored in between would look missing.
        noted_reaches = {path.name: self._reach_file(path.name).read() for path in self.directory.glob("reach/[!.]*")}
        listing = self.read()

        backups = [backup for backup in base_backups_of(listing.records) if backup.base.vault in self.vaults]
        existing = self._existing_archives([backup.base for backup in backups])
        records = [record for record in listing.records if not record.base or record.base.archive in existing]

        local = list(local_records(records))
        records += local

        if only_newest_base:
            newest_by_stream = {backup.record.stream: backup for backup in backups}
            backups = list(newest_by_stream.values())

        problems = self._describe_untrusted(listing, now)
        problems |= _find_gaps(backups, records)
        problems |= self._find_deletions(noted_reaches, [*listing.records, *local], now)

        accepted = self.accepted_damage.read()
        unaccepted = {name: problem for name, problem in problems.items() if problem.id not in accepted}
        return replace(listing, records=records, problems=unaccepted)

    def _read_comments(self) -> dict[str, str]:
        """Return the comments by archive name. Borg opens each archive for that, so they are cached by archive id."""
        vault = self.vaults[WAL]
        pattern = re.compile(rf"{self.prefix(WAL)}[\w-]+")

        path = state.cache_dir() / WAL / f"{self.directory.name}.json"
        cache: StateFile[dict[str, str]] = StateFile(path, dict[str, str], default={})
        comments_by_id = cache.read()

        for _ in range(_LISTING_ATTEMPTS):
            try:
                ids = {item.name: item.archive_id for item in vault.archives() if pattern.fullmatch(item.name)}
            except NoRepository:
                return {}

            fetched = vault.comments(name for name in ids if ids[name] not in comments_by_id)
            comments_by_id |= {ids[name]: comment for name, comment in fetched.items()}
            if any(archive_id not in comments_by_id for archive_id in ids.values()):
                continue  # the archiver has merged its batches since the listing

            if fetched:
                cache.write({archive_id: comments_by_id[archive_id] for archive_id in ids.values()})
            return {name: comments_by_id[archive_id] for name, archive_id in ids.items()}

        raise NoSuchPoint(f"vault {WAL}: archives keep disappearing", "check the vault: drkit verify")

    def _decode(self, comments: Mapping[str, str]) -> WalListing:
        verifier = signing.load_verifier(self.config)
        records = []
        untrusted = {}
        newer_format = None

        for name, comment in comments.items():
            try:
                payload = decode_record("wal", comment, verifier)["zlib"]
                record = ArchiveRecord.model_validate_json(zlib.decompress(base64.b64decode(payload)))
            except (VerificationFailed, WrongKey) as error:
                untrusted[name] = error.message
            except NewerFormat as error:
                untrusted[name] = error.message_with_hint
                newer_format = error
            except (KeyError, TypeError, ValueError, zlib.error):
                untrusted[name] = "its record is malformed"
            else:
                if record.name == name:
                    records.append(record)
                else:
                    untrusted[name] = f"its record belongs to {record.name}"

        records.sort(key=lambda record: record.created)
        return WalListing(records=records, untrusted=untrusted, newer_format=newer_format)

    def _existing_archives(self, bases: Sequence[BaseBackup]) -> set[str]:
        """Return the names of the archives in the vaults of these base backups."""
        names: set[str] = set()

        for vault in {base.vault for base in bases}:
            try:
                names |= {item.name for item in self.vaults[vault].archives()}
            except NoRepository:
                continue
            except DrkitError:
                # A locked or unreachable vault must not hide the state of the WAL, or of other streams.
                _log.info("assuming that vault %s has its base backups: it cannot be listed", vault)
                names |= {base.archive for base in bases if base.vault == vault}

        return names

    def _describe_untrusted(self, listing: WalListing, now: datetime) -> dict[str, ArchiveProblem]:
        problems = {}
        for name, reason in listing.untrusted.items():
            message = f"the archive {name} is not trusted: {reason}"
            problems[name] = ArchiveProblem(
                f"untrusted/{name}", stream="", message=message, lost_until=self._time_in_name(name) or now
            )
        return problems

    def _find_deletions(
        self, noted_reaches: Mapping[str, _Reach | None], records: Sequence[ArchiveRecord], now: datetime
    ) -> dict[str, ArchiveProblem]:
        """Report where the records reach less far than this machine has noted, unless retention explains that."""
        actual_reaches = _reaches(records)

        problems = {}
        for name, noted in noted_reaches.items():
            if noted is None or self._may_have_expired(name, noted, now):
                continue

            if name not in actual_reaches or actual_reaches[name].end < noted.end:
                message = f"{noted.stream}: archives that reached {format_timestamp_ms(noted.end)} are missing"
                problem_id = f"deleted/{name}/{noted.end.timestamp()}"
                problems[name] = ArchiveProblem(problem_id, noted.stream, message, lost_until=noted.end)

        return problems

    def _may_have_expired(self, name: str, reach: _Reach, now: datetime) -> bool:
        # Retention goes by this machine's clock, and by the start of a base backup.
        created = self._time_in_name(name) or reach.end - _CLOCK_MARGIN
        return now - created >= timedelta(days=self.days)

    def _time_in_name(self, name: str) -> datetime | None:
        return archive_names.point_time(name.removeprefix(self.prefix(WAL)))

    def _reach_file(self, name: str) -> StateFile[_Reach | None]:
        return StateFile(self.directory / "reach" / name, _Reach, default=None)


def _find_gaps(backups: Iterable[RecordedBase], records: Sequence[ArchiveRecord]) -> dict[str, ArchiveProblem]:
    """Report the base backups that cannot be recovered at all, or not to the end of their chain."""
    last_windows = {window.record.name: window for window in recovery_windows(records)}

    problems = {}
    for record, base in backups:
        window = last_windows.get(record.name)
        if window is None:
            message = f"{record.stream}: the base backup {base.archive} or its WAL is missing"
            problems[record.name] = ArchiveProblem(f"unusable/{record.name}", record.stream, message)
        elif window.has_gap:
            message = f"{record.stream}: the WAL has a gap after {format_timestamp(window.end)}"
            problems[record.name] = ArchiveProblem(
                f"gap/{record.name}/{window.end.timestamp()}", record.stream, message
            )

    return problems


def _reaches(records: Iterable[ArchiveRecord]) -> dict[str, _Reach]:
    """Return the reach of each timeline by ``CHAIN.TIMELINE``, and of each base backup by the name of its record."""
    reaches: dict[str, _Reach] = {}

    for record in records:
        ends = {f"{record.chain}.{mark.timeline}": mark.time for mark in record.marks}
        if record.base:
            ends[record.name] = record.base.end.time

        for name, end in ends.items():
            if name not in reaches or reaches[name].end < end:
                reaches[name] = _Reach(stream=record.stream, end=end)

    return reaches


def _data_entry(record: ArchiveRecord) -> SourceEntry:
    """Describe a record's data like a source of a recovery point, which is what the vault's readers take."""
    if record.base:
        vault = record.base.vault
        archive = record.base.archive
    else:
        vault = WAL
        archive = record.name

    entry = SourceEntry(name=record.stream, kind=WAL, vault=vault, status=OK, archive=archive, started=record.created)
    return entry.replace(size=record.size, sha256=record.sha256)

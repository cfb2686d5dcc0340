"""The storage of WAL and base backups, and the audit that finds missing and forged archives.

Each archive carries its record, compressed and signed, in its comment. The record has the archive's name and the
SHA-256 of the data, so archives can be neither forged nor swapped.
"""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from pathlib import Path

from drkit.common import state
from drkit.common.clock import format_timestamp, format_timestamp_ms
from drkit.common.errors import DrkitError, NoRepository, NoSuchPoint, PreflightFailed, VerificationFailed, WrongKey
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.streams import MemoryStream
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.config.sections import WAL
from drkit.interfaces.continuous_archive import ArchivedPart
from drkit.sources.postgres.wal.windows import BaseBackup, RecoveryWindow, ArchiveRecord, recovery_windows
from drkit.vault.base import ArchiveInput, Vault
from drkit.vault.local_state import acquire_vault_lock
from drkit.vault.points import archive_names, signing
from drkit.vault.points.archive_reader import ChecksumReader, open_checked
from drkit.vault.points.descriptor import OK, SourceEntry
from drkit.vault.points.signing import decode_record, encode_record

_CLOCK_MARGIN = timedelta(minutes=10)


class _Reach(Value):
    """How far this machine has seen a timeline of a chain reach, or when a base backup ended."""

    stream: str
    end: datetime


def _reaches(records: Iterable[ArchiveRecord]) -> dict[str, _Reach]:
    reaches: dict[str, _Reach] = {}
    for record in records:
        ends = {f"{record.chain}.{mark.timeline}": mark.time for mark in record.marks}
        ends |= {record.name: record.base.end.time} if record.base else {}
        for name, end in ends.items():
            if name not in reaches or reaches[name].end < end:
                reaches[name] = _Reach(stream=record.stream, end=end)
    return reaches


def _data_entry(record: ArchiveRecord) -> SourceEntry:
    vault, name = (record.base.vault, record.base.archive) if record.base else (WAL, record.name)
    entry = SourceEntry(name=record.stream, kind=WAL, vault=vault, status=OK, archive=name, started=record.created)
    return entry.replace(size=record.size, sha256=record.sha256)


@dataclass(frozen=True, kw_only=True)
class WalListing:
    """The content of the vault. Only an audit fills ``damage`` and ``lost``, and omits what the user has accepted."""

    records: Sequence[ArchiveRecord] = ()
    """The trusted records, oldest first."""
    untrusted: Mapping[str, str] = field(default_factory=dict)
    """The reason why each other archive is not trusted."""
    damage: Mapping[str, str] = field(default_factory=dict)
    lost: Sequence[tuple[str, datetime]] = ()
    """The stream, if known, and the time of each archive that is missing or not trusted."""

    @cached_property
    def streams(self) -> dict[str, list[ArchiveRecord]]:
        streams: dict[str, list[ArchiveRecord]] = {}
        for record in self.records:
            streams.setdefault(record.stream, []).append(record)
        return streams

    @cached_property
    def windows(self) -> list[RecoveryWindow]:
        return recovery_windows(self.records)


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

    def store(self, record: ArchiveRecord, content: ArchiveInput | None = None) -> None:
        """Sign a record and store it atomically with its content."""
        payload = base64.b64encode(zlib.compress(record.model_dump_json(exclude_defaults=True).encode()))
        comment = encode_record("wal", {"zlib": payload.decode()}, self.signer())
        with self.lock(), MemoryStream(b"") as empty:
            self.vaults[WAL].store(record.name, content or empty, file_name=WAL, comment=comment)
        self.record_reach([record])

    def read(self) -> WalListing:
        """List the vault and check all signatures."""
        return self._decode(self._comments())

    def parts(self) -> list[ArchivedPart]:
        """Return the archives of the trusted records. A base backup comes before the empty archive with its record."""
        comments = self._comments()
        parts = []
        for record in self._decode(comments).records:
            entry = _data_entry(record)
            if record.base:
                parts.append(ArchivedPart(entry))
                entry = entry.replace(vault=WAL, archive=record.name, size=0)
            parts.append(ArchivedPart(entry, comments[record.name]))
        return parts

    def _decode(self, comments: Mapping[str, str]) -> WalListing:
        records = []
        untrusted = {}
        verifier = signing.load_verifier(self.config)
        for name, comment in comments.items():
            try:
                payload = decode_record("wal", comment, verifier)["zlib"]
                record = ArchiveRecord.model_validate_json(zlib.decompress(base64.b64decode(payload)))
            except (VerificationFailed, WrongKey) as error:
                untrusted[name] = error.message
            except ValueError:
                untrusted[name] = "its record has an unknown format"
            else:
                if record.name == name:
                    records.append(record)
                else:
                    untrusted[name] = f"its record belongs to {record.name}"
        return WalListing(records=sorted(records, key=lambda record: record.created), untrusted=untrusted)

    def _comments(self) -> dict[str, str]:
        """Return the comments by archive name. Borg opens each archive for that, so they are cached by archive id."""
        vault = self.vaults[WAL]
        path = state.cache_dir() / WAL / f"{self.directory.name}.json"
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

    def open(self, record: ArchiveRecord) -> AbstractContextManager[ChecksumReader]:
        """Open the data of a record. The reader reports its end only if the checksum matches."""
        entry = _data_entry(record)
        return open_checked(self.vaults[entry.vault], entry)

    def record_reach(self, records: Iterable[ArchiveRecord]) -> None:
        """Record on this machine how far these records reach, so that a later deletion is noticed."""
        for name, reach in _reaches(records).items():
            self._reach_file(name).write(reach)

    def _reach_file(self, name: str) -> StateFile[_Reach | None]:
        return StateFile(self.directory / "reach" / name, _Reach, default=None)

    def audit(
        self,
        now: datetime,
        local_records: Callable[[Sequence[ArchiveRecord]], Iterable[ArchiveRecord]] = lambda _: (),
        *,
        only_newest_base: bool = False,
    ) -> WalListing:
        """Return the listing without unusable base backups, and with its damage."""
        # Read first: WAL that is stored after the listing would look missing.
        recorded = {file.name: self._reach_file(file.name).read() for file in self.directory.glob("reach/[!.]*")}
        listed = self.read()
        bases = [(record, record.base) for record in listed.records if record.base and record.base.vault in self.vaults]
        present = self._existing_archives([base for _, base in bases])
        records = [record for record in listed.records if not record.base or record.base.archive in present]
        local = list(local_records(records))
        records += local
        problems = {name: f"the archive {name} is not trusted: {reason}" for name, reason in listed.untrusted.items()}
        lost = {name: ("", archive_names.point_time(name.removeprefix(self.prefix(WAL))) or now) for name in problems}
        windows = {window.record.name: window for window in recovery_windows(records)}
        newest = {record.stream: (record, base) for record, base in bases}
        for record, base in newest.values() if only_newest_base else bases:
            if record.name not in windows:
                problems[record.name] = f"{record.stream}: the base backup {base.archive} or its WAL is missing"
            elif windows[record.name].has_gap:
                end = format_timestamp(windows[record.name].end)
                problems[record.name] = f"{record.stream}: the WAL has a gap after {end}"
        actual = _reaches((*listed.records, *local))
        for name, reach in recorded.items():
            # Retention goes by this machine's clock, and by the start of a base backup.
            created = archive_names.point_time(name.removeprefix(self.prefix(WAL)))
            if reach is None or now - (created or reach.end - _CLOCK_MARGIN) >= timedelta(days=self.days):
                continue
            if name not in actual or actual[name].end < reach.end:
                problems[name] = f"{reach.stream}: archives that reached {format_timestamp_ms(reach.end)} are missing"
                lost[name] = reach.stream, reach.end
        accepted = self.accepted_damage.read()
        damage = {name: text for name, text in problems.items() if accepted.get(name) != text}
        return replace(listed, records=records, damage=damage, lost=[lost[name] for name in damage if name in lost])

    def _existing_archives(self, bases: Sequence[BaseBackup]) -> set[str]:
        names: set[str] = set()
        for vault in {base.vault for base in bases}:
            try:
                names |= {item.name for item in self.vaults[vault].archives()}
            except NoRepository:
                continue
            except DrkitError:  # a locked or unreachable vault must not hide the state of the WAL, or of other streams
                names |= {base.archive for base in bases if base.vault == vault}
        return names

    @property
    def accepted_damage(self) -> StateFile[dict[str, str]]:
        """The results of ``audit`` that the user has accepted on this machine."""
        return StateFile(self.directory / "accepted.json", dict[str, str], default={})

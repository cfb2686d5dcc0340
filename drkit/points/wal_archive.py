"""The vault of continuous archiving: storing signed records, and reading the data that they describe.

Each archive carries its record, compressed and signed, in its comment. The record has the archive's
name and the SHA-256 of the data, so archives can be neither forged nor swapped.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from drkit.common import state
from drkit.common.clock import format_timestamp, format_timestamp_ms
from drkit.common.config.sections import WAL
from drkit.common.errors import NoRepository, NoSuchPoint, PreflightFailed, VaultLocked, VerificationFailed, WrongKey
from drkit.points import archive_names, signing, wal_windows
from drkit.points.archive_reader import open_checked
from drkit.points.descriptor import OK, SourceEntry
from drkit.points.signed_comments import decode_record, encode_record
from drkit.points.wal_windows import WalRecord
from drkit.vault.local_state import acquire_vault_lock

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.common.config.model import Config
    from drkit.common.progress import Reporter
    from drkit.points.archive_reader import ChecksumReader
    from drkit.points.wal_windows import BaseBackup, RecoveryWindow
    from drkit.vault.vault import ArchiveInput, Vault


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
        vault, file = self.vaults[WAL], state.cache_dir() / WAL / f"{self.directory.name}.json"
        pattern = re.compile(rf"{self.prefix(WAL)}[\w-]+")
        cached = state.read_strings(file)
        for _ in range(3):
            try:
                ids = {item.name: item.archive_id for item in vault.archives() if pattern.fullmatch(item.name)}
            except NoRepository:
                return {}
            new = vault.comments(name for name in ids if ids[name] not in cached)
            cached |= {ids[name]: comment for name, comment in new.items()}
            if cached.keys() >= set(ids.values()):  # otherwise archives were merged in between
                if new:
                    state.write_durably(file, json.dumps({key: cached[key] for key in ids.values()}))
                return {name: cached[key] for name, key in ids.items()}
        raise NoSuchPoint(f"vault {WAL}: archives keep disappearing", "check the vault: drkit verify")

    def open(self, record: WalRecord) -> AbstractContextManager[ChecksumReader]:
        """Open the data of a record. The reader reports its end only if the checksum matches."""
        vault, name = (record.base.vault, record.base.archive) if record.base else (WAL, record.name)
        entry = SourceEntry(record.stream, WAL, vault, OK, archive=name, size=record.size, sha256=record.sha256)
        return open_checked(self.vaults[vault], entry)

    def record_windows(self, windows: Sequence[RecoveryWindow]) -> None:
        """Record on this machine how far these windows reach, so that a later deletion is noticed."""
        for window in windows:
            file = self.directory / "windows" / window.record.name
            if (end := format_timestamp_ms(window.end)) > state.read_strings(file).get("end", ""):
                state.write_durably(file, json.dumps({"stream": window.record.stream, "end": end}))

    def audit(self, now: datetime) -> tuple[WalListing, dict[str, str]]:
        """Return the listing without unusable base backups, and a message for each record that shows damage."""
        # Read first: WAL that is stored after the listing would look missing.
        recorded = {file.name: state.read_strings(file) for file in self.directory.glob("windows/[!.]*")}
        listing = self.read()
        problems = {name: f"the archive {name} is not trusted: {reason}" for name, reason in listing.untrusted.items()}
        bases = [(record, record.base) for records in listing.streams.values() for record in records if record.base]
        present = self._present([base for _, base in bases])
        for record, base in bases:
            if base.archive not in present:
                listing.streams[record.stream].remove(record)
        windows = {
            window.record.name: window
            for records in listing.streams.values()
            for window in wal_windows.recovery_windows(records)
        }
        for record, base in bases:
            if record.name not in windows:
                problems[record.name] = f"{record.stream}: the base backup {base.archive} or its WAL is missing"
            elif windows[record.name].broken:
                end = format_timestamp(windows[record.name].end)
                problems[record.name] = f"{record.stream}: the WAL has a gap after {end}"
        for name, entry in recorded.items():
            created = archive_names.point_time(name.removeprefix(self.prefix(WAL))) or now
            end = format_timestamp_ms(windows[name].end) if name in windows else ""
            if now - created < timedelta(days=self.days) and end < entry.get("end", ""):
                problems.setdefault(name, f"{entry['stream']}: archives that reached {entry['end']} are missing")
        accepted = state.read_strings(self.directory / "accepted.json")
        return listing, {name: text for name, text in problems.items() if accepted.get(name) != text}

    def _present(self, bases: Sequence[BaseBackup]) -> set[str]:
        names: set[str] = set()
        for vault in {base.vault for base in bases}:
            try:
                names |= {item.name for item in self.vaults[vault].archives()}
            except VaultLocked:  # a running backup must not hide the state of the WAL
                names |= {base.archive for base in bases if base.vault == vault}
        return names

    def accept(self, problems: Mapping[str, str]) -> None:
        """Stop reporting these results of ``audit`` on this machine."""
        file = self.directory / "accepted.json"
        state.write_durably(file, json.dumps({**state.read_strings(file), **problems}))

"""Copies as a restore sees them: a vault that falls back to the archives in its copies, or has only those.

A copy has the same bytes as the vault. So the descriptors are valid for both, and a read that fails in one place
continues in the next.

A *copy* is a set of locked objects in an S3 bucket. Its signed *indexes* say which archives it has, and which objects
(*pieces*) make up each file. A volume is the exception to reading in place: its data is in a *linked* Borg repository
beside the vault, which ``repository_of`` downloads from a copy as a whole.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple, cast

from drkit.common import process
from drkit.common.errors import DrkitError, NoRepository, NoSuchPoint, VaultLocked
from drkit.common.progress import PlainReporter, Reporter
from drkit.config.model import Config
from drkit.vault.base import Archive, ConfiguredVaults, Vault, VaultReader
from drkit.vault.borg import BorgVault
from drkit.vault.copies.copied_repository import download_repository
from drkit.vault.copies.index import CopiedArchive, CopyIndex, Pieces
from drkit.vault.copies.stored import StoredCopy
from drkit.vault.points import archive_names
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import FileLocation, LinkedArchive, SourceEntry
from drkit.vault.points.model import Point
from drkit.vault.points.signing import Verifier

_log = logging.getLogger(__name__)

_BLOCK_BYTES = 256 * 1024

_ReadFile = Callable[[], Iterator[bytes]]
"""Reads a file in one place, from its start."""


class CopiedFile(NamedTuple):
    """One place from which a file can be read."""

    copy: StoredCopy
    pieces: Pieces


@dataclass
class CopyContents:
    """The merged indexes of some copies. A file that was copied several times has all its places, in listed order."""

    archives: dict[str, dict[str, CopiedArchive]] = field(default_factory=dict)
    """The first mention of each archive, by vault and name."""
    files: dict[FileLocation, list[CopiedFile]] = field(default_factory=dict)
    """The places of each file, by its location in the vault."""
    linked: dict[str, list[CopiedFile]] = field(default_factory=dict)
    """The places of each linked repository's list of files, by the id of the linked archive."""
    holders: dict[str, str] = field(default_factory=dict)
    """The name of the first copy that has each archive, by the archive's name."""
    problems: list[DrkitError] = field(default_factory=list)

    def add(self, copy: StoredCopy, indexes: Sequence[CopyIndex]) -> None:
        """Add a copy's indexes, which are in the order of their arrival."""
        for index in indexes:
            for archive in index.archives:
                self._add_archive(copy, archive)

            for archive_id, pieces in index.linked.items():
                self.linked.setdefault(archive_id, []).append(CopiedFile(copy, pieces))

    def _add_archive(self, copy: StoredCopy, archive: CopiedArchive) -> None:
        self.holders.setdefault(archive.name, copy.name)

        archives_of_vault = self.archives.setdefault(archive.vault, {})
        first = archives_of_vault.setdefault(archive.name, archive)
        if archive.archive_id != first.archive_id:
            return  # a later index cannot give an archive's name to other content

        for path, pieces in archive.files.items():
            location = FileLocation(archive.vault, archive.name, path)
            self.files.setdefault(location, []).append(CopiedFile(copy, pieces))

    def has(self, source: SourceEntry) -> bool:
        """Return whether all data of a source was copied: its file, and its linked repository if it has one."""
        if source.linked and source.linked.archive_id not in self.linked:
            return False

        return source.location in self.files


def read_contents(copies: Iterable[StoredCopy], verifier: Verifier) -> CopyContents:
    """List copies. If one cannot be read or has untrusted indexes, its first error is added to ``problems``."""
    contents = CopyContents()
    for copy in copies:
        try:
            listing = copy.read_indexes(verifier)
            indexes = copy.without_expired(listing.indexes, datetime.now(UTC))
        except DrkitError as error:
            contents.problems.append(error)
            continue

        contents.add(copy, indexes)
        if listing.untrusted:
            contents.problems.append(listing.untrusted[0])

    return contents


class CopiedVault:
    """A vault together with its copies. It has only those methods of ``Vault`` that read.

    Call ``archives`` first: the other methods decide by that listing whether the vault still has an archive.

    Args:
        fall_back: if true, read from ``vault``, and use the copies for what it cannot provide. If false, read only the
            copies and never contact the vault, as ``--from-vault COPY`` requests.
        pruned: the ids of the points that this machine has removed on purpose.

    Attributes:
        error: why the vault could not be listed, if the copies are listed in its place.
        reporter: receives the warning about a fallback, and the progress of downloads.
    """

    def __init__(
        self, vault: BorgVault, contents: CopyContents, config: Config, *, fall_back: bool, pruned: Collection[str] = ()
    ) -> None:
        self.name = vault.name
        self.identity = vault.identity if fall_back else _identity_of_copies(vault, config)
        self.error: DrkitError | None = None
        self.reporter: Reporter = PlainReporter()

        self._vault = vault
        self._contents = contents
        self._config = config
        self._fall_back = fall_back
        self._pruned = pruned

        self._copied = contents.archives.get(vault.name, {})
        """This vault's archives in the copies, by name."""
        self._in_vault: dict[str, str] = {}
        """The ids of the archives that the vault itself has listed, by name."""
        self._used_copies: dict[tuple[str, str], str] = {}
        """The name of the copy that was read last, by archive and path. A linked archive has its id and no path."""
        self._has_warned = False

    @property
    def newest_copy(self) -> str:
        """The name of the copy that has the vault's newest archive."""
        newest_archive = max(self._copied, key=archive_names.first_point_id)
        return self._contents.holders[newest_archive]

    @property
    def cache_key(self) -> bytes:
        return self._vault.cache_key

    @property
    def was_used(self) -> bool:
        return self._vault.was_used

    def archives(self) -> tuple[Archive, ...]:
        """List the vault, and add what it has lost. If an archive has another id in a copy, the copy's id counts."""
        self._in_vault = {archive.name: archive.archive_id for archive in self._list_vault()}

        ids = self._in_vault | {archive.name: archive.archive_id for archive in self._list_copies()}
        return tuple(Archive(name, archive_id) for name, archive_id in ids.items())

    def _list_vault(self) -> Sequence[Archive]:
        """Return the vault's own archives. If it fails and copies can replace it, set ``error`` and return none.

        A locked vault is only busy, so its error is raised.
        """
        if not self._fall_back or self.error:
            return ()

        try:
            return self._vault.archives()
        except DrkitError as error:
            if isinstance(error, VaultLocked) or not self._copied or process.is_stopping():
                raise

            _log.info("using the copies of vault %s: it cannot be listed (%s)", self.name, type(error).__name__)
            self.error = error
            return ()

    def _list_copies(self) -> list[CopiedArchive]:
        """Return the copied archives, except those that the vault has removed on purpose."""
        copied = list(self._copied.values())
        if not self._fall_back:
            return copied

        # If the vault has nothing left, even a pruned point is of use.
        if self._in_vault:
            pruned = set(self._pruned)
            copied = [archive for archive in copied if _point_of(archive.name) not in pruned]

        vault_is_behind = _newest_id(archive.name for archive in copied) > _newest_id(self._in_vault)
        if vault_is_behind:
            _log.info("adding the copied archives to those of vault %s: a copy is newer than the vault", self.name)
            return copied

        # The vault is current. If it has no archive of a point, retention has removed that point.
        points = {_point_of(name) for name in self._in_vault} - {""}
        return [archive for archive in copied if archive.name in self._in_vault or _point_of(archive.name) in points]

    def _tries_vault_for(self, name: str) -> bool:
        """Return whether to read an archive from the vault: no copy has it, or the vault lists it with the same id."""
        if not self._fall_back:
            return False

        copied = self._copied.get(name)
        return copied is None or self._in_vault.get(name) == copied.archive_id

    def vault_with(self, name: str) -> BorgVault | None:
        """Return the vault itself, unless only the copies have an archive."""
        return self._vault if self._tries_vault_for(name) else None

    def is_readable(self, source: SourceEntry) -> bool:
        """Return whether a source of a listed archive has its data in the vault or in a copy."""
        return self._tries_vault_for(source.archive) or self._contents.has(source)

    def copy_used_for(self, source: SourceEntry) -> str:
        """Return the name of the copy from which a source was or will be read, or an empty string for the vault."""
        if source.linked:
            used_copy = self._used_copies.get((source.linked.archive_id, ""))
        else:
            used_copy = self._used_copies.get((source.archive, source.path))

        if used_copy is not None:
            return used_copy
        if self._tries_vault_for(source.archive):
            return ""

        return self._contents.holders.get(source.archive, "")

    def comments(self, names: Iterable[str]) -> Mapping[str, str]:
        requested = set(names)
        comments = {name: self._copied[name].comment for name in requested & self._copied.keys()}

        if self._fall_back:
            comments.update(self._vault.comments(requested - comments.keys()))

        return comments

    def prefetch(self, name: str, path: str = "") -> None:
        if self._tries_vault_for(name):
            self._vault.prefetch(name, path)

    def drop_prepared(self) -> None:
        self._vault.drop_prepared()

    @contextmanager
    def open(self, name: str, path: str = "") -> Iterator[VaultReader]:
        with closing(self._read_anywhere(name, path)) as blocks:
            yield _BlockReader(blocks)

    def _read_anywhere(self, name: str, path: str) -> Generator[bytes]:
        """Yield each byte of a file once. After a failure, read the next place and skip what was delivered before."""
        readers = self._readers(name, path)
        if not readers:
            raise NoSuchPoint(f"no copy has {name}")

        errors: list[DrkitError] = []
        delivered = 0
        for read in readers:
            try:
                for block in _skip_bytes(read(), delivered):
                    delivered += len(block)
                    yield block
            except DrkitError as error:
                if process.is_stopping():
                    raise
                errors.append(error)
            else:
                return

        first_error = errors[0]
        first_error.replace_message("\n".join(failure.message for failure in errors))
        raise first_error

    def _readers(self, name: str, path: str) -> list[_ReadFile]:
        """Return the places of a file in order of preference."""
        readers: list[_ReadFile] = []
        if self._tries_vault_for(name):
            readers.append(partial(self._read_vault, name, path))

        for copied_file in self._contents.files.get(FileLocation(self.name, name, path), ()):
            readers.append(partial(self._read_copy, copied_file, name, path))

        return readers

    def _read_vault(self, name: str, path: str) -> Iterator[bytes]:
        with self._vault.open(name, path) as reader:
            while block := reader.read(_BLOCK_BYTES):
                yield block

    def _read_copy(self, file: CopiedFile, name: str, path: str) -> Iterator[bytes]:
        self._used_copies[name, path] = file.copy.name
        self._warn_once(file.copy)
        return file.copy.read_file(file.pieces)

    def _warn_once(self, copy: StoredCopy) -> None:
        if self._fall_back and not self._has_warned:
            self._has_warned = True
            self.reporter.warn(f"vault {self.name} is missing or damaged, so drkit reads from copy {copy.name}")

    def only_vault_of(self, archive: LinkedArchive) -> BorgVault | None:
        """Return the vault if a linked archive has to come from beside it, or None if the copies provide it."""
        is_copied = archive.archive_id in self._contents.linked
        return self._vault if self._fall_back and not is_copied else None

    def repository_of(self, archive: LinkedArchive) -> BorgVault:
        """Return a repository with a linked archive: the one beside the vault, or else a download from a copy.

        Raises:
            NoSuchPoint: only copies may be read, and none has the archive.
            DrkitError: the download has failed from every copy. The error is that of the last one.
        """
        original = self._vault.linked(archive.repository)
        places = self._contents.linked.get(archive.archive_id, [])

        if self._fall_back:
            if not places:
                return original
            if self.error is None and not _has_lost(original, archive):
                return original

        last_error: DrkitError = NoSuchPoint(f"no copy has the volume's archive {archive.archive}")
        for copy, listing in places:
            self._warn_once(copy)
            self._used_copies[archive.archive_id, ""] = copy.name

            try:
                return download_repository(copy, listing, original, self._config.staging, self.reporter)
            except DrkitError as error:
                _log.info("skipping copy %s for a volume: its download failed (%s)", copy.name, type(error).__name__)
                last_error = error

        raise last_error


def _identity_of_copies(vault: BorgVault, config: Config) -> str:
    """Return the ``Vault.identity`` for reading only a vault's copies. It selects this machine's records and caches.

    It differs from the vault's: a copy is behind its vault, so it must not be compared with the records of the vault.
    It also changes with ``ignore_after``, which the user sets to the time of a break-in. What was cached before the
    user set it may come from the intruder.
    """
    limits = [str(copy.ignore_after) for copy in config.copies.values()]
    return hashlib.sha256(f"{vault.identity} {limits}".encode()).hexdigest()[:16]


def _has_lost(repository: BorgVault, archive: LinkedArchive) -> bool:
    """Return whether the archive is missing or replaced, or its repository fails for another reason than a lock."""
    try:
        return Archive(archive.archive, archive.archive_id) not in repository.archives()
    except VaultLocked:
        return False
    except DrkitError:
        return True


def _point_of(name: str) -> str:
    """Return the id of an archive's recovery point, or an empty string if it belongs to none."""
    parts = archive_names.parse_archive_name(name)
    return parts.point if parts else ""


def _newest_id(names: Iterable[str]) -> str:
    """Return the newest id in these archive names. Ids sort by time, and the empty string for none sorts first."""
    return max(map(archive_names.first_point_id, names), default="")


def _skip_bytes(blocks: Iterable[bytes], count: int) -> Iterator[bytes]:
    """Yield what follows the first ``count`` bytes, and never an empty block."""
    for block in blocks:
        if len(block) > count:
            yield block[count:]
        count = max(0, count - len(block))


class _BlockReader:
    """A ``VaultReader`` for blocks of any size. An empty block would look like the end of the file."""

    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks = blocks
        self._unread = memoryview(b"")

    def read(self, size: int) -> bytes:
        if not self._unread:
            self._unread = memoryview(next(self._blocks, b""))

        content = bytes(self._unread[:size])
        self._unread = self._unread[size:]
        return content


def as_vaults(vaults: Mapping[str, CopiedVault]) -> Mapping[str, Vault]:
    """Return the vaults typed as ``Vault``, for code that only reads. They have none of the methods that write."""
    return ConfiguredVaults({name: cast("Vault", vault) for name, vault in vaults.items()})


def report_to(vaults: Mapping[str, object], reporter: Reporter) -> None:
    """Give a reporter to those vaults that read from copies. They are created and listed before the reporter exists."""
    for vault in vaults.values():
        if isinstance(vault, CopiedVault):
            vault.reporter = reporter


def used_copies(vaults: Mapping[str, object], sources: Iterable[SourceEntry]) -> dict[str, str]:
    """Return the copy of each source that does not come from its vault, such as ``{"database/shop": "offsite"}``."""
    copies: dict[str, str] = {}
    for source in sources:
        vault = vaults.get(source.vault)
        if not isinstance(vault, CopiedVault):
            continue

        if copy := vault.copy_used_for(source):
            copies[source.name] = copy

    return copies


def with_copy_facts(catalog: Catalog, vaults: Mapping[str, CopiedVault]) -> Catalog:
    """Add to a catalog of these vaults what their listings do not show.

    Small sources share an archive, and a copy may have only some of them. The others are marked as missing, unless the
    vault has that archive. And a vault that gave no answer was listed from its copies, so its error is added to the
    problems.
    """
    points = tuple(_with_unreadable_sources(point, vaults) for point in catalog.points)

    errors = {name: vault.error for name, vault in vaults.items() if vault.error}
    may_still_exist = [name for name, error in errors.items() if not isinstance(error, NoRepository)]

    return replace(
        catalog,
        points=points,
        problems=(*catalog.problems, *errors.values()),
        replaced_by_copies={name: vaults[name].newest_copy for name in may_still_exist},
    )


def _with_unreadable_sources(point: Point, vaults: Mapping[str, CopiedVault]) -> Point:
    entries = (entry for entry in point.summary.stored_sources if entry.vault in vaults)
    unreadable = {(entry.name, entry.vault) for entry in entries if not vaults[entry.vault].is_readable(entry)}
    return replace(point, missing_archives=point.missing_archives | unreadable)

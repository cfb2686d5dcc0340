"""Copies as a restore sees them: a vault that falls back to the archives in its copies, or has only those.

A copy has the same bytes as the vault. So the descriptors are valid for both, and a read that fails in one place
continues in the next.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import cast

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
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry
from drkit.vault.points.model import Point
from drkit.vault.points.signing import Verifier

_BLOCK = 256 * 1024


@dataclass
class CopyContents:
    """What some copies have, each thing with its places in the order of their arrival."""

    archives: dict[str, dict[str, CopiedArchive]] = field(default_factory=dict)
    """By vault and name."""
    files: dict[tuple[str, str, str], list[tuple[StoredCopy, Pieces]]] = field(default_factory=dict)
    """By vault, archive and path."""
    linked: dict[str, list[tuple[StoredCopy, Pieces]]] = field(default_factory=dict)
    """By the id of the linked archive."""
    holders: dict[str, str] = field(default_factory=dict)
    """The first copy that has each archive, by the archive's name."""
    problems: list[DrkitError] = field(default_factory=list)

    def add(self, copy: StoredCopy, indexes: Sequence[CopyIndex]) -> None:
        """Add indexes. A later one cannot give an archive's name to other content."""
        for index in indexes:
            for archive in index.archives:
                self.holders.setdefault(archive.name, copy.name)
                first = self.archives.setdefault(archive.vault, {}).setdefault(archive.name, archive)
                for path, pieces in archive.files.items() if first.archive_id == archive.archive_id else ():
                    self.files.setdefault((archive.vault, archive.name, path), []).append((copy, pieces))
            for archive_id, pieces in index.linked.items():
                self.linked.setdefault(archive_id, []).append((copy, pieces))

    def has(self, source: SourceEntry) -> bool:
        """Return whether all data of a source was copied."""
        return source.location in self.files and (not source.linked or source.linked.archive_id in self.linked)


def read_contents(copies: Iterable[StoredCopy], verifier: Verifier) -> CopyContents:
    """List copies. The error of one that cannot be read, or whose indexes are not trusted, becomes a problem."""
    contents = CopyContents()
    for copy in copies:
        try:
            listing = copy.read_indexes(verifier)
            indexes = copy.without_expired(listing.indexes, datetime.now(UTC))
        except DrkitError as error:
            contents.problems.append(error)
        else:
            contents.add(copy, indexes)
            contents.problems += listing.untrusted[:1]
    return contents


class CopiedVault:
    """The part of ``Vault`` that reads.

    Args:
        fall_back: whether to prefer ``vault``. Otherwise it is never contacted.
        pruned: the points that this machine has removed on purpose.

    Attributes:
        error: why the vault could not be listed.
    """

    def __init__(
        self, vault: BorgVault, contents: CopyContents, config: Config, *, fall_back: bool, pruned: Collection[str] = ()
    ) -> None:
        self._vault = vault
        self._contents = contents
        self._config = config
        self._fall_back = fall_back
        self._pruned = pruned
        self._copied = contents.archives.get(vault.name, {})
        self._in_vault: dict[str, str] = {}
        self._has_warned = False
        self._used_copies: dict[tuple[str, str], str] = {}
        """The copy that was read last, by archive and path. A linked archive has its id and no path."""
        self.name = vault.name
        self.error: DrkitError | None = None
        # A copy is behind its vault, so it must not be compared with this machine's records of the vault.
        # What was cached before ``ignore_after`` was set may come from the intruder.
        view = f"{vault.identity} {[str(copy.ignore_after) for copy in config.copies.values()]}"
        self.identity = vault.identity if fall_back else hashlib.sha256(view.encode()).hexdigest()[:16]
        self.reporter: Reporter = PlainReporter()

    @property
    def newest_copy(self) -> str:
        """The name of the copy that has the vault's newest archive."""
        return self._contents.holders[max(self._copied, key=archive_names.first_point_id)]

    @property
    def cache_key(self) -> bytes:
        return self._vault.cache_key

    def archives(self) -> tuple[Archive, ...]:
        """List the vault, and add what it has lost."""
        self._in_vault = {archive.name: archive.archive_id for archive in self._list_vault()}
        added = self._lost_archives() if self._fall_back else self._copied.values()
        listed = self._in_vault | {archive.name: archive.archive_id for archive in added}
        return tuple(Archive(*pair) for pair in listed.items())

    def _list_vault(self) -> Sequence[Archive]:
        if not self._fall_back or self.error:
            return ()
        try:
            return self._vault.archives()
        except DrkitError as error:
            if isinstance(error, VaultLocked) or not self._copied or process.is_stopping():
                raise
            self.error = error
            return ()

    def _lost_archives(self) -> Iterator[CopiedArchive]:
        """Leave out the points that a current vault does not list: retention has removed them."""
        ignored = set(self._pruned) if self._in_vault else set()
        copied = [archive for archive in self._copied.values() if _point_of(archive.name) not in ignored]
        is_behind = _newest(archive.name for archive in copied) > _newest(self._in_vault)
        points = set(map(_point_of, self._in_vault)) - {""}
        return (item for item in copied if is_behind or item.name in self._in_vault or _point_of(item.name) in points)

    def _is_in_vault(self, name: str) -> bool:
        copied = self._copied.get(name)
        return self._fall_back and (copied is None or self._in_vault.get(name) == copied.archive_id)

    def is_readable(self, source: SourceEntry) -> bool:
        """Return whether a source of a listed archive has its data in the vault or in a copy."""
        return self._is_in_vault(source.archive) or self._contents.has(source)

    def copy_used_for(self, source: SourceEntry) -> str:
        """Return the name of the copy that provides a source, or an empty string if the vault does."""
        file = (source.linked.archive_id, "") if source.linked else (source.archive, source.path)
        if file in self._used_copies:
            return self._used_copies[file]
        return "" if self._is_in_vault(source.archive) else self._contents.holders.get(source.archive, "")

    def comments(self, names: Iterable[str]) -> Mapping[str, str]:
        requested = set(names)
        copied = {name: self._copied[name].comment for name in requested & self._copied.keys()}
        return {**copied, **self._vault.comments(requested - copied.keys())} if self._fall_back else copied

    def prefetch(self, name: str, path: str = "") -> None:
        if self._is_in_vault(name):
            self._vault.prefetch(name, path)

    def drop_prepared(self) -> None:
        self._vault.drop_prepared()

    @contextmanager
    def open(self, name: str, path: str = "") -> Iterator[VaultReader]:
        with closing(self._read_anywhere(name, path)) as blocks:
            yield _BlockReader(blocks)

    def _read_anywhere(self, name: str, path: str) -> Generator[bytes]:
        places: list[Callable[[], Iterator[bytes]]] = [
            partial(self._read_copy, copy, pieces, (name, path))
            for copy, pieces in self._contents.files.get((self.name, name, path), ())
        ]
        if self._is_in_vault(name):
            places.insert(0, partial(self._read_vault, name, path))
        errors = list[DrkitError]()
        delivered = 0
        for read in places:
            position = 0
            try:
                for block in read():
                    position += len(block)
                    if position > delivered:
                        rest = block[delivered - position :]
                        delivered = position
                        yield rest
            except DrkitError as error:
                if process.is_stopping():
                    raise
                errors.append(error)
            else:
                return
        if not errors:
            raise NoSuchPoint(f"no copy has {name}")
        errors[0].replace_message("\n".join(error.message for error in errors))
        raise errors[0]

    def _read_vault(self, name: str, path: str) -> Iterator[bytes]:
        with self._vault.open(name, path) as reader:
            yield from iter(partial(reader.read, _BLOCK), b"")

    def _read_copy(self, copy: StoredCopy, pieces: Pieces, file: tuple[str, str]) -> Iterator[bytes]:
        self._used_copies[file] = copy.name
        self._warn(copy)
        return copy.read_file(pieces)

    def _warn(self, copy: StoredCopy) -> None:
        if self._fall_back and not self._has_warned:
            self._has_warned = True
            self.reporter.warn(f"vault {self.name} is missing or damaged, so drkit reads from copy {copy.name}")

    def repository_of(self, archive: LinkedArchive) -> BorgVault:
        """Return a repository with a linked archive: the vault's own, or else one that is downloaded from a copy."""
        own = self._vault.linked(archive.repository)
        places = self._contents.linked.get(archive.archive_id, [])
        if self._fall_back and not (places and (self.error or _has_lost(own, archive))):
            return own
        error: DrkitError = NoSuchPoint(f"no copy has the volume's archive {archive.archive}")
        for copy, pieces in places:
            self._warn(copy)
            self._used_copies[archive.archive_id, ""] = copy.name
            try:
                return download_repository(copy, pieces, own, self._config.staging, self.reporter)
            except DrkitError as failure:
                error = failure
        raise error


def _has_lost(repository: BorgVault, archive: LinkedArchive) -> bool:
    try:
        return Archive(archive.archive, archive.archive_id) not in repository.archives()
    except DrkitError as error:
        return not isinstance(error, VaultLocked)


def _point_of(name: str) -> str:
    parts = archive_names.parse_archive_name(name)
    return parts.point if parts else ""


def _newest(names: Iterable[str]) -> str:
    return max(map(archive_names.first_point_id, names), default="")


class _BlockReader:
    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks = blocks
        self._rest = memoryview(b"")

    def read(self, size: int) -> bytes:
        rest = self._rest or memoryview(next(self._blocks, b""))
        self._rest = rest[size:]
        return bytes(rest[:size])


def as_vaults(vaults: Mapping[str, CopiedVault]) -> Mapping[str, Vault]:
    """Return the vaults by name, for code that only reads."""
    return ConfiguredVaults({name: cast("Vault", vault) for name, vault in vaults.items()})


def report_to(vaults: Mapping[str, object], reporter: Reporter) -> None:
    """Direct the warnings and the progress of those vaults that read from copies. They are listed before it exists."""
    for vault in vaults.values():
        if isinstance(vault, CopiedVault):
            vault.reporter = reporter


def used_copies(vaults: Mapping[str, object], sources: Iterable[SourceEntry]) -> dict[str, str]:
    """Return the name of the copy for each source that does not come from its vault."""
    used = {}
    for source in sources:
        vault = vaults.get(source.vault)
        if isinstance(vault, CopiedVault) and (copy := vault.copy_used_for(source)):
            used[source.name] = copy
    return used


def with_copy_facts(catalog: Catalog, vaults: Mapping[str, CopiedVault]) -> Catalog:
    """Mark the sources that were not copied with the rest of their archive, and the vaults that gave no answer."""

    def restrict(point: Point) -> Point:
        sources = (source for source in point.summary.stored_sources if source.vault in vaults)
        absent = {(source.name, source.vault) for source in sources if not vaults[source.vault].is_readable(source)}
        return replace(point, missing_archives=point.missing_archives | absent)

    errors = {name: vault.error for name, vault in vaults.items() if vault.error}
    return replace(
        catalog,
        points=tuple(map(restrict, catalog.points)),
        problems=(*catalog.problems, *errors.values()),
        replaced_by_copies={
            name: vaults[name].newest_copy for name, error in errors.items() if not isinstance(error, NoRepository)
        },
    )

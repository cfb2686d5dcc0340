"""An in-memory implementation of ``Vault`` that passes the same contract tests as Borg."""

from __future__ import annotations

import hashlib
import io
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property

from drkit.common.errors import DrkitError, NoRepository, NoSuchPoint, VerificationFailed
from drkit.common.streams import MemoryStream
from drkit.config.sections import VaultSsh
from drkit.sources.interfaces.source import Source
from drkit.sources.kinds import kind_of
from drkit.vault.base import Archive, ArchiveInput, StoredArchive, StoredFiles, VaultReader
from drkit.vault.borg import BorgVault
from drkit.vault.borg_command import Repository
from drkit.vault.points.descriptor import OK, SourceEntry

_BLOCK = 64 * 1024


@dataclass(frozen=True)
class _Entry:
    content: bytes
    comment: str
    archive_id: str
    sha256: str
    files: Mapping[str, bytes] = field(default_factory=dict)


class MemoryVault:
    """Archives in a dictionary, oldest first."""

    def __init__(self, name: str = "databases") -> None:
        self.name = name
        self.identity = f"memory-{name}"
        self.cache_key = hashlib.sha256(name.encode()).digest()
        self.was_used = False
        self._entries: dict[str, _Entry] | None = None

    def linked_name(self, cluster: str, source: str) -> str:
        self._repository()
        return hashlib.sha256(f"{cluster} {source}".encode()).hexdigest()[:32]

    def linked(self, name: str) -> BorgVault:
        """Return a real repository, because only Borg itself reads and writes those."""
        return self._beside.linked(name)

    @cached_property
    def _beside(self) -> BorgVault:
        directory = tempfile.mkdtemp(prefix="linked-")
        weakref.finalize(self, shutil.rmtree, directory, ignore_errors=True)
        return BorgVault(self.name, Repository(f"{directory}/vault", VaultSsh(), None, "lz4", 60), "passphrase")

    def create(self) -> bool:
        if self._entries is not None:
            return False
        self._entries = {}
        return True

    def archives(self) -> tuple[Archive, ...]:
        return tuple(Archive(name, entry.archive_id) for name, entry in self._repository().items())

    def comments(self, names: Iterable[str]) -> Mapping[str, str]:
        requested = set(names)
        return {name: entry.comment for name, entry in self._repository().items() if name in requested}

    def prepare(self, name: str, *, file_name: str) -> None:
        """Do nothing: this vault has no startup cost."""

    def prepare_files(self, name: str) -> None:
        """Do nothing: this vault has no startup cost."""

    def prefetch(self, name: str, path: str = "") -> None:
        """Do nothing: this vault has no startup cost."""

    def drop_prepared(self) -> None:
        """Do nothing: this vault prepares no archives."""

    def store(
        self,
        name: str,
        stream: ArchiveInput,
        *,
        file_name: str,
        comment: str = "",
        head: bytes = b"",
        progress: Callable[[int], None] = lambda _: None,
    ) -> StoredArchive:
        repository = self._repository()
        if name in repository:
            raise DrkitError(f"vault {self.name} holds an archive {name} already")

        content = bytearray(head)
        while block := os.read(stream.fileno(), _BLOCK):
            content += block
            progress(len(content))
        stream.finish()

        sha256 = hashlib.sha256(content).hexdigest()
        archive_id = hashlib.sha256(f"{name}\x00{file_name}\x00{comment}\x00{sha256}".encode()).hexdigest()
        stored_digests = {entry.sha256 for entry in repository.values()}
        repository[name] = _Entry(bytes(content), comment, archive_id, sha256)
        added = 0 if sha256 in stored_digests else len(content)
        return StoredArchive(Archive(name, archive_id), len(content), sha256, added)

    def store_files(self, name: str, files: Mapping[str, bytes]) -> StoredFiles:
        with MemoryStream(b"".join(files.values())) as stream:
            stored = self.store(name, stream, file_name=" ".join(files))
        self._repository()[name] = replace(self._repository()[name], files=dict(files))
        return StoredFiles(stored.archive, stored.added)

    @contextmanager
    def open(self, name: str, path: str = "") -> Iterator[VaultReader]:
        entry = self._repository().get(name)
        if entry is None:
            raise NoSuchPoint(f"vault {self.name} holds no archive {name}")
        yield io.BytesIO(entry.files.get(path, b"") if path else entry.content)

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            self._repository().pop(name, None)

    def compact(self) -> int | None:
        self._repository()
        return 0

    def destroy(self) -> None:
        self._entries = None

    def check(self) -> None:
        for name, entry in self._repository().items():
            if hashlib.sha256(entry.content).hexdigest() != entry.sha256:
                raise VerificationFailed(f"vault {self.name}: the archive {name} is damaged")

    def _repository(self) -> dict[str, _Entry]:
        if self._entries is None:
            raise NoRepository(f"vault {self.name} holds no repository")
        return self._entries


def store_source(vault: MemoryVault, source: Source, *, archive: str = "archive") -> SourceEntry:
    """Store a source and return its descriptor entry."""
    vault.create()
    with source.open() as stream:
        result = vault.store(archive, stream, file_name=source.file_name)
        details = stream.details()

    return SourceEntry(
        name=source.name,
        kind=source.kind,
        vault="cluster",
        status=OK,
        archive=archive,
        file=source.file_name,
        size=result.size,
        sha256=result.sha256,
        ended=datetime.now(UTC),
        traits=kind_of(source).traits,
        details=details,
    )

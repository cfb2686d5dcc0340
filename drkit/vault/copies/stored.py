"""Reading a cluster's copies in one bucket. The bucket is untrusted: only what a signed index names is read."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, partial
from itertools import chain
from pathlib import Path

import pyrage

from drkit.common import process, state
from drkit.common.errors import ConfigurationError, DrkitError, VerificationFailed, WrongKey
from drkit.common.redaction import register_secret
from drkit.common.state_files import StateFile
from drkit.common.text_format import printable
from drkit.config import secrets
from drkit.config.model import Config
from drkit.vault.copies.bucket import LockedBucket, ObjectVersion
from drkit.vault.copies.index import (
    INDEX,
    PIECE_BYTES,
    CopiedArchive,
    CopyIndex,
    Piece,
    Pieces,
    RepositoryFiles,
    decode_piece,
)
from drkit.vault.points.archive_names import slug
from drkit.vault.points.signing import Verifier, decode_record

_PARALLEL_READS = 8


@dataclass(frozen=True)
class CopyListing:
    """The trusted indexes in the order of their arrival, and why each other one is not trusted."""

    indexes: Sequence[CopyIndex] = ()
    untrusted: Sequence[DrkitError] = ()


class StoredCopy:
    """An entry of ``copies``. It fetches secrets and connects only when it is used."""

    def __init__(self, name: str, config: Config) -> None:
        self.name = name
        self.settings = config.copies[name]
        self.bucket = LockedBucket(name, self.settings)
        self.root = f"{slug(config.cluster.name)}/"
        self.identity = hashlib.sha256(f"{self.settings.url}/{self.root}".encode()).hexdigest()[:16]

    @property
    def directory(self) -> Path:
        """This machine's state of the copy."""
        return state.state_dir() / "copies" / self.identity

    @cached_property
    def age_keys(self) -> list[pyrage.x25519.Identity]:
        """The keys in ``age_key``. New objects are encrypted to the first."""
        setting = f"copies.{self.name}.age_key"
        lines = secrets.fetch(self.settings.age_key, setting).split()
        try:
            keys = [pyrage.x25519.Identity.from_str(register_secret(line)) for line in lines if line.startswith("AGE-")]
        except pyrage.IdentityError:
            keys = []
        if not keys:
            raise ConfigurationError(
                f"{setting}: no key found", "expected a line AGE-SECRET-KEY-1…, as from age-keygen"
            )
        return keys

    def create_key(self) -> None:
        """Create the file of ``age_key`` if it is missing.

        Raises:
            WrongKey: the bucket has copies, which a new key would not open.
        """
        file = self.settings.age_key.file
        if file is None or file.exists():
            return
        if self.bucket.versions(f"{self.root}{INDEX}/"):
            raise WrongKey(
                f"{file} is missing, but {self.bucket.label} has copies that it opens",
                "get it from the escrow bundle with drkit keys open; or, to start again, add a new prefix to the url",
            )
        try:
            state.write_durably(file, f"{pyrage.x25519.Identity.generate()}\n")
        except OSError as error:
            raise ConfigurationError(
                f"copies.{self.name}.age_key: {file} cannot be written: {error.strerror}", "run drkit init"
            ) from error

    def read_indexes(self, verifier: Verifier, *, use_cache: bool = True) -> CopyListing:
        """Read the indexes. Of each, the first trusted version counts: no attacker can store an earlier one."""
        by_key: dict[str, list[ObjectVersion]] = {}
        for item in self.bucket.versions(f"{self.root}{INDEX}/"):
            by_key.setdefault(item.key, []).append(item)
        cached = {self._cache_file(item).path for versions in by_key.values() for item in versions}
        for file in set(self._cache.glob("[!.]*")) - cached:
            file.unlink(missing_ok=True)
        with process.thread_pool(_PARALLEL_READS, "index") as pool:
            results = [*pool.map(partial(self._first_trusted, verifier, use_cache=use_cache), by_key.values())]
        return CopyListing(
            [result for result in results if isinstance(result, CopyIndex)],
            [result for result in results if isinstance(result, DrkitError)],
        )

    def _first_trusted(
        self, verifier: Verifier, versions: Sequence[ObjectVersion], *, use_cache: bool
    ) -> CopyIndex | DrkitError:
        errors: list[DrkitError] = []
        for item in versions:
            try:
                return self._read_index(item, verifier, use_cache=use_cache)
            except (VerificationFailed, WrongKey) as error:
                errors.append(error)
        return errors[0]

    def _read_index(self, item: ObjectVersion, verifier: Verifier, *, use_cache: bool) -> CopyIndex:
        label = f"copy {self.name}: {printable(item.key)}"
        file = self._cache_file(item)
        if item.size > PIECE_BYTES:
            raise VerificationFailed(f"{label} is too large for an index")
        cached = file.read() if use_cache else ""
        stored = bytes.fromhex(cached) or self.bucket.get(item)
        text = decode_piece(stored, self.age_keys, label).decode(errors="replace")
        try:
            index = CopyIndex.model_validate(decode_record("copy", text, verifier))
        except DrkitError as error:
            raise type(error)(f"{label}: {error.message}", error.hint) from error
        except ValueError as error:
            raise VerificationFailed(f"{label} has an unknown format") from error
        if index.key != item.key:
            raise VerificationFailed(f"{label} was signed as {index.key}")
        if not cached:
            file.write(stored.hex())
        return index

    def without_expired(self, indexes: Sequence[CopyIndex], now: datetime) -> list[CopyIndex]:
        """Return the indexes without the archives that were removed after their locks had ended.

        An index is stored last, so it outlives its objects. A volume's record is stored before its repository.
        """
        unlocked = (piece for index in indexes if index.locked_until <= now for piece in index.pieces())
        directories = {f"{self.root}{piece.key.removeprefix(self.root).partition('/')[0]}/" for piece in unlocked}
        with process.thread_pool(_PARALLEL_READS, "list") as pool:
            present = set(chain.from_iterable(pool.map(self.bucket.versions, directories)))

        def is_present(archive: CopiedArchive) -> bool:
            return all(piece.location in present for pieces in archive.files.values() for piece in pieces)

        return [
            index if index.locked_until > now else index.replace(archives=tuple(filter(is_present, index.archives)))
            for index in indexes
        ]

    @property
    def _cache(self) -> Path:
        return state.cache_dir() / "copies" / self.identity

    def _cache_file(self, item: ObjectVersion) -> StateFile[str]:
        """Return the file with an index as it is stored, so still encrypted. A version never changes."""
        return StateFile(self._cache / hashlib.sha256(ascii(tuple(item)).encode()).hexdigest(), str, default="")

    def read(self, piece: Piece, *, decrypt: bool = True) -> bytes:
        """Return a piece's content, or raise ``VerificationFailed`` unless it is what the index signs."""
        label = f"copy {self.name}: {piece.key}"
        content = self.bucket.get(piece.location)
        if decrypt:
            content = decode_piece(content, self.age_keys, label)
        if hashlib.sha256(content).hexdigest() != piece.sha256:
            raise VerificationFailed(f"{label} does not match its checksum")
        return content

    def read_file(self, pieces: Pieces) -> Iterator[bytes]:
        """Yield the content of each piece."""
        return map(self.read, pieces)

    def repository_files(self, pieces: Pieces) -> dict[str, Pieces]:
        """Return the files for a value of ``CopyIndex.linked``."""
        return RepositoryFiles.model_validate_json(b"".join(self.read_file(pieces))).files


def open_copies(config: Config) -> dict[str, StoredCopy]:
    """Return the configured copies by name."""
    return {name: StoredCopy(name, config) for name in config.copies}

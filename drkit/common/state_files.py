"""Typed files in drkit's state directory: ``StateFile`` holds one value, and ``Journal`` a growing list.

Only drkit writes these files, so they are trusted. They survive a crash at any moment.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import GenericAlias
from typing import Any, Generic, TypeVar

from drkit.common.redaction import mask_document
from drkit.common.state import sync_directory, write_durably
from drkit.common.values import from_document, to_document

T = TypeVar("T")


@dataclass(frozen=True)
class StateFile(Generic[T]):
    """A JSON file with one value of the ``declared`` type."""

    path: Path
    declared: Any
    default: T = field(kw_only=True)

    def read(self) -> T:
        """Return the stored value, or the default if the file is missing, unreadable or has another format."""
        try:
            return self._load()
        except (OSError, ValueError):
            return self.default

    def is_unreadable(self) -> bool:
        """Return whether ``read`` gives the default although the file exists."""
        try:
            self._load()
        except (OSError, ValueError) as error:
            return not isinstance(error, FileNotFoundError)
        return False

    def write(self, value: T) -> None:
        """Replace the value atomically, and sync it to disk."""
        write_durably(self.path, json.dumps(to_document(value, self.declared)))

    def remove(self) -> None:
        self.path.unlink(missing_ok=True)

    def _load(self) -> T:
        value: T = from_document(self.declared, json.loads(self.path.read_bytes()))
        return value


@dataclass(frozen=True)
class Journal(Generic[T]):
    """An append-only JSON Lines file with entries of the ``declared`` type, usually a discriminated union.

    Several threads and processes may append: each entry is one ``write`` with ``O_APPEND``.
    """

    path: Path
    declared: Any
    redact: Callable[[Any], Any] = field(default=mask_document, kw_only=True)
    """Masks the secrets in an entry's JSON data."""

    def append(self, entry: T, *, sync: bool = True) -> None:
        """Add an entry. With ``sync``, it survives a power cut once this returns."""
        self.extend([entry], sync=sync)

    def extend(self, entries: Iterable[T], *, sync: bool = True) -> None:
        """Add several entries with one write."""
        documents = map(self.redact, to_document(list(entries), GenericAlias(list, self.declared)))
        data = "".join(json.dumps(document, separators=(",", ":")) + "\n" for document in documents).encode()
        handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            size = os.fstat(handle).st_size
            if size and os.pread(handle, 1, size - 1) != b"\n":
                data = b"\n" + data  # a crash truncated the last entry
            while data:  # after a short write, the next one reports the full disk
                data = data[os.write(handle, data) :]
            if sync:
                os.fsync(handle)
        finally:
            os.close(handle)
        if not size:
            sync_directory(self.path.parent)

    def read(self) -> Iterator[T]:
        """Yield the entries in file order, without those that a crash truncated.

        Raises:
            OSError: the file cannot be read.
            ValueError: an entry has another format.
        """
        with self.path.open("rb") as file:
            yield from self._parse(file)

    def read_after(self, offset: int) -> tuple[list[T], int]:
        """Return the complete entries from a byte offset on, and the offset for the next call."""
        with self.path.open("rb") as file:
            file.seek(offset)
            data = file.read()
        end = data.rfind(b"\n") + 1
        return list(self._parse(data[:end].splitlines())), offset + end

    def last(self) -> T | None:
        """Return the last complete entry, without parsing the others."""
        return next(self._parse(reversed(self.path.read_bytes().splitlines())), None)

    def _parse(self, lines: Iterable[bytes]) -> Iterator[T]:
        for line in lines:
            try:
                document = json.loads(line)
            except ValueError:
                continue
            yield from_document(self.declared, document)

"""Typed files in drkit's state directory: ``StateFile`` holds one value, and ``Journal`` a growing list.

Only drkit writes these files, so they are trusted. They survive a crash at any moment.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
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
            value: T = from_document(self.declared, json.loads(self.path.read_bytes()))
        except (OSError, ValueError):
            return self.default
        return value

    def write(self, value: T) -> None:
        """Replace the value atomically, and sync it to disk."""
        write_durably(self.path, json.dumps(to_document(value, self.declared)))

    def remove(self) -> None:
        self.path.unlink(missing_ok=True)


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
        document = self.redact(to_document(entry, self.declared))
        line = json.dumps(document, separators=(",", ":")).encode() + b"\n"
        handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            size = os.fstat(handle).st_size
            if size and os.pread(handle, 1, size - 1) != b"\n":
                line = b"\n" + line  # a crash truncated the last entry
            while line:  # after a short write, the next one reports the full disk
                line = line[os.write(handle, line) :]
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
            for line in file:
                try:
                    document = json.loads(line)
                except ValueError:
                    continue
                yield from_document(self.declared, document)

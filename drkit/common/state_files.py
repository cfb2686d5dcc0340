"""Typed files in drkit's state directory: ``StateFile`` holds one value, and ``Journal`` a growing list.

Only drkit writes these files, so they are trusted. They survive a crash at any moment.
"""

from __future__ import annotations

import json
import logging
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

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class StateFile(Generic[T]):
    """A JSON file with one value of the ``declared`` type: ``StateFile(path, dict[str, int], default={})``."""

    path: Path
    declared: Any
    default: T = field(kw_only=True)

    def read(self) -> T:
        """Return the stored value, or the default if the file is missing, unreadable or has another format."""
        try:
            return self._load()
        except FileNotFoundError:
            return self.default
        except (OSError, ValueError):
            _log.info("ignoring the state file %s: it is unreadable or has another format", self.path.name)
            return self.default

    def is_unreadable(self) -> bool:
        """Return whether ``read`` gives the default although the file exists."""
        try:
            self._load()
        except FileNotFoundError:
            return False
        except (OSError, ValueError):
            return True
        return False

    def write(self, value: T) -> None:
        """Replace the value atomically, and sync it to disk."""
        document = to_document(value, self.declared)
        write_durably(self.path, json.dumps(document))

    def remove(self) -> None:
        """Delete the file if it exists, so that ``read`` gives the default again."""
        self.path.unlink(missing_ok=True)

    def _load(self) -> T:
        document = json.loads(self.path.read_bytes())
        value: T = from_document(self.declared, document)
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
        """Add several entries with one write. The file is created if necessary, but its directory must exist."""
        data = self._serialize(entries)

        handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            # If a crash has truncated the last entry, the new ones must not continue its line.
            size_before = os.fstat(handle).st_size
            ends_within_line = size_before > 0 and os.pread(handle, 1, size_before - 1) != b"\n"
            if ends_within_line:
                data = b"\n" + data

            while data:  # after a short write, the next one reports the full disk
                written = os.write(handle, data)
                data = data[written:]

            if sync:
                os.fsync(handle)
        finally:
            os.close(handle)

        if size_before == 0:  # the file is new, and its name must survive a power cut too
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

        complete_bytes = data.rfind(b"\n") + 1
        entries = list(self._parse(data[:complete_bytes].splitlines()))
        return entries, offset + complete_bytes

    def last(self) -> T | None:
        """Return the last complete entry without parsing the others, or None if there is none. Raises as ``read``."""
        lines = self.path.read_bytes().splitlines()
        newest_first = self._parse(reversed(lines))
        return next(newest_first, None)

    def _serialize(self, entries: Iterable[T]) -> bytes:
        list_of_declared = GenericAlias(list, self.declared)
        documents = to_document(list(entries), list_of_declared)

        lines = (json.dumps(self.redact(document), separators=(",", ":")) + "\n" for document in documents)
        return "".join(lines).encode()

    def _parse(self, lines: Iterable[bytes]) -> Iterator[T]:
        for line in lines:
            try:
                document = json.loads(line)
            except ValueError:  # a crash has truncated this entry
                continue
            yield from_document(self.declared, document)

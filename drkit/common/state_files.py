"""Typed files in drkit's state directory: ``StateFile`` holds one value, and ``Journal`` a growing list.

Only drkit writes these files, so they are trusted. They survive a crash at any moment.

A file in the state directory is a *record*. If one cannot be read, both classes add it to ``unreadable_records``, so
that no caller can take it for "no problem". That does not apply to a ``disposable`` file, or to one elsewhere, such as
in the cache. Every access to the state directory raises ``NewerFormat`` if a later drkit has taken it over.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import GenericAlias
from typing import Any, Generic, TypeVar

from drkit.common import formats, state, unreadable_records
from drkit.common.redaction import mask_document
from drkit.common.state import sync_directory, write_durably
from drkit.common.values import from_document, to_document

T = TypeVar("T")

_AFTER_TRUNCATION = b"\t\n"
"""Ends a line that a crash has truncated. It distinguishes that line from one that was complete, and is damaged."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _TypedFile:
    path: Path
    declared: Any
    disposable: bool = field(default=False, kw_only=True)
    """Whether losing the content can hide no problem, as with a log or with what can be computed again."""

    @property
    def _is_record(self) -> bool:
        return not self.disposable and self.path.is_relative_to(state.state_path())

    def _require_known_version(self) -> None:
        """Check on each access, because drkit may have been upgraded since this process found the path."""
        if self.path.is_relative_to(state.state_path()):
            state.require_known_version()

    def _mark_unreadable(self) -> None:
        if self._is_record:
            unreadable_records.mark_unreadable(self.path)
        else:
            _log.info("%s is unreadable or has another format", self.path.name)

    def _mark_readable(self) -> None:
        if self._is_record:
            unreadable_records.mark_readable(self.path)

    @contextmanager
    def _noticing_errors(self) -> Iterator[None]:
        self._require_known_version()

        try:
            yield
        except (FileNotFoundError, NotADirectoryError):
            raise
        except (OSError, ValueError):
            self._mark_unreadable()
            raise

    def _record_version(self) -> None:
        self._require_known_version()
        if not self._is_record:
            return

        version = _version_file()
        if self.path != version.path and not version.path.exists():
            version.write(formats.STATE.version)


@dataclass(frozen=True)
class StateFile(_TypedFile, Generic[T]):
    """A JSON file with one value of the ``declared`` type: ``StateFile(path, dict[str, int], default={})``."""

    default: T = field(kw_only=True)

    def read(self) -> T:
        """Return the stored value, or the default if the file is missing, unreadable or does not fit the type."""
        try:
            with self._noticing_errors():
                value = self._load()
        except (OSError, ValueError):
            return self.default

        self._mark_readable()
        return value

    def has_lost_content(self) -> bool:
        """Return whether this record, or one that it has replaced, is unreadable without the user's acceptance."""
        self.read()
        return self.path in unreadable_records.list_reported()

    def write(self, value: T) -> None:
        """Replace the value atomically, and sync it to disk."""
        document = to_document(value, self.declared)

        self._record_version()
        self._preserve_if_unreadable()
        write_durably(self.path, json.dumps(document))

    def remove(self) -> None:
        """Delete the file if it exists, so that ``read`` gives the default again."""
        self._require_known_version()
        self._preserve_if_unreadable()
        self.path.unlink(missing_ok=True)

    def _preserve_if_unreadable(self) -> None:
        if not self._is_record:
            return

        # A success here clears no marker: the caller may have got the default after a transient error.
        with suppress(OSError, ValueError), self._noticing_errors():
            self._load()

        if unreadable_records.is_noticed(self.path):
            unreadable_records.preserve(self.path)

    def _load(self) -> T:
        document = json.loads(self.path.read_bytes())
        value: T = from_document(self.declared, document)
        return value


@dataclass(frozen=True)
class Journal(_TypedFile, Generic[T]):
    """An append-only JSON Lines file with entries of the ``declared`` type, usually a discriminated union.

    Several threads and processes may append: each entry is one ``write`` with ``O_APPEND``.
    """

    redact: Callable[[Any], Any] = field(default=mask_document, kw_only=True)
    """Masks the secrets in an entry's JSON data."""

    def append(self, entry: T, *, sync: bool = True) -> None:
        """Add an entry. With ``sync``, it survives a power cut once this returns."""
        self.extend([entry], sync=sync)

    def extend(self, entries: Iterable[T], *, sync: bool = True) -> None:
        """Add several entries with one write. The file is created if necessary, but its directory must exist."""
        data = self._serialize(entries)
        self._record_version()

        handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            # If a crash has truncated the last entry, the new ones must not continue its line.
            size_before = os.fstat(handle).st_size
            ends_within_line = size_before > 0 and os.pread(handle, 1, size_before - 1) != b"\n"
            if ends_within_line:
                data = _AFTER_TRUNCATION + data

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
        """Yield the entries in file order, without truncated and damaged lines.

        Raises:
            OSError: the file cannot be read.
            ValueError: an entry has another format.
        """
        with self._noticing_errors(), self.path.open("rb") as file:
            is_intact = yield from self._parse(_until_partial_line(file))

        if is_intact:
            self._mark_readable()

    def read_after(self, offset: int) -> tuple[list[T], int]:
        """Return the complete entries from a byte offset on, and the offset for the next call."""
        with self._noticing_errors(), self.path.open("rb") as file:
            file.seek(offset)
            data = file.read()

            complete_bytes = data.rfind(b"\n") + 1
            entries = list(self._parse(data[:complete_bytes].splitlines(keepends=True)))

        return entries, offset + complete_bytes

    def last(self) -> T | None:
        """Return the last complete entry without parsing the others, or None if there is none. Raises as ``read``."""
        with self._noticing_errors():
            lines = self.path.read_bytes().splitlines(keepends=True)
            newest_first = self._parse(reversed(lines))
            return next(newest_first, None)

    def _serialize(self, entries: Iterable[T]) -> bytes:
        list_of_declared = GenericAlias(list, self.declared)
        documents = to_document(list(entries), list_of_declared)

        lines = (json.dumps(self.redact(document), separators=(",", ":")) + "\n" for document in documents)
        return "".join(lines).encode()

    def _parse(self, lines: Iterable[bytes]) -> Generator[T, None, bool]:
        """Yield the entries, and return whether no line was damaged."""
        is_intact = True
        for line in lines:
            try:
                document = json.loads(line)
            except ValueError:
                was_complete = line.endswith(b"\n") and not line.endswith(_AFTER_TRUNCATION)
                if was_complete:
                    is_intact = False
                    self._mark_unreadable()
                continue

            yield from_document(self.declared, document)

        return is_intact


def _until_partial_line(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Stop after a line without an end. Another process may be writing it, and its rest would look damaged."""
    for line in lines:
        yield line
        if not line.endswith(b"\n"):
            return


def list_unreadable_records() -> list[Path]:
    """Return the records that any drkit process has failed to read, unless they were repaired or accepted since."""
    _version_file().read()
    return unreadable_records.list_reported()


def _version_file() -> StateFile[int]:
    return StateFile(state.state_dir() / state.VERSION_FILE, int, default=formats.STATE.version)

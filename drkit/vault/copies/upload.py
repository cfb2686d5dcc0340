"""Uploading the files of one index. A journal of the finished pieces lets a later run continue."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import datetime, timedelta

from drkit.common import process
from drkit.common.state_files import Journal, StateFile
from drkit.common.values import Timestamp, Value, to_document
from drkit.vault.copies.index import (
    INDEX,
    PIECE_BYTES,
    SUFFIX,
    AgeRecipient,
    CopyIndex,
    Piece,
    Pieces,
    encode_piece,
)
from drkit.vault.copies.stored import StoredCopy
from drkit.vault.points.archive_names import new_point_id
from drkit.vault.points.signing import Signer, encode_record

_PARALLEL_UPLOADS = 3


class _Uploaded(Value):
    piece: Piece
    locked_until: Timestamp


class CopyUpload:
    """The upload of one subject, such as a recovery point. The caller must keep other processes from starting it too.

    Attributes:
        locked_until: that of an interrupted upload, if at least half of its time is left.
    """

    def __init__(self, copy: StoredCopy, subject: str, recipients: Sequence[AgeRecipient], now: datetime) -> None:
        self._copy = copy
        self._recipients = [copy.age_keys[0].to_public(), *recipients]
        # Not redacted: a key or a version id may contain the text of a short secret.
        self._journal = Journal[_Uploaded](copy.directory / f"{subject}.upload", _Uploaded, redact=lambda entry: entry)
        self._journal.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        keep = timedelta(seconds=copy.settings.keep)
        earlier = []
        with suppress(OSError, ValueError):
            earlier = [entry for entry in self._journal.read() if entry.locked_until > now + keep / 2]
        self._finished = {(entry.piece.key, entry.piece.sha256): entry.piece for entry in earlier}
        self.locked_until = min((entry.locked_until for entry in earlier), default=now.replace(microsecond=0) + keep)
        self._sizes: list[int] = []

    @property
    def sent(self) -> int:
        """The bytes that this run has uploaded."""
        return sum(self._sizes)

    def add_file(self, name: str, blocks: Iterable[bytes], *, compress: bool = True) -> Pieces:
        """Store a file under the cluster's prefix, except for the pieces that an interrupted run has stored."""
        pieces: list[Piece] = []
        running: deque[Future[Piece]] = deque()
        with process.thread_pool(_PARALLEL_UPLOADS, "upload") as pool:
            for number, content in enumerate(_split(blocks)):
                if len(running) == _PARALLEL_UPLOADS:
                    pieces.append(running.popleft().result())
                key = f"{self._copy.root}{name}.{number:06}{SUFFIX}"
                running.append(pool.submit(self._add_piece, key, content, compress=compress))
            return (*pieces, *(future.result() for future in running))

    def _add_piece(self, key: str, content: bytes, *, compress: bool) -> Piece:
        sha256 = hashlib.sha256(content).hexdigest()
        if finished := self._finished.get((key, sha256)):
            return finished
        piece = self._put(key, encode_piece(content, self._recipients, compress=compress), sha256)
        self._journal.append(_Uploaded(piece=piece, locked_until=self.locked_until), sync=False)
        return piece

    def add_encrypted(self, name: str, content: bytes) -> Piece:
        """Store a file that is encrypted already, as it is."""
        return self._put(self._copy.root + name, content, hashlib.sha256(content).hexdigest())

    def _put(self, key: str, stored: bytes, sha256: str) -> Piece:
        self._sizes.append(len(stored))
        return Piece(**self._copy.bucket.put(key, stored, self.locked_until)._asdict(), sha256=sha256)

    def start_index(self, now: datetime) -> CopyIndex:
        """Return an index without contents."""
        key = f"{self._copy.root}{INDEX}/{new_point_id(now)}{SUFFIX}"
        return CopyIndex(key=key, created=now, locked_until=self.locked_until)

    def seal(self, index: CopyIndex, signer: Signer) -> None:
        """Store the signed index, which makes the files visible to readers."""
        text = encode_record("copy", to_document(index), signer).encode()
        self._put(index.key, encode_piece(text, self._recipients), hashlib.sha256(text).hexdigest())
        self._journal.path.unlink(missing_ok=True)
        record = sealed_indexes(self._copy)
        locked = {key: until for key, until in record.read().items() if until > index.created}
        record.write({**locked, index.key: index.locked_until})


def _split(blocks: Iterable[bytes]) -> Iterator[bytes]:
    pending = bytearray()
    for block in blocks:
        pending += block
        while len(pending) > PIECE_BYTES:
            yield bytes(pending[:PIECE_BYTES])
            del pending[:PIECE_BYTES]
    yield bytes(pending)


def interrupted_subjects(copy: StoredCopy) -> set[str]:
    """Return the subjects whose upload has started on this machine, and has not ended."""
    return {path.stem for path in copy.directory.glob("*.upload")}


def abandon_upload(copy: StoredCopy, subject: str) -> None:
    """Forget an interrupted upload. Its pieces expire with their locks."""
    (copy.directory / f"{subject}.upload").unlink(missing_ok=True)


def sealed_indexes(copy: StoredCopy) -> StateFile[dict[str, datetime]]:
    """Return the end of the lock of each index that this machine has stored, by key."""
    return StateFile(copy.directory / "sealed.json", dict[str, Timestamp], default={})


def damaged_indexes(copy: StoredCopy) -> StateFile[dict[str, bool]]:
    """Return the keys of the indexes with missing objects, and whether a complete run has followed their discovery."""
    return StateFile(copy.directory / "damaged.json", dict[str, bool], default={})

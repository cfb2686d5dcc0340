"""Reading a repository with Borg as a library.

A repository stores encrypted *objects* under ids of 32 bytes (Borg, "Data structures and file formats"). The
*manifest* lists the archives. An archive refers to the objects that hold its *items*, one item for each file, and an
item refers to the *chunks* of its content. Each id, except the manifest's, is a keyed hash of the object's plaintext.
"""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, cast

from borg import archive, remote
from borg.helpers import Location, Manifest
from borg.locking import LockFailed
from borg.logger import setup_logging
from borg.repository import Repository

from drkit.vault.borg_internals.items import Item

MANIFEST_ID = bytes(32)


def set_up_borg() -> None:
    """Have Borg log its warnings to ``sys.stderr``, and keep all times of files. Call this once, before any work."""
    setup_logging(level="warning")
    archive.safe_ns = lambda nanoseconds: nanoseconds  # Borg would limit times to the years 1970 to 2038


def provide_passphrase(passphrase: str) -> None:
    """Let Borg read a passphrase once, from a pipe."""
    read_end, write_end = os.pipe()
    with os.fdopen(write_end, "w") as pipe:
        pipe.write(passphrase)
    os.environ["BORG_PASSPHRASE_FD"] = str(read_end)


def replace_ssh(connect: Callable[[], object]) -> None:
    """Have Borg call ``connect`` where it would start ssh.

    Like a ``subprocess.Popen``, the result must have the pipes ``stdin``, ``stdout`` and ``stderr``, and ``wait()``.
    """
    remote.Popen = lambda *_, **__: connect()


@contextmanager
def open_without_lock(url: str) -> Iterator[BorgRepository]:
    """Open the last commit of a repository. Borg takes the passphrase and the SSH command from the environment."""
    with connect(url, lock=False) as objects:
        yield BorgRepository(objects)


@contextmanager
def open_for_writing(url: str, lock_wait: int) -> Iterator[BorgRepository]:
    """Open a repository like ``open_without_lock``, but with a writer's lock."""
    with connect(url, lock=True, exclusive=True, lock_wait=lock_wait) as objects:
        yield BorgRepository(objects)


def wait_for_writers(url: str, lock_wait: int) -> None:
    """Take a reader's lock and release it again. Borg raises an error if that takes over ``lock_wait`` seconds."""
    with suppress(LockFailed), connect(url, lock=True, lock_wait=lock_wait):  # a read-only disk has no writers
        pass


class BorgRepository:
    """An open repository with its key."""

    def __init__(self, objects: Any) -> None:
        self._objects = objects
        self._manifest, self._key = Manifest.load(objects, (Manifest.Operation.READ,))

    @property
    def id(self) -> str:
        """The id in its config file, in hex."""
        return str(self._objects.id_str)

    @property
    def is_encrypted(self) -> bool:
        return bool(self._key.logically_encrypted)

    def archive_id(self, name: str) -> str | None:
        """Return the id of an archive in hex, or None if the manifest has no such name."""
        listed = self._manifest.archives.get(name)
        return None if listed is None else bytes(listed.id).hex()

    def open_archive(self, name: str) -> BorgArchive:
        """Open an archive. It will restore owners by their numbers, not by their names."""
        return BorgArchive(archive.Archive(self._objects, self._key, self._manifest, name, numeric_ids=True))

    def list_ids(self, *, limit: int, after: bytes | None) -> list[bytes]:
        """Return a page of the ids of all objects. ``after`` is the last id of the previous page."""
        return cast("list[bytes]", self._objects.list(limit=limit, marker=after))

    def read_encrypted(self, ids: list[bytes], *, is_preloaded: bool = False) -> Iterator[bytes]:
        """Yield objects as they are stored. ``is_preloaded`` says that ``preloaded_items`` has requested them."""
        return cast("Iterator[bytes]", self._objects.get_many(ids, is_preloaded=is_preloaded))

    def read_encrypted_manifest(self) -> bytes:
        return bytes(self._objects.get(MANIFEST_ID))

    def read_encrypted_key(self) -> str:
        """Return the key as the config file has it: lines of base64, protected by the passphrase."""
        return bytes(self._objects.load_key()).decode()

    def decrypt(self, encrypted: bytes, *, expected_id: bytes | None) -> bytes:
        """Authenticate, decrypt and decompress an object. With an ``expected_id``, also check that it is that one."""
        return cast("bytes", self._key.decrypt(expected_id, encrypted))

    def chunk_id(self, data: bytes) -> bytes:
        """Return the id that a chunk with this content has in this repository."""
        return cast("bytes", self._key.id_hash(data))

    @property
    def nonces(self) -> Any:
        """The encryption counter, for ``guard.skip_past_nonces``."""
        return self._key.nonce_manager

    def store_chunk(self, data: bytes) -> None:
        """Store a chunk, in the place of any object with its id. It needs ``open_for_writing`` and ``commit``."""
        self._objects.put(self.chunk_id(data), self._key.encrypt(data))

    def commit(self) -> None:
        self._objects.commit(compact=False)


class BorgArchive:
    """An open archive. Nothing here checks that its paths are safe to extract."""

    def __init__(self, opened: Any) -> None:
        self._archive = opened

    def metadata_ids(self) -> list[bytes]:
        """Return the ids of the archive's own object, and of the objects that hold its items."""
        return [self._archive.id, *self._archive.metadata.items]

    def items(self) -> Iterator[Item]:
        """Yield all items, in the order in which they were stored."""
        return cast("Iterator[Item]", self._archive.iter_items())

    def preloaded_items(self, select: Callable[[Item], bool]) -> Iterator[Item]:
        """Yield the selected items, and request their chunks ahead. Borg keeps those in memory until they are read."""
        return cast("Iterator[Item]", self._archive.iter_items(select, preload=True))

    def prepare_extraction(self, read_content: Callable[[list[bytes]], Iterator[bytes]]) -> None:
        """Have ``extract`` write to the working directory, and get the content of each file from ``read_content``."""
        pipeline = self._archive.pipeline
        read_metadata = pipeline.fetch_many

        def fetch_many(ids: list[bytes], *, is_preloaded: bool = False) -> Any:
            # Borg reads both items and contents through this method, and preloads only contents.
            return read_content(ids) if is_preloaded else read_metadata(ids)

        pipeline.fetch_many = fetch_many
        self._archive.cwd = "."

    def extract(self, item: Item, *, with_metadata: bool) -> None:
        """Create one of the ``preloaded_items``, or raise ``OSError``. Chunks of zeros become holes."""
        try:
            self._archive.extract_item(item, restore_attrs=with_metadata, sparse=True)
        except archive.BackupOSError as error:
            raise error.os_error from None

    def restore_metadata(self, item: Item, handle: int) -> None:
        """Give an open file or directory the item's owner, mode, time and attributes, as far as that is possible."""
        self._archive.restore_attrs(item.path, item, fd=handle)


def connect(url: str, *, lock: bool, exclusive: bool = False, lock_wait: int = 1) -> Any:
    """Return Borg's object for a repository, without its key. It is open inside a ``with`` block."""
    location = Location(url)
    options: dict[str, Any] = {"lock_wait": lock_wait, "lock": lock, "exclusive": exclusive}
    if location.proto != "ssh":
        return Repository(location.path, **options)
    return remote.RemoteRepository(location, **options, args=_NoOptions(debug_topics=[]))


class _NoOptions(Namespace):
    """Borg's parsed command line, on which no further option was given."""

    def __getattr__(self, name: str) -> None:
        return None

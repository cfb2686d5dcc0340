"""Opening a volume's repository and its archives. An archive is untrusted: a worker has written it."""

from __future__ import annotations

import os
import re
import shlex
import stat
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from borg import archive as borg_archive
from borg import remote
from borg.helpers import Location, Manifest
from borg.repository import Repository

from drkit.sources.volumes.agent.batching import BatchingRepository
from drkit.sources.volumes.agent.controller import Controller
from drkit.sources.volumes.agent.protocol import RepositoryAccess, TaskFailed

Item = Any
"""Borg's record of a file: ``path``, ``mode``, ``uid``, ``gid``, ``mtime``, and ``chunks`` or ``source``."""
Chunks = list[Any]
"""The ``id`` and ``size`` of each chunk of a file. The id is a keyed hash of its content."""
_REPOSITORY_FILE = re.compile(r"No such file.*/[0-9a-f]{32}/(data/\d+/\d+|index\.\d+)\b")


class VolumeRepository:
    """The repository of one task.

    Args:
        scratch: a private directory that lasts as long as the task.
    """

    def __init__(self, access: RepositoryAccess, controller: Controller, scratch: Path) -> None:
        self.access = access
        self.controller = controller
        shell = access.shell
        if access.login:
            public_key, known_hosts = access.login
            (scratch / "known_hosts").write_text(known_hosts, encoding="utf-8")
            controller.serve_ssh_agent(str(scratch / "agent"), public_key)
            files = {"IdentityAgent": "agent", "IdentityFile": "none", "UserKnownHostsFile": "known_hosts"}
            options = [f"-o{option}={scratch / name}" for option, name in files.items()]
            shell = f"{shell} -F /dev/null -oGlobalKnownHostsFile=/dev/null {shlex.join(options)}"
        if not shell:
            remote.Popen = controller.connect_relay
        # In a session of its own, ssh outlives the signal that stops the task, and carries Borg's last checkpoint.
        os.environ.update(access.environment, BORG_RSH=f"setsid {shell}", BORG_BASE_DIR=str(scratch))
        os.environ.setdefault("USER", str(os.geteuid()))  # Borg records it, and fails if no account has this id
        borg_archive.safe_ns = lambda nanoseconds: nanoseconds  # Borg would limit times to the years 1970 to 2038

    def provide_passphrase(self) -> None:
        """Let Borg read the passphrase once."""
        read_end, write_end = os.pipe()
        with os.fdopen(write_end, "w") as pipe:
            pipe.write(self.access.passphrase)
        os.environ["BORG_PASSPHRASE_FD"] = str(read_end)

    @contextmanager
    def open(self) -> Iterator[OpenRepository]:
        """Open the repository's last commit for reading, without a lock: a reader and a backup would block each other.

        A backup only appends. A compaction moves data, which ``missing_file`` recognizes.
        """
        with self._connect(lock=False) as repository:
            self.provide_passphrase()
            manifest, key = Manifest.load(repository, (Manifest.Operation.READ,))
            if not key.logically_encrypted:
                raise TaskFailed("VerificationFailed", "its repository was replaced by one that is not encrypted")
            yield OpenRepository(repository, manifest, key, self.controller)

    def wait_for_compaction(self) -> None:
        """Wait until no writer has the lock, for at most ``lock_wait``."""
        with suppress(Exception), self._connect(lock=True):  # the next read reports what is wrong
            pass

    def _connect(self, *, lock: bool) -> Any:
        location = Location(self.access.url)
        wait = max(1, round(self.access.lock_wait))
        if location.proto != "ssh":
            return Repository(location.path, lock_wait=wait, lock=lock)
        return BatchingRepository(location, lock_wait=wait, lock=lock, args=ParsedOptions(debug_topics=[]))


class ParsedOptions(Namespace):
    """Borg's command line, on which no further option was given."""

    def __getattr__(self, name: str) -> None:
        return None


def borg_error_name(error: BaseException) -> str:
    """Return the class of an error, or of the server's error that it stands for."""
    return str(getattr(error, "exception_class", type(error).__name__))


def missing_file(error: BaseException) -> str:
    """Return the file of the repository that an error reports as missing, if any. It was compacted, or is lost."""
    found = _REPOSITORY_FILE.search(str(getattr(error, "exception_full", error)))
    return found[1] if found else ""


class OpenRepository:
    """A repository with its key."""

    def __init__(self, objects: Any, manifest: Any, key: Any, controller: Controller) -> None:
        self.objects = objects
        self.key = key
        self.controller = controller
        self._manifest = manifest

    def has(self, name: str, archive_id: str) -> bool:
        archive = self._manifest.archives.get(name)
        return archive is not None and archive.id.hex() == archive_id

    def archive(self, name: str, archive_id: str) -> VolumeArchive:
        """Return an archive. Its id, which the descriptor signs, is a hash of all its content and metadata."""
        if not self.has(name, archive_id):
            raise TaskFailed("VerificationFailed", f"the archive {name} is missing or was replaced")
        return VolumeArchive(borg_archive.Archive(self.objects, self.key, self._manifest, name, numeric_ids=True), self)

    def read_chunks(self, ids: list[bytes]) -> Iterator[bytes]:
        """Yield the authenticated contents of chunks."""
        for chunk_id, encrypted in zip(ids, self.objects.get_many(ids), strict=True):
            self.controller.steps += 1
            yield self.key.decrypt(chunk_id, encrypted)


class VolumeArchive:
    """The files of one backup."""

    def __init__(self, borg: Any, repository: OpenRepository) -> None:
        self.borg = borg
        self.repository = repository

    def items(self) -> Iterator[tuple[Item, Chunks]]:
        """Yield each item with its content, which for a hard link is that of an earlier item."""
        tree = _Tree()
        for item in self.borg.iter_items():
            self.repository.controller.steps += 1
            yield item, tree.add(item)

    def download(self, select: Callable[[Item, Chunks], bool]) -> Iterator[Item]:
        """Yield the selected items, whose ``chunks`` are already on their way and must be read.

        ``select`` may change an item and read other chunks.
        """
        tree = _Tree()

        def is_selected(item: Item) -> bool:
            self.repository.controller.steps += 1
            return select(item, tree.add(item))

        yield from self.borg.iter_items(is_selected, preload=True)


class _Tree:
    """Refuses items that would lead a restore out of its directory, as Borg 1.2 does not."""

    def __init__(self) -> None:
        self._directories = {"", "."}
        self._link_targets: dict[str, Chunks] = {}

    def add(self, item: Item) -> Chunks:
        path = item.path
        is_directory = stat.S_ISDIR(item.mode)
        parent, slash, name = path.rpartition("/")
        is_inside = parent in self._directories and name not in {"", ".", ".."} and not (slash and parent in {"", "."})
        is_valid = (is_inside or path == ".") and "\0" not in name and (is_directory or path not in self._directories)
        if not is_valid or (is_hard_link(item) and item.source not in self._link_targets):
            raise TaskFailed("VerificationFailed", f"the archive has the unsafe entry {path}")
        if "chunks_healthy" in item:
            raise TaskFailed("VerificationFailed", f"borg check --repair has replaced a part of {path} with zeros")
        if is_directory:
            self._directories.add(path)
        elif is_hard_link(item):
            return self._link_targets[item.source]
        elif may_have_links(item):
            self._link_targets[path] = item.get("chunks", [])
        return list(item.get("chunks", ()))


def is_hard_link(item: Item) -> bool:
    """Return whether an item is a further name of an earlier one, its ``source``."""
    return "source" in item and not stat.S_ISLNK(item.mode)


def may_have_links(item: Item) -> bool:
    """Return whether later items may be hard links to this one."""
    return not (stat.S_ISDIR(item.mode) or "source" in item) and bool(item.get("hardlink_master", True))

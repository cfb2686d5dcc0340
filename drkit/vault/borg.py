"""The Borg implementation of ``Vault``.

Each operation starts one Borg process through the *guard* (``drkit.vault.borg_internals.guard``). That wrapper records
the repository's id on first use, and from then on refuses another repository at that address. ``borg_command.py``
builds Borg's arguments and explains its failures. ``borg_create.py`` and ``borg_extract.py`` look after the processes
that stream an archive. Starting Borg takes almost a second over SSH, so ``prepare`` and ``prefetch`` start it early.

Where the code tests ``type(error) is …``, it excludes subclasses on purpose. A plain ``DrkitError`` means that the
failure was not recognized. ``NoRepository``, ``HostKeyError``, ``VaultReadOnly`` and ``VaultConnectionLost`` are
subclasses of ``VaultUnreachable``. Of these four, only a lost connection is transient.
"""

from __future__ import annotations

import configparser
import copy
import hashlib
import json
import logging
import os
import posixpath
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.pbkdf2 import PBKDF2HMAC

from drkit.cluster import host_keys
from drkit.common import errors, process, stall_timer, state
from drkit.common.redaction import register_secret
from drkit.common.retries import Backoff, outage, retry, while_unreachable
from drkit.common.streams import new_memory_file
from drkit.config import secrets
from drkit.config.model import Config
from drkit.config.sections import VaultConfig
from drkit.config.volume_section import volume_repositories_url
from drkit.vault import borg_command, borg_locks, commit_pipe
from drkit.vault.base import Archive, ArchiveInput, ConfiguredVaults, StoredArchive, StoredFiles, VaultReader
from drkit.vault.borg_command import Purpose, Repository
from drkit.vault.borg_create import ArchiveCreation, ArchiveImport, ArchiveProcess, SshDelay, write_tar
from drkit.vault.borg_extract import Extraction, ResumableRead
from drkit.vault.borg_internals import guard
from drkit.vault.local_state import (
    borg_cache_dir,
    forget_interrupted_writer,
    interrupted_writer,
    last_address,
    missing_repository_error,
    record_size,
    repository_id_file,
)
from drkit.vault.ssh_commands import SSH_FAILED
from drkit.vault.ssh_multiplexer import SshSession, shared_connection

_log = logging.getLogger(__name__)

_T = TypeVar("_T")
_Writer = TypeVar("_Writer", bound=ArchiveProcess)

BORG: tuple[str, ...] = (sys.executable, "-P", guard.__file__, "borg")
"""The start of each command line that runs Borg on this machine."""

_SHORT_SECONDS = 600.0
"""The timeout for calls that transfer little, but may have to rebuild Borg's cache first."""
_LONG_SECONDS = 24 * 3600.0
"""The timeout for calls that may go through the whole repository."""
_OUTAGE_SECONDS = 15.0
"""How long an unreachable vault is retried. This is short, because a restore may have another vault or a copy."""

_LOGIN_SECONDS = 60.0
_LOCK_WAIT_SECONDS = 60.0
COMPRESSION = "zstd,1"

_MAYBE_NOT_FOUND = (errors.NoSuchPoint, errors.DrkitError)
"""Borg reports a missing archive on delete with either a specific or a generic exit status."""
_KEY_ITERATIONS = 100_000
"""Rounds of PBKDF2. As many as in Borg, so that a derived key offers no faster way to guess the passphrase."""

_FREE_SPACE_DIVISOR = 50
"""Reserves 2 % of a local disk, up to the limit below, so that a full vault can still be pruned."""
_MAX_FREE_SPACE_BYTES = 2 * 1024**3
_MIN_FREE_SPACE_BYTES = 10**7
"""Borg refuses a smaller reserve."""
_NEARLY_FULL_BYTES = 64 * 1024**2
"""A disk with less free space counts as full. Some is always left: Borg removes its temporary files after a failure."""


def default_encryption() -> str:
    """Return the encryption mode of repositories that this machine creates."""
    try:
        cpuinfo = Path("/proc/cpuinfo").read_text(encoding="ascii", errors="replace")
    except OSError:  # hidden by systemd's ProcSubset=pid
        cpuinfo = ""
    return borg_command.fastest_encryption(cpuinfo)


def require_creatable(url: str) -> None:
    """Raise ``PreflightFailed`` if this user cannot create or write to a repository at a local path."""
    if url.startswith("ssh://"):
        return

    nearest_existing = next(path for path in (Path(url), *Path(url).parents) if os.path.lexists(path))
    if not os.path.isdir(nearest_existing):  # noqa: PTH112 - Path.is_dir raises PermissionError
        raise errors.PreflightFailed(
            f"cannot create {url}: {nearest_existing} is not a directory", "choose another path"
        )
    if not os.access(nearest_existing, os.W_OK | os.X_OK):
        raise errors.PreflightFailed(
            f"cannot use {url}: no permission to write to {nearest_existing}",
            f"choose another path, or run: sudo install -d -m 700 -o {os.geteuid()} {shlex.quote(url)}",
        )


class RepositoryInfo(NamedTuple):
    """A repository's id (hex) and encryption mode, such as ``repokey-blake2``."""

    repository_id: str
    encryption: str


class KeySlot(NamedTuple):
    """A repository's id (hex), and the text that its ``config`` file has as the key."""

    repository_id: str
    text: str


class BorgVault:
    """A Borg repository, local or over SSH. Several threads may read from it at a time, one may write."""

    def __init__(
        self,
        name: str,
        repository: borg_command.Repository,
        passphrase: str,
        *,
        alternative: str = "",
        cluster: str = "",
    ) -> None:
        """Open no connection yet. ``cluster`` names the setup, if this is one of the vaults in its ``drkit.yaml``."""
        self.name = name
        self.repository = repository
        self._passphrases = (passphrase, alternative) if alternative else (passphrase,)
        """There are two during a rotation, which changes one repository after the other."""
        self.outage_seconds = _OUTAGE_SECONDS
        """How long a call is retried. It is 0 after a failure, so that a dead vault delays a command only once."""

        self.identity = borg_command.vault_identity(repository.url)
        self.paths = borg_command.BorgPaths(
            base=state.state_dir() / "borg",
            cache=borg_cache_dir(self.identity),
            id_file=repository_id_file(self.identity),
        )
        self._writers = borg_locks.SharedFlag(self.paths.cache / "writers.lock")
        """Raised around each write, so that idle readers on this machine give way."""
        self._last_address = last_address(cluster, name) if cluster else None
        self._ssh = shared_connection(repository.url, repository.ssh) if repository.url.startswith("ssh://") else None

        # The Borg processes that were started early: writers by archive, and readers by archive and path.
        self._creations: dict[str, ArchiveCreation] = {}
        self._imports: dict[str, ArchiveImport] = {}
        self._prefetched: dict[tuple[str, str], ResumableRead] = {}

    @cached_property
    def passphrase(self) -> str:
        """The passphrase of this repository. During a rotation, finding it out takes a call of Borg."""
        first, *others = self._passphrases
        if not others:
            return first

        trial = BorgVault(self.name, self.repository, first)
        trial.paths = self.paths
        try:
            trial.info()
        except errors.WrongKey:
            return others[0]
        except errors.DrkitError as error:
            _log.info("vault %s: cannot test which passphrase it has: %s", self.name, error.message)
        return first

    @property
    def _label(self) -> str:
        return f"vault {self.name} ({self.repository.url})"

    @property
    def parent_url(self) -> str:
        """The directory that has the repository. All linked repositories of a vault have the same one."""
        return posixpath.dirname(self.repository.url)

    @property
    def is_recorded(self) -> bool:
        """Whether this machine has opened a repository at the vault's address, and so accepts no other."""
        return self.paths.id_file is not None and self.paths.id_file.exists()

    @property
    def was_used(self) -> bool:
        """Whether this machine knows that the vault has had a repository, at this address or at an earlier one."""
        return self.is_recorded or bool(self._former_url())

    def linked_name(self, cluster: str, source: str) -> str:
        """Return the name of the repository beside this vault that holds one volume: 32 hexadecimal digits."""
        if not self.is_recorded:
            self.info()  # the guard records the id when it first opens the repository

        repository_id = repository_id_file(self.identity).read_text(encoding="ascii")
        return hashlib.sha256(f"{repository_id} {cluster} {source}".encode()).hexdigest()[:32]

    def linked(self, name: str) -> BorgVault:
        """Return the volume's repository with this ``linked_name``, which may not exist yet.

        Its derived passphrase opens nothing else, so a node may have it. Its id is not recorded: the vault's signed
        descriptors name its archives, so a replaced repository shows as missing archives.
        """
        url = f"{volume_repositories_url(self.repository.url)}/{name}"
        repository = self.repository.beside(url)

        # The vault's own passphrase comes first, because a new repository must follow that one.
        other = next((passphrase for passphrase in self._passphrases if passphrase != self.passphrase), "")
        alternative = _linked_passphrase(other, name) if other else ""

        vault = BorgVault(self.name, repository, _linked_passphrase(self.passphrase, name), alternative=alternative)
        vault.paths = replace(vault.paths, id_file=None)
        vault.outage_seconds = self.outage_seconds
        return vault

    def ssh_session(self, delay: SshDelay | None = None) -> AbstractContextManager[SshSession]:
        """Return the context in which Borg on this machine reaches the vault's host; see ``Multiplexer.session``."""
        if self._ssh is None:
            return nullcontext(SshSession("ssh"))
        return self._ssh.session(self.repository.purpose, delay)

    @cached_property
    def cache_key(self) -> bytes:
        return derive_key(self.passphrase, self.identity)

    def with_state_in(self, directory: Path) -> BorgVault:
        """Return the same vault with Borg's cache and security records in another directory.

        Borg then notices no rollback, and does not know which encryption counters this machine has used. Before
        writing through the result, call ``local_state.skip_used_nonces``.
        """
        view = copy.copy(self)
        view.paths = replace(self.paths, cache=directory / "cache", temporary_security=directory / "security")
        return view

    def disconnect(self) -> None:
        """Close the shared SSH connection now instead of at exit. Call this after the vault's last use."""
        if self._ssh is not None:
            self._ssh.close()

    def create(self) -> bool:
        """Create the repository unless it exists, and return whether it was created.

        Raises:
            NoRepository: a vault that this machine has used is missing. A new one would hide that loss.
        """
        if self.was_used:
            self._require_repository()

        is_new = not self.was_used and self._create_repository()
        if self._last_address is not None:
            self._last_address.write(self.repository.url)

        return is_new

    def missing_error(self, error: errors.NoRepository) -> errors.NoRepository:
        """Return the error for a vault that ``was_used``, and has no repository at its address."""
        if self.is_recorded:
            return missing_repository_error(self, error)

        return errors.NoRepository(
            f"vault {self.name}: there are no backups at {self.repository.url}; they were at {self._former_url()}",
            f"correct vaults.{self.name}.url; to start again without them: drkit status accept replaced/{self.name}",
        )

    def _former_url(self) -> str:
        """Return where the vault was last, or an empty string if it has had no other address."""
        url = "" if self._last_address is None else self._last_address.read()
        return "" if url == self.repository.url else url

    def _require_repository(self) -> None:
        try:
            self.info()
        except errors.NoRepository as error:
            raise self.missing_error(error) from error

    def _create_repository(self) -> bool:
        require_creatable(self.repository.url)
        try:
            self._call(borg_command.create_repository(self.repository, default_encryption()))
        except errors.RepositoryExists:
            return False

        if not self.repository.url.startswith("ssh://"):
            self._reserve_space_for_pruning()
        return True

    def _reserve_space_for_pruning(self) -> None:
        disk_bytes = shutil.disk_usage(self.repository.url).total
        reserved_bytes = min(disk_bytes // _FREE_SPACE_DIVISOR, _MAX_FREE_SPACE_BYTES)
        if reserved_bytes >= _MIN_FREE_SPACE_BYTES:
            self._call(borg_command.set_additional_free_space(self.repository, reserved_bytes))

    def archives(self) -> tuple[Archive, ...]:
        listed = self._call_json(borg_command.list_archives(self.repository))
        return tuple(Archive(str(entry["name"]), str(entry["id"])) for entry in listed.get("archives", ()))

    def comments(self, names: Iterable[str]) -> Mapping[str, str]:
        requested = set(names)
        if not requested:
            return {}

        listed = self._call_json(borg_command.list_comments(self.repository, narrowest_glob(requested)))
        return {
            str(entry["name"]): str(entry.get("comment", ""))
            for entry in listed["archives"]
            if entry["name"] in requested
        }

    def find_archives(self, wanted: Sequence[tuple[BorgVault, Archive]]) -> list[errors.DrkitError | None]:
        """Return for each archive why it cannot be opened, or None if it can. This takes one call of Borg, and no lock.

        Args:
            wanted: each archive after its linked repository, which must be in the same directory as this one.

        Raises:
            DrkitError: the storage cannot be reached.
        """
        requests = [
            {"url": linked.repository.location, "passphrase": linked.passphrase, "archive": archive.name}
            for linked, archive in wanted
        ]

        with borg_locks.reading_without_lock(self.parent_url):
            answers = self._ask_guard(guard.FIND_ARCHIVES, requests)

        problems: list[errors.DrkitError | None] = []
        for (linked, archive), answer in zip(wanted, answers, strict=True):
            if "error" in answer:
                problems.append(linked.error_for(answer["status"], answer["error"]))
            elif answer["id"] != archive.archive_id:
                problems.append(errors.NoSuchPoint(f"vault {self.name} has lost the archive {archive.name}"))
            else:
                problems.append(None)

        return problems

    # Writing archives

    def prepare(self, name: str, *, file_name: str) -> None:
        """Start Borg and ``borg serve`` for a later ``store``. Local repositories do not need this.

        An ``SshDelay`` holds back Borg's requests until then, so it takes no lock yet.
        """
        if self._ssh is not None and name not in self._creations:
            self._creations[name] = self._start_creation(name, file_name, delay=self._ssh.new_delay())

    def prepare_files(self, name: str) -> None:
        if self._ssh is not None and name not in self._imports:
            self._imports[name] = self._start_import(name, new_memory_file(), self._ssh.new_delay())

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
        """Store ``head`` and the rest of a stream as an archive with one file. A failure is not retried.

        Borg reads from a small program, ``commit_pipe.py``, which lets it commit only after ``stream.finish`` has
        returned.
        """
        creation = _take_alive(self._creations, name) or self._start_creation(name, file_name, delay=None)
        with self._writing(creation):
            creation.set_comment(comment)
            transfer, stdout = creation.feed(head, stream, progress, self.repository.lock_wait)

        stored = self._parse_result(name, creation, stdout, started=transfer.started)
        return StoredArchive(stored.archive, transfer.size, transfer.sha256, stored.added)

    def store_files(self, name: str, files: Mapping[str, bytes]) -> StoredFiles:
        prepared = _take_alive(self._imports, name)
        tar = prepared.tar if prepared else new_memory_file()
        write_tar(tar, files)

        tar_import = prepared or self._start_import(name, tar, delay=None)
        with self._writing(tar_import):
            started, stdout = tar_import.finish(self.repository.lock_wait)

        return self._parse_result(name, tar_import, stdout, started=started)

    @contextmanager
    def _writing(self, writer: ArchiveProcess) -> Iterator[None]:
        """Ask idle readers to give way, and stop the writer's Borg at the end."""
        try:
            with self._writers.raised():
                yield
        except errors.VaultConnectionLost as stall:
            raise errors.VaultConnectionLost(f"{self._label} {stall.message}") from stall
        finally:
            writer.close()

    def _parse_result(self, name: str, writer: ArchiveProcess, stdout: bytes, *, started: bool) -> StoredFiles:
        """Return what an ended Borg has stored, and record the vault's new size. Raise Borg's error if it has failed.

        Args:
            started: whether the transfer had begun, which shows that the vault was reachable at first.
        """
        if not borg_command.succeeded(writer.borg.returncode):
            error = self.error_for(writer.borg.returncode, writer.stderr.text())
            if started and type(error) is errors.VaultUnreachable:
                raise errors.VaultConnectionLost(
                    f"{self._label} lost the connection in mid-transfer\n{error.message}",
                    "check the network, then run it again",
                )
            raise error

        forget_interrupted_writer(self)

        document = json.loads(stdout)
        record_size(self.identity, int(document["cache"]["stats"]["unique_csize"]))

        created = document["archive"]
        return StoredFiles(Archive(name, str(created["id"])), added=int(created["stats"]["deduplicated_size"]))

    def _start_import(self, name: str, tar: IO[bytes], delay: SshDelay | None) -> ArchiveImport:
        argv = borg_command.import_tar(self.repository, name)
        borg, stderr = self._start(argv, stdin=tar.fileno(), delay=delay)
        return ArchiveImport(borg, stderr, tar, delay)

    def _start_creation(self, name: str, file_name: str, delay: SshDelay | None) -> ArchiveCreation:
        command = [sys.executable, "-I", "-S", commit_pipe.__file__]
        argv = borg_command.create_archive(self.repository, name, file_name=file_name, command=command)

        comment = new_memory_file()
        control, pipe_stdin = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with pipe_stdin:
            try:
                borg, stderr = self._start(argv, stdin=pipe_stdin.fileno(), delay=delay, comment=comment)
            except BaseException:
                control.close()
                comment.close()
                raise

        return ArchiveCreation(borg, stderr, control, comment, delay)

    # Reading archives

    def prefetch(self, name: str, path: str = "") -> None:
        if (name, path) not in self._prefetched:
            self._prefetched[name, path] = self._start_read(name, path)

    def drop_prepared(self) -> None:
        for started in (self._creations, self._imports, self._prefetched):
            while started:
                _, unused = started.popitem()
                unused.close()

    @contextmanager
    def open(self, name: str, path: str = "") -> Iterator[VaultReader]:
        prefetched = self._prefetched.pop((name, path), None)
        with closing(prefetched or self._start_read(name, path)) as reader:
            yield reader

    def _start_read(self, name: str, path: str) -> ResumableRead:
        start = partial(self._start_extraction, name, path)
        return ResumableRead(start, self._writers, lock_wait=self.repository.lock_wait, policy=self._backoff_for)

    def _start_extraction(self, name: str, path: str, *, needs_lock: bool) -> Extraction:
        borg, stderr = self._start(borg_command.extract(self.repository, name, path), needs_lock=needs_lock)
        return Extraction(borg, stderr, vault=self.name, lock_wait=self.repository.lock_wait, error_for=self.error_for)

    # Maintenance and keys

    def delete(self, names: Sequence[str]) -> None:
        for start in range(0, len(names), borg_command.MAX_ARCHIVES_PER_CALL):
            self._delete_batch(names[start : start + borg_command.MAX_ARCHIVES_PER_CALL])

    def _delete_batch(self, names: Sequence[str]) -> None:
        try:
            self._write(borg_command.delete(self.repository, names))
        except errors.DrkitError as error:
            if type(error) not in _MAYBE_NOT_FOUND:
                raise

            present = {archive.name for archive in self.archives()}
            remaining = [name for name in names if name in present]
            if len(remaining) == len(names):  # no archive is missing, so the error has another cause
                raise

            _log.info("vault %s: skipping %d archives that are deleted already", self.name, len(names) - len(remaining))
            if remaining:
                self._write(borg_command.delete(self.repository, remaining))

    def compact(self) -> int | None:
        is_linked = self.paths.id_file is None
        with borg_locks.compacting(self.parent_url) if is_linked else nullcontext():
            result = self._write(borg_command.compact(self.repository), deadline=_LONG_SECONDS)

        forget_interrupted_writer(self)
        return borg_command.parse_freed_bytes(result.stderr)

    def destroy(self) -> None:
        with suppress(errors.NoRepository):
            self._write(borg_command.destroy(self.repository))

    def check(self) -> None:
        """Run ``borg check``. Any failure without a more specific cause counts as damage."""
        self._retry(self._check_once)

    def _check_once(self) -> None:
        borg, stderr = self._start(borg_command.check(self.repository))
        try:
            with self._writers.raised():  # the check needs the exclusive lock too
                borg.wait(_LONG_SECONDS)
        finally:
            process.stop(borg)

        if borg.returncode == 0:
            return
        error = self.error_for(borg.returncode, stderr.text())
        if type(error) is not errors.DrkitError:
            raise error

        log = borg_command.read_log(stderr.text())
        _log.info("borg check of vault %s:\n%s", self.name, log)
        raise errors.VerificationFailed(
            f"{self._label} is damaged: borg check found errors\n{borg_command.summarize_log(log)}",
            "copy it to a safe place, restore what you need, then read: borg check --help (--repair)",
        )

    def info(self) -> RepositoryInfo:
        """Open the repository and return its id and encryption mode.

        Raises:
            WrongKey: the passphrase or key is wrong.
        """
        listed = self._call_json(borg_command.list_archives(self.repository))
        return RepositoryInfo(str(listed["repository"]["id"]), str(listed["encryption"]["mode"]))

    def key_has_shell(self) -> bool:
        """Return whether the SSH key of a remote vault can run other commands than ``borg serve``.

        Raises:
            VaultUnreachable: the login has failed or timed out.
        """
        address = f"ssh://{urlsplit(self.repository.url).netloc}"

        # A key with a shell prints a path. A restricted key logs in too, but runs its forced command instead.
        with self._environment() as (env, _):
            argv = [*shlex.split(env["BORG_RSH"]), address, "pwd"]
            try:
                result = process.run(argv, name="ssh", deadline=_LOGIN_SECONDS, env=process.clean_environment())
            except process.DeadlineExceeded as error:
                raise errors.VaultUnreachable(str(error), "check the network") from error

        if result.status == SSH_FAILED:
            raise errors.VaultUnreachable(f"cannot log in: {process.tail(result.stderr)}", "check the network")
        return any(line.startswith(b"/") for line in result.stdout.splitlines())

    def read_key_slots(self, urls: Sequence[str]) -> list[KeySlot | errors.DrkitError]:
        """Return the key, or the error, of each repository that this login reaches. This takes at most one call.

        Raises:
            DrkitError: the storage cannot be reached.
        """
        if self._ssh is None or not urls:
            return [_read_local_slot(Path(url)) for url in urls]

        answers = self._ask_guard(guard.KEY_SLOTS, [{"url": borg_command.escape(url)} for url in urls])
        return [self._parse_slot(answer) for answer in answers]

    def replace_key_slot(self, text: str, *, expected: str) -> str:
        """Replace the key if it is the ``expected`` one, and return the key afterwards."""
        answer = self._ask_guard_about_own(guard.KEY_SLOTS, {"text": text, "expected": expected})
        return str(answer["text"])

    def add_manifest(self) -> None:
        """Give a repository without any object an unencrypted manifest, so that Borg can open it."""
        self._ask_guard_about_own(guard.KEY_SLOTS, {"add_manifest": True})

    def _parse_slot(self, answer: Mapping[str, Any]) -> KeySlot | errors.DrkitError:
        if "error" in answer:
            return self.error_for(answer["status"], answer["error"])
        return KeySlot(answer["id"], answer["text"])

    def change_passphrase(self, new: str) -> None:
        """Change the passphrase. This object cannot open the repository afterwards.

        The change is atomic. Neither passphrase appears in arguments, in the environment or on disk.

        Raises:
            WrongKey: the current passphrase is wrong.
            ConfigurationError: a passphrase contains a newline.
        """
        if "\n" in self.passphrase + new:
            raise errors.ConfigurationError(f"{self._label}: expected a passphrase of one line")

        pipe = _secret_pipe(f"{self.passphrase}\n{new}\n")
        try:
            passcommand = borg_command.passcommand_environment(Path(f"/proc/{os.getpid()}/fd/{pipe}"))
            with self._writers.raised(), self._environment() as (env, fds):
                self._run(borg_command.change_passphrase(self.repository), {**env, **passcommand}, fds, _SHORT_SECONDS)
        finally:
            os.close(pipe)

    # Borg's lock

    def probe_locks(self, repositories: Sequence[BorgVault]) -> list[bool | errors.DrkitError]:
        """Return whether each repository that this login reaches is locked, or its error. This takes one call.

        Raises:
            DrkitError: the storage cannot be reached.
        """
        requests = [{"url": other.repository.location, "remove": False} for other in repositories]
        answers = self._ask_guard(guard.LOCKS, requests)

        return [
            other.error_for(answer["status"], answer["error"]) if "error" in answer else bool(answer["is_locked"])
            for other, answer in zip(repositories, answers, strict=True)
        ]

    def remove_lock(self) -> None:
        """Remove the lock, as ``borg break-lock`` does. If its holder still runs, the repository can be damaged."""
        self._ask_guard_about_own(guard.LOCKS, {"remove": True})
        forget_interrupted_writer(self)

    def describe_lock_holder(self) -> str:
        """Return who holds the lock and since when, as far as this machine can know that."""
        if holders := borg_locks.read_holders(self.repository.url):
            return " and ".join(map(str, holders))
        if writer := interrupted_writer(self):
            return f"another process, probably the interrupted {writer}"
        return "another process, whose name the storage does not reveal"

    # Running Borg

    @contextmanager
    def _environment(
        self, delay: SshDelay | None = None, *, needs_lock: bool = False
    ) -> Iterator[tuple[dict[str, str], list[int]]]:
        """Yield Borg's environment and the file descriptors that it inherits: the passphrase and locks.

        Args:
            needs_lock: whether even the read of a restore must not bypass Borg's lock.
        """
        inherited = process.clean_environment() | borg_locks.host_environment()
        if self.repository.purpose is Purpose.RESTORE and not needs_lock:
            inherited[guard.WRITERS_FILE_VARIABLE] = str(self._writers.path)

        passphrase_fd = _secret_pipe(self.passphrase)
        try:
            with (
                self.ssh_session(delay) as ssh,
                borg_locks.ownership_locks(self.paths.cache, self.repository.url) as locks,
            ):
                env = borg_command.environment(inherited, ssh.command, self.paths, passphrase_fd)
                yield env | self.repository.variables, [passphrase_fd, *locks, *ssh.handles]
        finally:
            os.close(passphrase_fd)

    def _start(
        self,
        arguments: Sequence[str],
        stdin: int = subprocess.DEVNULL,
        delay: SshDelay | None = None,
        comment: IO[bytes] | None = None,
        *,
        needs_lock: bool = False,
    ) -> tuple[subprocess.Popen[bytes], process.TailReader]:
        """Start Borg without waiting for it, and return the process and the reader of its log."""
        try:
            with self._environment(delay, needs_lock=needs_lock) as (env, fds):
                if comment is not None:
                    env[guard.COMMENT_FD_VARIABLE] = str(comment.fileno())
                    fds.append(comment.fileno())

                borg = process.spawn([*BORG, *arguments], name="borg", env=env, pass_fds=fds, stdin=stdin)
        except BaseException:
            if delay is not None:
                delay.close()
            raise

        assert borg.stderr is not None  # noqa: S101 - spawn's default is a pipe
        return borg, process.TailReader(borg.stderr)

    def _call(self, arguments: Sequence[str], deadline: float = _SHORT_SECONDS) -> process.Completed:
        """Run Borg and return its output, or raise the ``DrkitError`` that matches its failure."""

        def call_once() -> process.Completed:
            with self._environment() as (env, fds):
                return self._run(arguments, env, fds, deadline)

        return self._retry(call_once)

    def _ask_guard_about_own(self, command: str, request: Mapping[str, object]) -> dict[str, Any]:
        """Return the answer to one request about this repository, or raise its error."""
        (answer,) = self._ask_guard(command, [{"url": self.repository.location, **request}])
        if "error" in answer:
            raise self.error_for(answer["status"], answer["error"])

        return answer

    def _ask_guard(self, command: str, requests: Sequence[Mapping[str, object]]) -> list[dict[str, Any]]:
        """Run one of the guard's own commands, and return its answer to each request."""

        def call_once() -> process.Completed:
            with new_memory_file() as file, self._environment() as (env, fds):
                file.write(json.dumps(requests).encode())
                file.flush()
                file.seek(0)

                env["BORG_REMOTE_PATH"] = self.repository.remote_path or "borg"
                return self._run([command, str(file.fileno())], env, [*fds, file.fileno()], _SHORT_SECONDS)

        answers: list[dict[str, Any]] = json.loads(self._retry(call_once).stdout)
        return answers

    def _retry(self, call: Callable[[], _T]) -> _T:
        try:
            result = retry(call, self._backoff_for)
        except errors.VaultUnreachable as error:
            if error.transient:
                _log.info("vault %s is unreachable, so further calls are not retried until one succeeds", self.name)
                self.outage_seconds = 0
            raise

        self.outage_seconds = _OUTAGE_SECONDS
        return result

    def _backoff_for(self, error: errors.DrkitError) -> Backoff | None:
        if not self.outage_seconds:
            return None

        policy = while_unreachable(self.outage_seconds)
        return policy(error)

    def _write(self, arguments: Sequence[str], deadline: float = _SHORT_SECONDS) -> process.Completed:
        with self._writers.raised():
            return self._call(arguments, deadline)

    def _run(
        self, arguments: Sequence[str], env: dict[str, str], fds: Sequence[int], deadline: float
    ) -> process.Completed:
        timeout = deadline + self.repository.lock_wait  # waiting for the lock must not count as unreachable
        try:
            with stall_timer.own_deadline():
                result = process.run([*BORG, *arguments], name="borg", deadline=timeout, env=env, pass_fds=fds)
        except process.DeadlineExceeded as error:
            raise errors.VaultUnreachable(
                f"{self._label}: {error}", "check the network, then: drkit setup check", final=True
            ) from error

        if not borg_command.succeeded(result.status):
            raise self.error_for(result.status, result.stderr)
        return result

    def _call_json(self, arguments: Sequence[str]) -> dict[str, Any]:
        listed: dict[str, Any] = json.loads(self._call(arguments).stdout)
        return listed

    def error_for(self, status: int, stderr: str) -> errors.DrkitError:
        """Return the error for the exit status and the log of a Borg that has used this repository.

        After a lost connection, this logs in over SSH once more to find the reason, which can take 30 seconds.
        """
        url = self.repository.url
        is_disk_full = _is_full(state.state_dir())
        error = borg_command.translate_error(self.name, url, status, stderr, local_disk_full=is_disk_full)

        # Borg may have exited before it read why ssh has failed. Another connection can give the reason.
        if type(error) is errors.VaultConnectionLost and self._ssh is not None and not process.is_stopping():
            ssh_error = self._ssh.connection_error()
            if ssh_error:
                error = borg_command.translate_error(self.name, url, status, ssh_error)

        if isinstance(error, errors.HostKeyError):
            return host_keys.host_key_error(self.name, url, self.repository.ssh)
        if isinstance(error, errors.VaultLocked) and status in borg_command.LOCKED_STATUSES:
            return errors.VaultLocked(f"{self._label} is locked by {self.describe_lock_holder()}", error.hint)
        return error


def derive_key(passphrase: str, salt: str) -> bytes:
    """Return 32 bytes of PBKDF2-HMAC-SHA256. hashlib takes three times as long with the OpenSSL 3.0 of Debian 12."""
    return PBKDF2HMAC(SHA256(), SHA256.digest_size, salt.encode(), _KEY_ITERATIONS).derive(passphrase.encode())


def _linked_passphrase(passphrase: str, name: str) -> str:
    return register_secret(derive_key(passphrase, name).hex())


def _read_local_slot(repository: Path) -> KeySlot | errors.DrkitError:
    """Read the file as Borg does, which would take half a second to start."""
    file = repository / "config"
    parser = configparser.ConfigParser(interpolation=None)
    try:
        parser.read_string(file.read_text(encoding="utf-8", errors="replace"))
        return KeySlot(parser.get("repository", "id"), parser.get("repository", "key", fallback="").strip())
    except FileNotFoundError:
        return errors.NoRepository(f"{repository} holds no Borg repository", "check the path")
    except OSError as error:
        return errors.VaultUnreachable(f"{file} cannot be read: {error.strerror}", "check the disk", final=True)
    except configparser.Error:
        return errors.VerificationFailed(f"{file} is damaged", borg_command.DAMAGE_HINT)


def _is_full(directory: Path) -> bool:
    disk = os.statvfs(directory)
    free_bytes = disk.f_bavail * disk.f_frsize
    is_out_of_inodes = disk.f_files > 0 and disk.f_favail == 0
    return free_bytes < _NEARLY_FULL_BYTES or is_out_of_inodes


def narrowest_glob(names: set[str]) -> str:
    """Return a ``--glob-archives`` pattern that matches all ``names`` and little else.

    For ``db-1.dump`` and ``db-2.dump`` it is ``db-*.dump``. drkit's archive names contain no glob characters.
    """
    if len(names) == 1:
        return next(iter(names))

    prefix = os.path.commonprefix(sorted(names))
    reversed_rests = [name.removeprefix(prefix)[::-1] for name in names]
    suffix = os.path.commonprefix(reversed_rests)[::-1]
    return f"{prefix}*{suffix}"


def _take_alive(prepared: dict[str, _Writer], name: str) -> _Writer | None:
    """Take the writer that was prepared for an archive. Return None if there is none, or if it has ended meanwhile."""
    writer = prepared.pop(name, None)
    if writer is not None and not writer.is_alive():  # lost its connection; a new one may succeed
        writer.close()
        return None
    return writer


def _secret_pipe(secret: str) -> int:
    """Return a pipe that holds ``secret``, keeping it out of arguments, environment and disk."""
    read_end, write_end = os.pipe()
    with os.fdopen(write_end, "wb") as pipe:
        pipe.write(secret.encode())
    return read_end


def default_lock_wait() -> float:
    """Return the seconds to wait for another process that uses a vault.

    ``DRKIT_RETRY_SECONDS`` replaces them, unless it is 0: a lock is no failure.
    """
    return outage(_LOCK_WAIT_SECONDS).seconds or _LOCK_WAIT_SECONDS


def repository_from_config(vault: VaultConfig, *, pruning: bool = False) -> Repository:
    """Return a vault's connection settings. With ``pruning``, prefer its SSH key that is not append-only."""
    ssh = vault.ssh
    if pruning and ssh.prune_key is not None:
        ssh = ssh.model_copy(update={"key": ssh.prune_key})

    return Repository(
        url=vault.url,
        ssh=ssh,
        remote_path=vault.remote_path,
        compression=COMPRESSION,
        lock_wait=default_lock_wait(),
        key_file=vault.key_file,
    )


def open_vaults(
    config: Config, *, pruning: bool = False, purpose: Purpose = Purpose.ROUTINE, lock_wait: float | None = None
) -> ConfiguredVaults[BorgVault]:
    """Fetch the passphrases, and return all vaults by name. Each one connects when it is first used.

    Raises:
        ConfigurationError: a passphrase cannot be read.
    """
    opened: ConfiguredVaults[BorgVault] = ConfiguredVaults()
    for name, settings in config.vaults.items():
        passphrase = secrets.fetch(settings.passphrase, f"vaults.{name}.passphrase")
        repository = replace(repository_from_config(settings, pruning=pruning), purpose=purpose)
        if lock_wait is not None:
            repository = replace(repository, lock_wait=lock_wait)

        next_passphrase = secrets.fetch_beside(settings.passphrase, secrets.NEXT_SUFFIX)
        opened[name] = BorgVault(name, repository, passphrase, alternative=next_passphrase, cluster=config.cluster.name)

    return opened

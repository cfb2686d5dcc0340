"""Borg with a check of the repository's identity: ``python -P guard.py borg COMMAND …``. drkit runs no other Borg.

Borg files its replay check and its encryption counter under the repository's id, a line of plain text that the storage
can change. The encrypted key has the true id, but Borg does not compare the two. The storage can answer each
connection differently, so the check must run inside the process that reads or writes:

- The id must be the one that this machine recorded when it first opened the vault's address.
- The id must be the one in the key. This needs no record, so it also holds on a blank machine and at a new address.

A linked repository has no recorded id and no replay check. Only its own passphrase opens it, and the vault's signed
descriptors name its archives, so a swap or a replay shows as missing archives.

The guard also advances the encryption counter with the clock, reads without a lock where it cannot get one, frees the
space of an archive that did not fit, and rebuilds a damaged cache.

Borg has no option for any of this, so the program wraps its methods. It first checks that they all exist.
"""

import fcntl
import gc
import os
import re
import shlex
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

ID_FILE_VARIABLE = "DRKIT_REPOSITORY_ID_FILE"
"""Names the file with the repository's recorded id. It is not set for a linked repository."""
WRITERS_FILE_VARIABLE = "DRKIT_WRITERS_FILE"
"""Is set only for a restore, which may bypass the lock. It names the file that this machine's writers keep locked."""
COMMENT_FD_VARIABLE = "DRKIT_COMMENT_FD"
"""Names an open file with the comment of a new archive. drkit may fill it after Borg has started."""

DESTROY_OPTION = "--force"
"""drkit gives it to ``borg delete`` only to delete an empty repository, or the reserve that makes room on a disk."""

FIND_ARCHIVES = "find-archives"
KEY_SLOTS = "key-slots"
LOCKS = "locks"
"""drkit's own commands beside those of Borg; see ``find_archives.py``, ``key_slots.py`` and ``unlocking.py``."""

# The exit statuses of the guard's refusals. Borg 1.4 uses none of them.
UNSUPPORTED_BORG_STATUS = 67
OTHER_REPOSITORY_STATUS = 68
FORGED_ID_STATUS = 69

NONCES_PER_SECOND = 2**31
"""More than Borg can use: it reserves 2**28 for each run and each 4 GiB."""
_MAX_CLOCK_NONCE = 2**63
"""The year 2106. A wrong clock must not use up the 64 bits."""

_BYPASS_AFTER_SECONDS = 3
_MAX_PENDING_ERRORS = 1000
_UNUSED_OBJECT_ID = bytes([255]) * 32
_READING_COMMANDS = frozenset({"list", "extract"})
_APPENDING_COMMANDS = frozenset({"create", "import-tar"})
_NOT_WRITABLE = re.compile(r"No space left on device|Dis[ck] quota exceeded|Read-only file system|Permission denied")


def main() -> None:
    """Run Borg's command line with the checks."""
    # This process does not inherit the import path of drkit, which may be running from a checkout.
    import_root = Path(__file__).parents[3]
    sys.path.append(str(import_root))
    from drkit.vault.borg_internals import required_names  # noqa: PLC0415 - needs the path above

    # Borg starts faster without the garbage collector, and without pytest, which it imports if it is installed.
    sys.modules["pytest"] = None  # type: ignore[assignment]
    gc.disable()
    is_own_command = sys.argv[2:3] in ([FIND_ARCHIVES], [KEY_SLOTS], [LOCKS])
    try:
        required_names.require_names(*(required_names.AGENT if is_own_command else required_names.GUARD))
    except required_names.UnsupportedBorg as error:
        _refuse(UNSUPPORTED_BORG_STATUS, str(error))

    gc.freeze()
    gc.enable()

    del sys.argv[0]  # what remains is "borg COMMAND …"
    with suppress(OSError):
        Path("/proc/self/comm").write_bytes(b"borg")  # the name in ps and top

    if is_own_command:
        from drkit.vault.borg_internals import find_archives, key_slots, unlocking  # noqa: PLC0415 - needs the path above

        commands = {FIND_ARCHIVES: find_archives.main, KEY_SLOTS: key_slots.main, LOCKS: unlocking.main}
        commands[sys.argv[1]](int(sys.argv[2]))
        return

    from borg import archive, archiver  # noqa: PLC0415 - drkit imports only the constants

    if COMMENT_FD_VARIABLE in os.environ:
        _read_comment_when_saving(archive.Archive, int(os.environ[COMMENT_FD_VARIABLE]))

    if sys.argv[1] == "compact":
        os.environ["BORG_RSH"] = _copy_freed_message(os.environ["BORG_RSH"])

    install_checks(command=sys.argv[1])
    archiver.main()


def _copy_freed_message(ssh_command: str) -> str:
    """Return an SSH command that also writes the storage's message about the freed space to this process's log.

    Borg stops reading the storage's log when the last answer arrives, and that can overtake the message.
    """
    script = f'{{ "$@" 2>&1 >&3 | tee /dev/stderr | grep "compaction freed" >/proc/{os.getpid()}/fd/2; }} 3>&1'

    return f"sh -c {shlex.quote(script)} ssh {ssh_command}"


def install_checks(command: str) -> None:
    """Wrap Borg's methods for one of its commands, such as ``create``."""
    from borg import cache, locking, remote, repository  # noqa: PLC0415 - drkit imports only the constants

    is_linked = ID_FILE_VARIABLE not in os.environ
    if not is_linked:
        _check_when_opened(repository.Repository)
        _check_when_opened(remote.RemoteRepository)

    _check_when_unlocked(cache.SecurityManager, is_linked=is_linked)
    _rebuild_damaged_cache(cache.LocalCache, cache.CacheConfig, (locking.LockError, locking.LockErrorT))

    if command in _READING_COMMANDS:
        _read_without_lock_if_needed(repository.Repository, locking.LockTimeout)
        _read_without_lock_if_needed(remote.RemoteRepository, locking.LockTimeout)
    elif command in _APPENDING_COMMANDS:
        _free_space_after_failure(remote.RemoteRepository, repository.Repository.ObjectNotFound)
    elif command in {"delete", "compact"}:
        _use_reserved_space(repository.Repository)

    if command == "delete" and DESTROY_OPTION in sys.argv:
        _open_without_any_lock(remote.RemoteRepository)


def _refuse(status: int, reason: str) -> NoReturn:
    print(reason, file=sys.stderr)  # noqa: T201 - drkit reads it with Borg's log
    sys.exit(status)


def _read_comment_when_saving(archive_class: Any, comment_fd: int) -> None:
    """Keep the comment, which lists what is backed up, out of the list of processes."""
    original = archive_class.save

    def save(archive: Any, *arguments: Any, **options: Any) -> None:
        if "comment" in options:  # a checkpoint has none
            options["comment"] = os.pread(comment_fd, os.fstat(comment_fd).st_size, 0).decode()
        original(archive, *arguments, **options)

    archive_class.save = save


# The repository's identity


def _require_recorded_id(actual_id: str) -> None:
    file = Path(os.environ[ID_FILE_VARIABLE])
    if not file.exists():
        return

    recorded_id = file.read_text(encoding="ascii")
    if recorded_id != actual_id:
        _refuse(OTHER_REPOSITORY_STATUS, f"expected the id {recorded_id}, found {actual_id}")


def _record_first_id(actual_id: str) -> None:
    file = Path(os.environ[ID_FILE_VARIABLE])
    if file.exists():
        return

    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=file.parent, prefix=".", buffering=0) as temporary:
        temporary.write(actual_id.encode())
        os.fsync(temporary.fileno())
        with suppress(FileExistsError):  # of two first calls, only one may decide
            os.link(temporary.name, file)


def _check_when_opened(repository_class: Any) -> None:
    """Check before anything is read. Some commands, such as ``compact``, never load the key."""
    original = repository_class.__enter__

    def enter(repository: Any) -> Any:
        original(repository)
        try:
            _require_recorded_id(repository.id_str)
        except BaseException:
            repository.close()  # releases the lock, because __exit__ will not be called
            raise

        return repository

    repository_class.__enter__ = enter


def _check_when_unlocked(security_class: Any, *, is_linked: bool) -> None:
    """Extend the checks that Borg makes before it uses a key, and record only an id that has passed them all."""
    original = security_class.assert_secure

    def assert_secure(security: Any, manifest: Any, key: Any, **options: Any) -> None:
        actual_id = security.repository.id_str
        if key.logically_encrypted:  # Borg itself refuses the other keys, unless the repository is public
            id_in_key = bytes(key.repository_id).hex()
            if id_in_key != actual_id:
                _refuse(FORGED_ID_STATUS, f"its key has the id {id_in_key}, its config file has {actual_id}")

        original(security, manifest, key, **options)

        if not is_linked:
            _record_first_id(actual_id)
            _require_recorded_id(actual_id)  # another process may have been first
        if key.logically_encrypted:
            skip_past_nonces(key.nonce_manager)

    security_class.assert_secure = assert_secure
    if is_linked:
        security_class.assert_no_manifest_replay = lambda *_, **__: None


def skip_past_nonces(nonces: Any) -> None:
    """Let the encryption counter follow the clock, so that none of its values is used twice.

    After the storage has replayed an old state, nothing else shows how far other machines have counted.
    """
    by_clock = min(int(time.time() * NONCES_PER_SECOND), _MAX_CLOCK_NONCE)
    nonces.manifest_nonce = max(nonces.manifest_nonce, by_clock)


# Locks, full disks and damaged caches


def _read_without_lock_if_needed(repository_class: Any, lock_timeout: type[Exception]) -> None:
    """Do without the lock on a full or read-only disk, and in a restore also if another process keeps it.

    Borg authenticates all that it reads, so a concurrent writer can cause an error, but no wrong data. The lock is
    still tried first: beside a commit or a compaction, a reader without it would write a second index.
    """
    original = repository_class.open

    def open_repository(repository: Any, *arguments: Any, **options: Any) -> Any:
        writers_file = os.environ.get(WRITERS_FILE_VARIABLE)
        # A writer of this machine may only be waiting for a stale lock. It then gives up after its own lock_wait.
        deadline = time.monotonic() + 2 * options["lock_wait"]
        if writers_file:
            options["lock_wait"] = min(options["lock_wait"], _BYPASS_AFTER_SECONDS)

        while True:
            try:
                return original(repository, *arguments, **options)
            except lock_timeout:
                if not writers_file:
                    raise
                if not _has_local_writer(Path(writers_file)):
                    break
                if time.monotonic() > deadline:
                    raise
            except Exception as error:
                if not _is_unwritable(error):
                    raise
                break

        repository.do_lock = False  # a local repository reads this later, not the argument
        return original(repository, *arguments, **{**options, "lock": False})

    repository_class.open = open_repository


def _has_local_writer(writers_file: Path) -> bool:
    with suppress(FileNotFoundError), writers_file.open("r+b") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _free_space_after_failure(remote_class: Any, not_found: type[Exception]) -> None:
    """Discard a transaction that has filled the vault's disk, where no later Borg could even create its lock.

    Borg's server removes uncommitted data when the next transaction begins, here by deleting an object that is missing.
    """
    original = remote_class.__exit__

    def discard_transaction(repository: Any) -> None:
        for _ in range(_MAX_PENDING_ERRORS):
            try:
                repository.rollback()
                repository.delete(_UNUSED_OBJECT_ID)
            except remote_class.RPCError:
                continue  # the late answer to an earlier write
            except not_found:
                return

    def leave(repository: Any, error_class: Any, error: Any, traceback: Any) -> Any:
        if error and _is_unwritable(error):
            discard_transaction(repository)
        return original(repository, error_class, error, traceback)

    remote_class.__exit__ = leave


def _use_reserved_space(repository_class: Any) -> None:
    """Let pruning use ``additional_free_space``, which is kept for it. Borg would refuse that commit too."""
    original = repository_class.check_free_space

    def check_free_space(repository: Any) -> None:
        repository.additional_free_space = 0
        original(repository)

    repository_class.check_free_space = check_free_space


def _open_without_any_lock(remote_class: Any) -> None:
    """Neither create a lock, for which a full disk has no room, nor wait for one that a dead writer has left."""
    original = remote_class.open

    def open_repository(repository: Any, *arguments: Any, **options: Any) -> Any:
        return original(repository, *arguments, **{**options, "lock": False})

    remote_class.open = open_repository


def _is_unwritable(error: Exception) -> bool:
    """Return whether an error of Borg, or of its server, means that the disk is full or read-only."""
    return bool(_NOT_WRITABLE.search(str(getattr(error, "exception_full", error))))


def _rebuild_damaged_cache(cache_class: Any, config_class: Any, lock_errors: tuple[type[Exception], ...]) -> None:
    """Replace a cache that does not open. The replay check and the encryption counter are in another directory."""
    original_open = cache_class.open

    def exists(config: Any) -> bool:
        """Treat a damaged config file as missing. It is all that a reader uses of the cache, and is optional."""
        with suppress(Exception):
            config.load()
            return True
        return False

    def open_cache(cache: Any) -> None:
        try:
            original_open(cache)
        except Exception as error:
            if isinstance(error, lock_errors) or _is_unwritable(error):
                raise

            cache.cache_config.close()
            shutil.rmtree(cache.path)
            cache.create()
            original_open(cache)

    cache_class.open = open_cache
    config_class.exists = exists


if __name__ == "__main__":
    main()

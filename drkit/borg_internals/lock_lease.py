"""A lease on Borg's lock, so that a machine which loses power blocks neither a restore nor the next backup.

The lock belongs to ``borg serve``, which keeps it as long as the connection seems open. An SSH key that is restricted
to Borg cannot look at the lock. But it can read the repository's encryption counter without the lock, and replace it if
it still has an expected value. Raising the counter is always harmless, so the counter carries the lease:

- The holder of the exclusive lock raises it every few seconds. Its lowest bits give the holder's ``Phase``.
- A waiting process watches it, and so learns whether the holder is silent. No clocks are compared.
- A holder whose lock was taken over can no longer raise it, and commits only after it has done so.

``docs/design/sharing.md`` has the rules as a table, and their limits.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import IntEnum
from functools import cache, partial
from pathlib import Path
from typing import Any

from borg.locking import LockError, LockErrorT, LockTimeout, NotMyLock
from borg.remote import RemoteRepository
from borg.repository import Repository

from drkit.borg_internals.errors import class_name

RENEW_SECONDS = 5.0
SILENT_SECONDS = 20.0
"""After this time without a renewal, a reader does without the lock."""
EXPIRY_SECONDS = 180.0
"""After this time without a renewal, a writer takes the lock. A silent holder's own ssh gives up after 75 s."""

_ATTEMPT_SECONDS = 1
_COUNTER_STEP = 2**20
"""The counter has 64 bits, which last for millions of years of renewals."""
_REFUSALS = frozenset({"AssertionError", "Exception"})
"""The classes of Borg's errors for a change of the counter without the lock, and from another value than expected."""
_NO_SPACE = "OSError"
"""The class of the error of a full disk, which has no subclass of its own."""


class Phase(IntEnum):
    """What the holder of the exclusive lock is doing. The values are arbitrary remainders of the counter."""

    NO_LEASE = 0
    """The lock is free, or its holder is not drkit's."""
    WRITING = 0xD4C11
    """Nothing is final yet. The next writer discards it all."""
    COMMITTING = 0xD4C12
    """The server commits or checks. It goes on without its client, which cannot renew the lease meanwhile."""
    COMPACTING = 0xD4C13
    """As ``COMMITTING``, but the index is out of date. A reader without the lock would write another one."""


def phase_of(counter: int | None) -> Phase:
    """Return the phase in a value of the encryption counter. It may be that of a killed process, which has no lock."""
    try:
        return Phase((counter or 0) % _COUNTER_STEP)
    except ValueError:
        return Phase.NO_LEASE


def _next_counter(counter: int | None, phase: Phase) -> int:
    steps = (counter or 0) // _COUNTER_STEP
    return (steps + 1) * _COUNTER_STEP + phase


def _now() -> float:
    """Return seconds on a clock that also counts while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@cache  # a second lease would take the lock from the first
def install_leases(*, only_appends: bool, is_restore: bool) -> None:
    """Have Borg hold a lease with each exclusive lock, and respect the leases of other processes.

    Args:
        only_appends: whether the command removes nothing that a reader needs.
        is_restore: whether to read past a silent lock even if it has no lease.
    """
    for repository_class in (Repository, RemoteRepository):
        _wrap_opening(repository_class, partial(_LockWait, only_appends=only_appends, is_restore=is_restore))


def _wrap_opening(repository_class: Any, new_wait: Callable[..., _LockWait]) -> None:
    original_open = repository_class.open
    original_enter = repository_class.__enter__
    locked_for_writing: list[object] = []

    def open_repository(repository: Any, path: str, exclusive: bool, **options: Any) -> Any:  # noqa: FBT001 - Borg's call
        def open_with(**changes: Any) -> Any:
            return original_open(repository, path=path, exclusive=exclusive, **{**options, **changes})

        if not options["lock"]:
            return open_with()

        wait = new_wait(repository, open_with, options["lock_wait"])
        if not exclusive:
            _tolerate_removed_lock(repository)
            return wait.open_for_reading()

        locked_for_writing.append(repository)
        return wait.open_for_writing()

    def enter(repository: Any) -> Any:
        original_enter(repository)  # the guard checks the repository's id before the lease writes to it

        if repository in locked_for_writing:
            try:
                _Lease(repository).start()
            except BaseException:
                repository.close()  # releases the lock, because __exit__ will not be called
                raise

        return repository

    repository_class.open = open_repository
    repository_class.__enter__ = enter


def _tolerate_removed_lock(repository: Any) -> None:
    """Let a local reader succeed although a writer has removed its lock, and keeps it from updating the roster."""
    original = repository.close

    def close() -> None:
        try:
            original()
        except (LockError, LockErrorT):
            repository.lock = None

    repository.close = close


class _LockWait:
    """One wait for the lock of a repository. It outlasts ``lock_wait`` only to find out whether a holder is dead."""

    def __init__(
        self, repository: Any, open_with: Callable[..., Any], lock_wait: float, *, only_appends: bool, is_restore: bool
    ) -> None:
        self._repository = repository
        self._open_with = open_with
        self._only_appends = only_appends
        self._is_restore = is_restore
        self._deadline = time.monotonic() + lock_wait

        self._counter: int | None = None
        self._unchanged_since: float | None = None
        self._silence = 0.0
        self._has_seen_renewal = False

    def open_for_reading(self) -> Any:
        """Take a reader's lock, or do without it if its holder is silent. Raise ``LockTimeout`` otherwise."""
        while True:
            try:
                return self._open(lock=True)
            except LockTimeout:
                phase = self._observe()
                may_pass = self._is_restore if phase is Phase.NO_LEASE else phase is not Phase.COMPACTING
                if may_pass and self._is_silent():
                    return self._open(lock=False)

                if self._must_give_up(silence_would_help=may_pass):
                    raise

    def open_for_writing(self) -> Any:
        """Take the exclusive lock, after removing one that has expired. Raise ``LockTimeout`` otherwise."""
        while True:
            try:
                return self._open(lock=True)
            except LockTimeout as timeout:
                phase = self._observe()

                # A reader has no lease. If it is alive, it can continue without its lock.
                has_only_readers = "lock.exclusive" not in str(timeout)
                if has_only_readers:
                    may_remove = self._only_appends
                    has_expired = self._silence >= SILENT_SECONDS
                else:
                    may_remove = phase is Phase.WRITING
                    has_expired = self._silence >= EXPIRY_SECONDS

                if may_remove and has_expired:
                    self._remove_lock(phase)
                elif self._must_give_up(silence_would_help=may_remove):
                    raise

    def _open(self, *, lock: bool) -> Any:
        self._repository.do_lock = lock  # a local repository reads this later, not the argument
        return self._open_with(lock=lock, lock_wait=_ATTEMPT_SECONDS)

    def _observe(self) -> Phase:
        """Read the counter, and leave the repository open without a lock."""
        try:
            self._open(lock=False)
        except Exception as error:
            # Borg looks at the newest segment, which the holder may just have removed. The counter is still readable.
            if class_name(error) != "FileNotFoundError":
                raise

        requested_at = time.monotonic()
        counter = self._repository.get_free_nonce()
        if self._unchanged_since is None or counter != self._counter:
            self._has_seen_renewal = self._unchanged_since is not None
            self._unchanged_since = time.monotonic()
            self._counter = counter

        self._silence = requested_at - self._unchanged_since
        return phase_of(counter)

    def _must_give_up(self, *, silence_would_help: bool) -> bool:
        may_be_dead = silence_would_help and not self._has_seen_renewal
        return time.monotonic() >= self._deadline and not may_be_dead

    def _is_silent(self) -> bool:
        """Return whether the holder is silent. A restore starts many readers, and only the first one has to wait."""
        record = Path(os.environ.get("BORG_CACHE_DIR", os.devnull), "silent-counter")

        if self._silence >= SILENT_SECONDS:
            with suppress(OSError):
                record.write_text(str(self._counter), encoding="ascii")
            return True

        return record.is_file() and record.read_bytes() == str(self._counter).encode()

    def _remove_lock(self, phase: Phase) -> None:
        """End the lease and then remove the lock, unless its holder or another waiting writer has been faster."""
        try:
            self._repository.commit_nonce_reservation(_next_counter(self._counter, phase), self._counter)
        except Exception as error:
            if class_name(error) not in _REFUSALS:
                raise
            return

        self._repository.break_lock()


class _Lease:
    """The lease of an open repository that has the exclusive lock. A thread renews it while Borg waits for input."""

    def __init__(self, repository: Any) -> None:
        self._repository = repository
        self._is_remote = isinstance(repository, RemoteRepository)
        self._replace_counter = repository.commit_nonce_reservation
        self._counter: int | None = repository.get_free_nonce()
        self._renewed_at = 0.0

        self._in_use = threading.RLock()
        """Borg's connection is not made for two threads."""
        self._ended = threading.Event()

    def start(self) -> None:
        """Take the lease, and wrap the repository's methods. Closing the repository ends it."""
        self._renew(Phase.WRITING)

        repository = self._repository
        repository.put = partial(self._call_with_lease, repository.put)
        repository.delete = partial(self._call_with_lease, repository.delete)
        repository.preload = partial(self._call_with_lease, repository.preload)
        repository.commit_nonce_reservation = self._reserve_nonces
        repository.commit = partial(self._commit, repository.commit)
        repository.save_key = partial(self._run_final, Phase.COMMITTING, repository.save_key)
        repository.close = partial(self._close, repository.close)

        if self._is_remote:
            repository.get_free_nonce = lambda: self._counter  # the server compares it with its own at each change
            repository.check = partial(self._run_on_server, Phase.COMMITTING, "check")
            repository.call_many = partial(self._call_many, repository.call_many)

        threading.Thread(target=self._keep_renewing, name="lease", daemon=True).start()

    def _renew(self, phase: Phase) -> None:
        """Raise the counter, or raise ``NotMyLock`` if another writer has taken over."""
        started = _now()
        try:
            self._set_counter(_next_counter(self._counter, phase))
        except Exception as error:
            # A full vault must still be pruned. Borg has confirmed the lock before it tried to write.
            if class_name(error) != _NO_SPACE:
                raise

        self._renewed_at = started

    def _set_counter(self, counter: int) -> None:
        try:
            self._replace_counter(counter, self._counter)
        except Exception as error:
            if class_name(error) in _REFUSALS:
                raise NotMyLock("of the repository") from error
            raise

        self._counter = counter

    def _renew_if_due(self) -> None:
        is_due = _now() - self._renewed_at >= RENEW_SECONDS
        if is_due and not self._ended.is_set():
            self._renew(Phase.WRITING)

    def _keep_renewing(self) -> None:
        with suppress(Exception):  # Borg's next write meets the same error, and reports it
            while not self._ended.wait(RENEW_SECONDS / 5):
                with self._in_use:
                    self._renew_if_due()

    def _call_with_lease(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        with self._in_use:
            self._renew_if_due()  # a process that wakes up may get here before the thread does
            return method(*arguments, **options)

    def _reserve_nonces(self, first_unreserved: int, _counter_before_renewals: int | None) -> None:
        with self._in_use:
            highest = max(first_unreserved, self._counter or 0)
            self._set_counter(_next_counter(highest, Phase.WRITING))

    def _commit(self, commit: Callable[..., Any], **options: Any) -> Any:
        phase = Phase.COMPACTING if options.get("compact", True) else Phase.COMMITTING
        if self._is_remote:
            return self._run_on_server(phase, "commit", **options)
        return self._run_final(phase, commit, **options)

    def _run_final(self, phase: Phase, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a method in a phase that does not expire, so that no delay can move it past a takeover."""
        with self._in_use:
            self._renew(phase)
            result = method(*arguments, **options)
            self._renew(Phase.WRITING)
            return result

    def _run_on_server(self, phase: Phase, method: str, **options: Any) -> Any:
        """Send the end of the phase right behind the request. The server then ends it even if this machine dies."""
        with self._in_use:
            self._repository.async_response(wait=True)  # raises the error of an earlier write
            self._run_final(phase, self._repository.call, method, options, wait=False)
            return self._repository.async_response(wait=True)

    def _call_many(self, call_many: Callable[..., Any], *arguments: Any, **options: Any) -> Iterator[Any]:
        """Yield the responses to requests. Borg allows other requests between two of them."""
        responses = call_many(*arguments, **options)
        try:
            while True:
                with self._in_use:
                    response = next(responses)
                yield response
        except StopIteration:
            return
        finally:
            with self._in_use:
                responses.close()

    def _close(self, close: Callable[[], None]) -> None:
        with self._in_use:
            try:
                if not self._ended.is_set():
                    self._ended.set()
                    with suppress(Exception):  # the connection or the lock may be lost
                        self._renew(Phase.NO_LEASE)
            finally:
                close()

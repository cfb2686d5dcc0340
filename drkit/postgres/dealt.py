"""Run the sections of a dump with the local pg_restore."""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from drkit import process
from drkit.errors import RestoreFailed
from drkit.postgres.dealing import Dealer, Session
from drkit.postgres.load import DEADLINE, arguments, session
from drkit.postgres.sections import DEFINITIONS, LATER, ROWS, remaining
from drkit.sink import Sink
from drkit.sources.passing import write_all

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.postgres.connection import Dsn

_BLOCK = 256 * 1024
"""Small enough that the allocator reuses the memory: with 1 MiB each block costs a page fault for every page."""
_LIST_SECONDS = 600.0


class ByConnection:
    """A ``SectionRunner`` that uses the local pg_restore and ``jobs`` parallel sessions."""

    def __init__(self, program: Sequence[str], dsn: Dsn, jobs: int) -> None:
        self._program, self._dsn, self._jobs = program, dsn, jobs

    def definitions(self) -> Sink:
        with session(self._dsn) as (env, descriptors):
            return Sink(arguments(self._program, self._dsn.database, DEFINITIONS), env, descriptors)

    def rows(self) -> DealtRows:
        return DealtRows(self._program, self._dsn, self._jobs)

    def later(self, head: bytes) -> None:
        with _in_memory(head) as (archive, path):
            entries = remaining(self._listed(LATER, archive, path), self._listed([], archive, path))
            if not entries:
                return
            with (
                _in_memory("\n".join(entries).encode()) as (use_list, use_list_path),
                session(self._dsn) as (env, descriptors),
            ):
                extra = [f"--jobs={self._jobs}", f"--use-list={use_list_path}", path]
                result = process.run(
                    arguments(self._program, self._dsn.database, extra),
                    deadline=DEADLINE,
                    env=env,
                    pass_fds=(*descriptors, archive, use_list),
                )
        if result.status != 0:
            raise RestoreFailed(f"pg_restore ended with status {result.status}\n{process.tail(result.stderr)}")

    def _listed(self, extra: Sequence[str], archive: int, path: str) -> list[str]:
        result = process.run(
            [*self._program, "--list", *extra, path],
            deadline=_LIST_SECONDS,
            env=process.clean_environment(),
            pass_fds=[archive],
        )
        if result.status != 0:
            raise RestoreFailed(f"pg_restore --list ended with status {result.status}\n{process.tail(result.stderr)}")
        return result.stdout.decode(errors="replace").splitlines()


class DealtRows:
    """A ``DataLoader`` that uses ``jobs`` parallel sessions."""

    def __init__(self, program: Sequence[str], dsn: Dsn, jobs: int) -> None:
        self._error: Exception | None = None
        self._dealing: threading.Thread | None = None
        with ExitStack() as cleanup:
            cleanup.callback(self._join)
            sessions = []
            for _ in range(jobs):
                sessions.append(Session(dsn.connect()))
                cleanup.callback(sessions[-1].stop)
            self._dealer = Dealer(sessions)
            self._script = Sink([*program, *ROWS, "--file=-"], process.clean_environment(), output=True)
            cleanup.callback(self._script.stop)
            self._dealing = threading.Thread(target=self._deal, daemon=True)
            self._dealing.start()
            self._cleanup = cleanup.pop_all()

    def write(self, block: bytes) -> None:
        self._see_error()
        try:
            self._script.write(block)
        except RestoreFailed:
            self._see_error()  # prefer the root cause
            raise

    def finish(self) -> None:
        self._script.finish()
        self._join()
        self._see_error()
        self._dealer.end()

    def stop(self) -> None:
        self._cleanup.close()

    def _join(self) -> None:
        if self._dealing is not None:
            self._dealing.join()

    def _deal(self) -> None:
        try:
            with self._script.output() as script:
                while block := os.read(script.fileno(), _BLOCK):
                    self._dealer.feed(block)
        except Exception as error:  # noqa: BLE001 - re-raised by the writing thread
            self._error = error
            self._script.child.terminate()  # otherwise pg_restore blocks on its output

    def _see_error(self) -> None:
        if isinstance(self._error, RestoreFailed):
            raise self._error
        if self._error is not None:
            raise RestoreFailed(f"loading failed: {self._error!r}") from self._error


@contextmanager
def _in_memory(content: bytes) -> Iterator[tuple[int, str]]:
    """Yield the descriptor of an in-memory file, and its path for a child that inherits the descriptor."""
    descriptor = os.memfd_create("drkit")
    try:
        write_all(descriptor, memoryview(content))
        yield descriptor, f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)

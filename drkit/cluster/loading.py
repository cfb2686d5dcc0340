"""Dump and restore a CloudNativePG database inside its pod, as superuser over the Unix socket.

The image provides the user ``postgres``, matching client programs and the socket in ``/controller/run``
(https://cloudnative-pg.io/documentation/1.25/container_images/). Row counts and pg_dump run in the same container,
because a snapshot is valid on only one server.
"""

from __future__ import annotations

import os
import secrets
import select
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster.pod_watch import watched
from drkit.errors import RestoreFailed, SourceFailed
from drkit.postgres.sections import DEFINITIONS, LATER, ROWS, remaining

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from drkit.cluster.kube import Execution

_BLOCK = 64 * 1024
_FED = """size=$1 marker=$2; shift 2
errors=$(head -c "$size" | "$@" 2>&1 >/dev/null); status=$?
printf '%s%s\\n%s%s' "$marker" "$status" "$errors" "$marker"
exec cat >/dev/null
"""
# The files are unlinked before they are written, so no data is left behind.
_WITH_FILES = """first=$1 second=$2 marker=$3 dir=$4; shift 4
umask 077
file=$(mktemp "$dir/drkit.XXXXXX") && exec 5>"$file" 6<"$file" && rm "$file" || exit 1
file=$(mktemp "$dir/drkit.XXXXXX") && exec 7>"$file" 8<"$file" && rm "$file" || exit 1
head -c "$first" >&5 && head -c "$second" >&7 || exit 1
exec 5>&- 7>&-
{ errors=$("$@" 2>&1 >&9 </dev/null); status=$?; } 9>&1
printf '%s%s\\n%s%s' "$marker" "$status" "$errors" "$marker"
exec cat >/dev/null
"""
FIRST, SECOND = "/proc/self/fd/6", "/proc/self/fd/8"


class Fed:
    """pg_restore in a pod, reading a dump from stdin. Failures raise ``RestoreFailed``.

    EOF on stdin terminates the program, so a wrapper script passes on a fixed number of bytes instead. The script
    prints the exit status and stderr between two markers. It then drains stdin, because an early exit would close the
    connection and lose the error message.
    """

    def __init__(self, running: Execution, marker: str, what: str, cleanup: ExitStack) -> None:
        self._running, self._marker, self._what = running, marker.encode(), what
        self._cleanup = cleanup
        self._output = b""
        self.printed = b""
        """Valid after ``finish``."""
        self._poll = select.poll()
        self._poll.register(running.fileno(), select.POLLIN)

    def write(self, block: bytes) -> None:
        self.offer(block)

    def offer(self, block: bytes) -> bool:
        if self._has_ended(wait=False):
            self.finish()
            return False
        try:
            self._running.write(block)
        except SourceFailed:
            self.finish()  # the exit status may have arrived already
            return False
        return True

    def finish(self) -> None:
        self._has_ended(wait=True)
        self.printed, trailer, _ = self._output.split(self._marker)
        status, _, stderr = trailer.decode(errors="replace").partition("\n")
        if status != "0":
            raise RestoreFailed(f"{self._what} ended with status {status}\n{process.tail(stderr)}")

    def stop(self) -> None:
        self._cleanup.close()

    def _has_ended(self, *, wait: bool) -> bool:
        while self._output.count(self._marker) < 2:  # noqa: PLR2004 - markers enclose the trailer
            if not self._poll.poll(None if wait else 0):
                return False
            block = os.read(self._running.fileno(), _BLOCK)
            if not block:
                try:
                    self._running.finish()
                except SourceFailed as error:
                    raise _told(error) from error
                # The wrapper exits cleanly without a trailer only if its stdin closed early.
                raise RestoreFailed(f"lost the connection to {self._what} before its exit status arrived", passes=True)
            self._output += block
        return True


class InPodSections:
    """A ``SectionRunner`` that uses the pod's pg_restore.

    Args:
        start: starts a command in the pod with stdin attached.
        program: the pg_restore command line, including connection settings.
        temp_dir: a directory in the pod that the PostgreSQL user can write to.
        size: the dump's size in bytes.
        jobs: the parallelism of the post-data section.
    """

    def __init__(
        self,
        start: Callable[[Sequence[str]], AbstractContextManager[Execution]],
        program: Sequence[str],
        what: str,
        place: str,
        size: int,
        jobs: int,
    ) -> None:
        self._start, self._program, self._what = start, list(program), what
        self._place, self._size, self._jobs = place, size, jobs

    def whole(self) -> Fed:
        return self._fed(["--single-transaction"])

    def definitions(self) -> Fed:
        return self._fed(DEFINITIONS)

    def rows(self) -> Fed:
        return self._fed(ROWS)

    def later(self, head: bytes) -> None:
        entries = remaining(self._listed(head, LATER), self._listed(head, []))
        if entries:
            extra = [f"--jobs={self._jobs}", f"--use-list={SECOND}", FIRST]
            self._with_files(head, "\n".join(entries).encode(), [*self._program, *extra])

    def _listed(self, head: bytes, extra: Sequence[str]) -> list[str]:
        output = self._with_files(head, b"", ["pg_restore", "--list", *extra, FIRST])
        return output.decode(errors="replace").splitlines()

    def _fed(self, extra: Sequence[str]) -> Fed:
        return self._run(_FED, [str(self._size)], [], [*self._program, *extra])

    def _with_files(self, first: bytes, second: bytes, program: Sequence[str]) -> bytes:
        restore = self._run(_WITH_FILES, [str(len(first)), str(len(second))], [self._place], program)
        try:
            restore.write(first + second)
            restore.finish()
            return restore.printed
        finally:
            restore.stop()

    def _run(self, script: str, sizes: Sequence[str], more: Sequence[str], program: Sequence[str]) -> Fed:
        marker = secrets.token_hex(16)
        argv = watched(["sh", "-c", script, "fed", *sizes, marker, *more, *program])
        with ExitStack() as stack:
            try:
                running = stack.enter_context(self._start(argv))
            except SourceFailed as error:
                raise _told(error) from error
            return Fed(running, marker, self._what, stack.pop_all())


def _told(error: SourceFailed) -> RestoreFailed:
    return RestoreFailed(error.message, error.hint, passes=error.passes)


@contextmanager
def stopped(fed: Fed) -> Iterator[Fed]:
    """Stop the process when the block exits."""
    try:
        yield fed
    finally:
        fed.stop()


def free_bytes(df: str) -> int | None:
    """Return the available bytes from the output of ``df -Pk``, or ``None`` if the output is malformed."""
    fields = df.strip().rpartition("\n")[2].split()
    # "Filesystem 1024-blocks Used Available Capacity Mounted on" (POSIX, df); only the last may have spaces in it.
    available = fields[3] if len(fields) > 3 else ""  # noqa: PLR2004 - see above
    return int(available) * 1024 if available.isdecimal() else None

"""The two loops that the archiving service runs for each stream, which is one PostgreSQL server with its standbys.

One loop stores a batch of WAL at regular intervals. The other takes a base backup when the newest WAL has none to start
from. The daily base backup is not their work: ``drkit backup`` takes it. ``archiver.py`` defines the terms.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import NoReturn

from drkit.common import process
from drkit.common.errors import WrongKey
from drkit.sources.postgres.wal.archive import WalArchive
from drkit.sources.postgres.wal.archiver import WalArchiver, as_stream_error
from drkit.sources.postgres.wal.base_backups import back_up_stream
from drkit.sources.postgres.wal.spool import WalSpool
from drkit.sources.postgres.wal.streams import WalStream, configured_streams

_BASE_POLL_SECONDS = 1.0
_BASE_RETRY_SECONDS = 120.0


def archiver_loops(archive: WalArchive) -> list[Callable[[], NoReturn]]:
    """Return two loops for each stream, each for a thread of its own. They end only if a key has changed."""
    loops: list[Callable[[], NoReturn]] = []
    for stream in configured_streams(archive.config):
        loops.append(partial(_batch_loop, archive, stream))
        loops.append(partial(_base_backup_loop, archive, stream))
    return loops


def _batch_loop(archive: WalArchive, stream: WalStream) -> NoReturn:
    """Own the spool, and store each batch that is due or requested. A failure that lasts is reported once."""
    last_failure = ""
    requested = False

    with closing(WalArchiver(archive, stream)) as archiver, archiver.spool.lock(wait=math.inf):
        while True:
            started = time.monotonic()
            failure = ""

            try:
                is_done = archiver.store_batch(even_if_idle=requested or bool(last_failure))
                if not is_done:
                    continue
            except WrongKey:
                raise  # a new process reads the rotated passphrase
            except Exception as error:  # noqa: BLE001 - see as_stream_error
                failure = as_stream_error(stream, error).message_with_hint

            if failure and failure != last_failure:
                archive.reporter.warn(f"WAL archiving failed: {failure}")
            elif last_failure and not failure:
                archive.reporter.note(f"{stream.name}: WAL archiving has resumed")
            last_failure = failure

            requested = archiver.wait(started, failed=bool(failure))


def _base_backup_loop(archive: WalArchive, stream: WalStream) -> NoReturn:
    """Take a base backup as soon as a gap, a failover or a lost slot has left the new WAL without one."""
    spool = WalSpool(archive, stream.name)

    # The chain, the timeline and the count of lost slots that are known to have a base backup.
    covered_state: tuple[str, int, int] | None = None

    while True:
        attempt = spool.last_attempt.read()

        if attempt.mark:
            current_state = (attempt.chain, attempt.mark.timeline, attempt.mark.lost_slots)
            try:
                if current_state != covered_state:
                    back_up_stream(archive, stream)
                    covered_state = current_state
            except Exception as error:  # noqa: BLE001 - see as_stream_error
                archive.reporter.warn(f"the base backup failed: {as_stream_error(stream, error).message}")
                process.pause(_BASE_RETRY_SECONDS)

        process.pause(_BASE_POLL_SECONDS)

"""Source ``datastore``: the k3s datastore, copied from the first server that can provide it."""

from __future__ import annotations

import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.datastore import embedded, external, postgresql, sqlite
from drkit.datastore.look import Kind, decide, look
from drkit.errors import SourceFailed
from drkit.process import DeadlineExceeded

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.cluster.node import Node
    from drkit.datastore.look import Seen
    from drkit.sources.port import SourceStream

ELECTION_SECONDS = 30.0
"""How long etcd may be without a leader: an election takes a few seconds, more on a machine that is busy."""
SNAPSHOT_SECONDS = 600.0
"""How long to wait while k3s takes and uploads one of its own snapshots."""
_LOOK_SECONDS = 2.0


@dataclass(frozen=True)
class Refused:
    """The error message of each server that failed to provide a copy."""

    said: tuple[str, ...]

    @property
    def patience(self) -> float:
        """How long to keep retrying: leader elections and concurrent snapshots are transient."""
        if any(embedded.is_busy(message) for message in self.said):
            return SNAPSHOT_SECONDS
        return ELECTION_SECONDS if any(embedded.NOT_HEALTHY in message for message in self.said) else 0.0


@dataclass(frozen=True)
class DatastoreSource:
    """The datastore of a cluster.

    Attributes:
        servers: tried in this order.
        label: a point id that goes into the names of temporary files on the server.
        bin_dirs: extra directories to search for PostgreSQL programs.
    """

    servers: Sequence[Node]
    label: str
    bin_dirs: tuple[Path, ...] = ()
    name: str = "datastore"
    kind: str = "datastore"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "datastore"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Start a copy on the first server that can provide one.

        Waits while etcd elects a leader, or k3s takes a snapshot of its own.

        Raises:
            SourceFailed: every server failed. The message lists the reasons.
        """
        started = time.monotonic()
        with ExitStack() as stack:
            while isinstance(result := self._first(stack), Refused):
                if time.monotonic() - started >= result.patience:
                    raise SourceFailed("\n".join(result.said), "check the logs on the servers: journalctl -u k3s")
                process.pause(_LOOK_SECONDS)
            yield result

    def _first(self, stack: ExitStack) -> SourceStream | Refused:
        messages: list[str] = []
        for server in self.servers:
            try:
                return stack.enter_context(self._from(server))
            except (SourceFailed, DeadlineExceeded) as error:
                messages.append(_told(server.name, error))
        if not messages:
            raise SourceFailed("no server is known", "list the servers in cluster.servers, with their addresses")
        return Refused(tuple(messages))

    @contextmanager
    def _from(self, server: Node) -> Iterator[SourceStream]:
        inspection = look(server)
        kind = decide(inspection)
        with self._copy(server, inspection, kind) as stream:
            yield _Stream(stream, {"datastore": kind.value, "server": server.name, "k3s": inspection.version})

    def _copy(self, server: Node, seen: Seen, kind: Kind) -> AbstractContextManager[SourceStream]:
        match kind:
            case Kind.EMBEDDED_ETCD:
                return embedded.snapshot(server, seen, self.label)
            case Kind.SQLITE:
                return sqlite.copied(server, seen, self.label)
            case Kind.EXTERNAL_ETCD:
                return external.snapshot(server, seen)
            case Kind.POSTGRESQL:
                return postgresql.dumped(server, seen, self.bin_dirs)


def _told(server: str, error: SourceFailed | DeadlineExceeded) -> str:
    message = error.message if isinstance(error, SourceFailed) else str(error)
    hint = f" ({error.hint})" if isinstance(error, SourceFailed) and error.hint else ""
    return f"{message}{hint}" if server in message else f"{server}: {message}{hint}"


@dataclass(frozen=True)
class _Stream:
    copy: SourceStream
    facts: dict[str, Any]

    def fileno(self) -> int:
        return self.copy.fileno()

    def finish(self) -> None:
        self.copy.finish()

    def details(self) -> dict[str, Any]:
        return {**self.facts, **self.copy.details()}

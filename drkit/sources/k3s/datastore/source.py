"""Source ``datastore``: a snapshot of the k3s datastore, from the first k3s server that can provide it.

The datastore holds all Kubernetes objects. A backup detects its type on the k3s server: embedded etcd, SQLite, an
external etcd or PostgreSQL. The next k3s server is tried only if the snapshot does not start, not if it fails midway.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tempfile import gettempdir
from typing import Any

from drkit.cluster.k3s import DatastoreType
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.datastore_type import K3sServerInspection, detect_datastore, inspect_k3s_server
from drkit.common.errors import SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.waiting import poll
from drkit.sources.interfaces.source import AnnotatedStream, SourceStream
from drkit.sources.k3s.datastore.bbolt import DatabaseInput
from drkit.sources.k3s.datastore.embedded import (
    EtcdUnhealthy,
    fingerprint_sqlite,
    is_busy,
    snapshot_embedded_etcd,
    snapshot_sqlite,
)
from drkit.sources.k3s.datastore.etcd_snapshot import fingerprint_snapshot
from drkit.sources.k3s.datastore.external import dump_postgresql, snapshot_external_etcd
from drkit.sources.k3s.details import DatastoreDetails

_log = logging.getLogger(__name__)


ELECTION_SECONDS = 30.0
"""How long etcd may be without a leader: an election takes a few seconds, more on a machine that is busy."""
SNAPSHOT_SECONDS = 600.0
"""How long to wait while k3s takes and uploads one of its own snapshots."""
_RETRY_SECONDS = 2.0
_BLOCK_BYTES = 256 * 1024


@dataclass(frozen=True)
class K3sServerFailures:
    """The error message of each k3s server that failed to provide a snapshot."""

    messages: tuple[str, ...]
    transient: bool = field(default=False, kw_only=True)
    """Whether at least one failure is known to be temporary."""
    final: bool = field(default=False, kw_only=True)
    """Whether no failure is worth another attempt."""
    has_unhealthy_etcd: bool = field(default=False, kw_only=True)
    """Whether etcd is not healthy on at least one of the k3s servers."""

    @property
    def retry_seconds(self) -> float:
        """How long after the first try to keep retrying: 0 unless k3s is busy or etcd may be electing a leader."""
        if any(is_busy(message) for message in self.messages):
            return SNAPSHOT_SECONDS
        if self.has_unhealthy_etcd:
            return ELECTION_SECONDS

        return 0.0


@dataclass(frozen=True)
class DatastoreSource:
    """The datastore of a cluster.

    Attributes:
        servers: the k3s servers, tried in this order.
        label: a point id that goes into the names of temporary files on the node.
        bin_dirs: extra directories to search for PostgreSQL programs.
        has_etcd_machines: whether the machines of an external etcd are backed up too.
    """

    servers: Sequence[Node]
    label: str
    bin_dirs: tuple[Path, ...] = ()
    name: str = "datastore"
    kind: str = "datastore"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "datastore"
    has_etcd_machines: bool = field(default=False, kw_only=True)

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Start a snapshot on the first k3s server that can provide one.

        Waits while etcd elects a leader, or k3s takes a snapshot of its own.

        Raises:
            SourceFailed: every k3s server failed. The message lists the reasons.
        """
        started = time.monotonic()

        def should_stop(result: SourceStream | K3sServerFailures) -> bool:
            if isinstance(result, K3sServerFailures):
                return time.monotonic() - started >= result.retry_seconds
            return True

        with ExitStack() as stack:
            result = poll(
                lambda: self._try_servers(stack), until=should_stop, seconds=SNAPSHOT_SECONDS, interval=_RETRY_SECONDS
            )
            if isinstance(result, K3sServerFailures):
                # A final error is not retried. After the wait above, a retry would only repeat that wait.
                has_waited = result.retry_seconds > 0
                raise SourceFailed(
                    "\n".join(result.messages),
                    "check the logs on the control plane nodes: journalctl -u k3s",
                    transient=result.transient,
                    final=result.final or has_waited,
                )

            yield result

    def _try_servers(self, stack: ExitStack) -> SourceStream | K3sServerFailures:
        """Try each k3s server once. The stream of the first that succeeds stays open until ``stack`` is closed."""
        messages: list[str] = []
        retryable: list[SourceFailed] = []
        has_unhealthy_etcd = False

        for server in self.servers:
            try:
                return stack.enter_context(self._open_on(server))
            except (SourceFailed, DeadlineExceeded) as error:  # SourceFailed includes an unreachable node
                messages.append(_format_failure(server.name, error))
                if isinstance(error, SourceFailed) and not error.final:
                    retryable.append(error)
                if isinstance(error, EtcdUnhealthy):
                    has_unhealthy_etcd = True

        if not messages:
            raise SourceFailed(
                "no k3s server is known", "list their nodes in cluster.servers, with their addresses", final=True
            )

        is_transient = any(error.transient for error in retryable)
        return K3sServerFailures(
            tuple(messages), transient=is_transient, final=not retryable, has_unhealthy_etcd=has_unhealthy_etcd
        )

    @contextmanager
    def _open_on(self, server: Node) -> Iterator[SourceStream]:
        inspection = inspect_k3s_server(server)
        kind = detect_datastore(inspection)

        details: dict[str, Any] = {"datastore": kind.value, "server": server.name, "k3s": inspection.version}
        if kind is DatastoreType.EXTERNAL_ETCD and not self.has_etcd_machines:
            details["warnings"] = ["a restore cannot set up machines for the external etcd: list them in cluster.etcd"]

        with self._snapshot(server, inspection, kind) as stream:
            _log.info("reading the datastore (%s) from %s: the first k3s server to provide it", kind.value, server.name)
            yield AnnotatedStream(stream, details)

    def _snapshot(
        self, server: Node, inspection: K3sServerInspection, kind: DatastoreType
    ) -> AbstractContextManager[SourceStream]:
        match kind:
            case DatastoreType.EMBEDDED_ETCD:
                return snapshot_embedded_etcd(server, inspection, self.label)
            case DatastoreType.SQLITE:
                return snapshot_sqlite(server, inspection, self.label)
            case DatastoreType.EXTERNAL_ETCD:
                return snapshot_external_etcd(server, inspection)
            case DatastoreType.POSTGRESQL:
                return dump_postgresql(server, inspection, self.bin_dirs)


def _format_failure(server: str, error: SourceFailed | DeadlineExceeded) -> str:
    """Return the message with its hint, and with the k3s server's name unless the message has it."""
    message = error.message if isinstance(error, SourceFailed) else str(error)
    if server not in message:
        message = f"{server}: {message}"

    if isinstance(error, SourceFailed) and error.hint:
        message += f" ({error.hint})"

    return message


def fingerprint_datastore(datastore: DatastoreType, reader: DatabaseInput) -> dict[str, Any]:
    """Read a snapshot of etcd or SQLite to its end, and return the details that its content determines."""
    if datastore is DatastoreType.SQLITE:
        fingerprint = asdict(fingerprint_sqlite(reader, Path(gettempdir())))
    else:
        fingerprint = asdict(fingerprint_snapshot(reader))

    # The vault's reader verifies the archive's checksum only at its end.
    while reader.read(_BLOCK_BYTES):
        pass

    return DatastoreDetails(**fingerprint).document()

"""Stream all objects of a cluster as one tar archive.

The archive contains one YAML file per restorable object, then one JSON Lines file per kind with the raw objects, then
an index. The YAML files rarely change, so separating them from the raw objects lets the vault deduplicate them.
"""

from __future__ import annotations

import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster.manifests import list_objects
from drkit.cluster.manifests.list_objects import Spool
from drkit.common import process
from drkit.common.errors import DrkitError, KubeUnreachable, SourceFailed
from drkit.common.streams import widen_pipe, write_all
from drkit.common.tar import TarEntry, TarWriter

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from concurrent.futures import Future

    from drkit.cluster.kube.api import Discovery, KubeApi, Resource
    from drkit.cluster.manifests.list_objects import KindListing


FORMAT: Final = 1
THREADS: Final = 4
_RESTART_SECONDS: Final = 45.0
"""How long to wait for an unreachable API server. k3s takes 10 to 30 s to restart."""
_POLL_SECONDS: Final = 1.0
_ATTEMPTS_PER_KIND: Final = 2
_ALIASES: Final = frozenset({("events.k8s.io", "events")})
"""Kinds that serve the same objects as another kind."""
_DEFINITIONS_GROUP: Final = "apiextensions.k8s.io"
_METRICS_GROUP: Final = "metrics.k8s.io"


class _Canceled(Exception):
    """The reader closed the archive."""


@dataclass(frozen=True)
class _FailedKind:
    kind: Resource
    error: str


class ManifestExport:
    """A running export. The caller must ``close`` it.

    Raises:
        SourceFailed: API discovery failed.
    """

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        self._discovery: Discovery = api.discover()
        self._version = str(api.get("/version").get("gitVersion", ""))
        self._canceled = threading.Event()
        self._outage: DrkitError | None = None
        self._outage_lock = threading.Lock()
        self._error: BaseException | None = None
        self._details: dict[str, Any] = {}
        self._archive = TarWriter(self._write)
        self._read_fd, self._write_fd = os.pipe()
        widen_pipe(self._write_fd)
        self._thread = threading.Thread(target=self._run, name="manifests", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        return self._read_fd

    def finish(self) -> None:
        """Wait for the export to end. Unreadable kinds are listed in ``details``.

        Raises:
            SourceFailed: no kind could be read.
        """
        self._thread.join()
        if self._error is not None:
            raise self._error

    def details(self) -> dict[str, Any]:
        """Return the details for the descriptor. Valid after ``finish``."""
        return self._details

    def close(self) -> None:
        self._canceled.set()
        os.close(self._read_fd)
        self._thread.join()

    def _run(self) -> None:
        try:
            with Spool() as spool:
                self._write_all(spool)
        except (_Canceled, BrokenPipeError):
            self._error = SourceFailed("the manifest export was interrupted")
        except OSError as error:
            self._error = SourceFailed(f"cannot buffer the manifest export: {error.strerror}")
        except BaseException as error:  # noqa: BLE001 - re-raised by finish()
            self._error = error
        finally:
            os.close(self._write_fd)

    def _write_all(self, spool: Spool) -> None:
        complete: list[KindListing] = []
        failed: list[_FailedKind] = []
        for result in self._read_all(spool):
            if isinstance(result, _FailedKind):
                failed.append(result)
                continue
            complete.append(result)
            for record in result.files:
                self._write(spool.get(record))
        self._details = build_details(self._version, self._discovery, complete, failed)
        if not complete:
            reasons = "; ".join(sorted({failure.error for failure in failed})) or "the API has no listable resources"
            raise SourceFailed(f"no kind of object could be read: {reasons}", "test the connection: drkit check")
        for listing in complete:
            self._write_raw(listing, spool)
        index = json.dumps(self._details, indent=1, sort_keys=True, ensure_ascii=False).encode() + b"\n"
        self._archive.add(TarEntry(list_objects.INDEX_FILE), index)
        self._archive.close()

    def _write_raw(self, listing: KindListing, spool: Spool) -> None:
        size = sum(record.size for record in listing.raw)
        if size:
            self._archive.begin(TarEntry(list_objects.raw_path(listing.kind)), size)
            for record in listing.raw:
                self._write(spool.get(record))
            self._archive.end(size)

    def _write(self, content: bytes) -> None:
        write_all(self._write_fd, memoryview(content))

    def _read_all(self, spool: Spool) -> Iterator[KindListing | _FailedKind]:
        """Read the kinds concurrently and yield them in order."""
        with ThreadPoolExecutor(THREADS, "manifests") as pool:
            kinds = exportable_kinds(self._discovery.resources)
            definitions = {
                kind: pool.submit(self._read_kind, kind, spool) for kind in kinds if kind.group == _DEFINITIONS_GROUP
            }
            futures = [
                definitions.get(kind) or pool.submit(self._read_as_stored, kind, spool, definitions.values())
                for kind in kinds
            ]
            try:
                for future in futures:
                    yield future.result()
            finally:
                self._cancel(futures)

    def _cancel(self, futures: Sequence[Future[KindListing | _FailedKind]]) -> None:
        if not all(future.done() for future in futures):
            self._canceled.set()
            for future in futures:
                future.cancel()

    def _read_as_stored(
        self, kind: Resource, spool: Spool, definitions: Iterable[Future[KindListing | _FailedKind]]
    ) -> KindListing | _FailedKind:
        """Read a custom resource in its storage version, which needs no conversion webhook and loses no field."""
        for future in definitions if "." in kind.group else ():
            listing = future.result()
            if not isinstance(listing, _FailedKind):
                kind = replace(kind, version=listing.storage_versions.get(f"{kind.plural}.{kind.group}", kind.version))
        return self._read_kind(kind, spool)

    def _read_kind(self, kind: Resource, spool: Spool) -> KindListing | _FailedKind:
        self._check_canceled()
        reason = ""
        for _ in range(_ATTEMPTS_PER_KIND):
            if self._outage is not None:
                return _FailedKind(kind, self._outage.message)
            try:
                return list_objects.list_kind(self._api, kind, spool, self._check_canceled)
            except KubeUnreachable as error:
                reason = error.message
                self._wait_for_server()
            except SourceFailed as error:
                return _FailedKind(kind, error.message)
        return _FailedKind(kind, reason)

    def _wait_for_server(self) -> None:
        """Wait for a restarting API server. After a timeout, the remaining kinds fail without a request."""
        with self._outage_lock:
            deadline = time.monotonic() + _RESTART_SECONDS
            while self._outage is None:
                self._check_canceled()
                try:
                    self._api.get("/version")
                except SourceFailed as error:
                    if time.monotonic() > deadline:
                        self._outage = error
                    else:
                        process.pause(_POLL_SECONDS)
                else:
                    return

    def _check_canceled(self) -> None:
        if self._canceled.is_set():
            raise _Canceled


def exportable_kinds(resources: Sequence[Resource]) -> list[Resource]:
    """Return the kinds to export, in archive order."""
    kinds = [
        kind
        for kind in resources
        if "list" in kind.verbs and (kind.group, kind.plural) not in _ALIASES and not _is_metrics_group(kind.group)
    ]
    return sorted(kinds, key=lambda kind: (kind.group, kind.plural))


def _is_metrics_group(group: str) -> bool:
    """Return whether a group serves only live metrics, which a complete recovery point does not need."""
    return group == _METRICS_GROUP or group.endswith(f".{_METRICS_GROUP}")


def build_details(
    version: str, discovery: Discovery, complete: Sequence[KindListing], failed: Sequence[_FailedKind]
) -> dict[str, Any]:
    """Return the summary that is stored in both the descriptor and the archive's index."""
    missing = {
        name: reason for name, reason in discovery.failed.items() if not _is_metrics_group(name.partition("/")[0])
    }
    missing |= {f"{failure.kind.api_version}/{failure.kind.plural}": failure.error for failure in failed}
    return {
        "format": FORMAT,
        "versions": {"kubernetes": version},
        "kinds": {
            list_objects.kind_directory(listing.kind): {
                "version": listing.kind.version,
                "kind": listing.kind.kind,
                "group": listing.kind.group,
                "plural": listing.kind.plural,
                "namespaced": listing.kind.namespaced,
                "verbs": sorted(listing.kind.verbs),
                "listed": listing.listed,
                "objects": listing.objects,
                "digest": listing.digest,
                "resource_version": listing.resource_version,
            }
            for listing in complete
        },
        "unreadable": missing,
    }

"""Stream all objects of a cluster as one tar archive.

The archive has these files, in this order::

    objects/namespaces/shop/apps/deployments/web.yaml    one for each restorable object, without generated fields
    raw/apps/deployments.jsonl                           one for each kind, with all objects as the API returned them
    index.json                                           the ``ExportDetails``

The YAML files rarely change, so separating them from the raw objects lets the vault deduplicate them.

An object is *restorable* unless a restore skips it, as it does Events, Nodes and the pods of a Deployment.

Several threads list the kinds into a *spool*, an encrypted temporary store. Another thread writes each complete listing
to a pipe, from which the backup reads. So a kind is either in the archive with all its objects, or recorded as
unreadable. An export with unreadable kinds is stored as partial.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from drkit.cluster.gitops.pauses import read_pause, without_pause
from drkit.cluster.gitops.reconcilers import find_reconcilers
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Discovery, KubeApi, Object, Resource
from drkit.cluster.kube.restorable import skip_reason, strip_generated_fields
from drkit.common import formats
from drkit.common.errors import DrkitError, KubeExpired, KubeRefused, KubeUnreachable, SourceFailed
from drkit.common.retries import Backoff, retry
from drkit.common.streams import widen_pipe, write_all
from drkit.common.tar import TarEntry, TarWriter
from drkit.common.waiting import poll
from drkit.common.yaml_writer import dump_yaml
from drkit.sources.objects.details import AppliedRevision, ExportDetails, ExportedKind
from drkit.sources.objects.spool import Spool, SpooledItem

OBJECTS_DIRECTORY: Final = "objects"
RAW_DIRECTORY: Final = "raw"
INDEX_FILE: Final = "index.json"

THREADS: Final = 4
LIST_ATTEMPTS: Final = 3
"""How often to start a list whose continue token expires."""
_ATTEMPTS_PER_KIND: Final = 2
"""How often to start a list during which the API server becomes unreachable."""
_RESTART_SECONDS: Final = 45.0
"""How long to wait for an unreachable API server. k3s takes 10 to 30 s to restart."""
_POLL_SECONDS: Final = 1.0

_ALIASES: Final = frozenset({("events.k8s.io", "events")})
"""Kinds that serve the same objects as another kind."""
_DEFINITIONS_GROUP: Final = "apiextensions.k8s.io"
_METRICS_GROUP: Final = "metrics.k8s.io"

_CORE: Final = "core"
"""The directory of the core API group, whose name is empty."""
_MAX_COMPONENT_LENGTH: Final = 200
_TRUNCATED_LENGTH: Final = 120
_UNSAFE: Final = re.compile(rb"[^a-z0-9._-]|\A\.")
"""A byte that is percent-encoded in a path. That includes a leading dot."""

_log = logging.getLogger(__name__)


class _Canceled(Exception):
    """The reader closed the archive."""


@dataclass(frozen=True)
class _FailedKind:
    kind: Resource
    error: str


class _ListItem(NamedTuple):
    namespace: str
    name: str
    content: Object


class ManifestExport:
    """A running export. Read the archive from ``fileno``, then call ``finish``. The caller must ``close`` it.

    Raises:
        SourceFailed: API discovery failed.
    """

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        self._discovery: Discovery = api.discover()
        self._version = str(api.get("/version").get("gitVersion", ""))

        self._canceled = threading.Event()
        self._outage: DrkitError | None = None
        """Set once the API server has stayed unreachable for too long."""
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
            else:
                complete.append(result)
                self._write_spooled(result.files, spool)

        self._details = build_details(self._version, self._discovery, complete, failed)
        if not complete:
            errors = sorted({failure.error for failure in failed})
            reasons = "; ".join(errors) or "the API has no listable resources"
            raise SourceFailed(f"no kind of object could be read: {reasons}", "test the connection: drkit setup check")

        for listing in complete:
            self._write_raw(listing, spool)

        index = json.dumps(self._details, indent=1, sort_keys=True, ensure_ascii=False).encode() + b"\n"
        self._archive.add(TarEntry(INDEX_FILE), index)
        self._archive.close()

    def _write_raw(self, listing: KindListing, spool: Spool) -> None:
        size = sum(record.size for record in listing.raw)
        if not size:
            return

        self._archive.begin(TarEntry(raw_path(listing.kind)), size)
        self._write_spooled(listing.raw, spool)
        self._archive.end(size)

    def _write_spooled(self, records: Iterable[SpooledItem], spool: Spool) -> None:
        for record in records:
            self._write(spool.get(record))

    def _write(self, content: bytes) -> None:
        write_all(self._write_fd, memoryview(content))

    def _read_all(self, spool: Spool) -> Iterator[KindListing | _FailedKind]:
        """Read the kinds concurrently and yield them in order."""
        kinds = exportable_kinds(self._discovery.resources)

        with ThreadPoolExecutor(THREADS, "manifests") as pool:
            # The CRDs are queued first, because the threads that read custom resources wait for them.
            definitions = {
                kind: pool.submit(self._read_kind, kind, spool) for kind in kinds if kind.group == _DEFINITIONS_GROUP
            }

            futures = []
            for kind in kinds:
                if kind in definitions:
                    futures.append(definitions[kind])
                else:
                    futures.append(pool.submit(self._read_as_stored, kind, spool, definitions.values()))

            try:
                for future in futures:
                    yield future.result()
            finally:
                self._cancel_unfinished(futures)

    def _cancel_unfinished(self, futures: Sequence[Future[KindListing | _FailedKind]]) -> None:
        if all(future.done() for future in futures):
            return

        self._canceled.set()
        for future in futures:
            future.cancel()

    def _read_as_stored(
        self, kind: Resource, spool: Spool, definitions: Iterable[Future[KindListing | _FailedKind]]
    ) -> KindListing | _FailedKind:
        """Read a custom resource in its storage version, which needs no conversion webhook and loses no field."""
        if "." not in kind.group:  # the API group of a custom resource always contains a dot
            return self._read_kind(kind, spool)

        version = kind.version
        for future in definitions:
            listing = future.result()
            if isinstance(listing, KindListing):
                version = listing.storage_versions.get(kind.full_name, version)

        if version != kind.version:
            _log.info("exporting %s as %s, not %s: that is its storage version", kind.full_name, version, kind.version)
        return self._read_kind(replace(kind, version=version), spool)

    def _read_kind(self, kind: Resource, spool: Spool) -> KindListing | _FailedKind:
        self._check_canceled()

        reason = ""
        for _ in range(_ATTEMPTS_PER_KIND):
            if self._outage is not None:
                return _FailedKind(kind, self._outage.message)

            try:
                return list_kind(self._api, kind, spool, self._check_canceled)
            except KubeUnreachable as error:
                _log.info("waiting for the API server: it became unreachable while listing %s", kind.plural)
                reason = error.message
                self._wait_for_api_server()
            except SourceFailed as error:
                # Any other error of the API, such as KubeRefused. KubeUnreachable is a SourceFailed too.
                return _FailedKind(kind, error.message)

        return _FailedKind(kind, reason)

    def _wait_for_api_server(self) -> None:
        """Wait for a restarting API server. After a timeout, the remaining kinds fail without a request."""
        with self._outage_lock:
            if self._outage is not None:  # another thread has waited in vain
                return

            self._outage = poll(
                self._probe_api_server,
                until=lambda error: error is None,
                seconds=_RESTART_SECONDS,
                interval=_POLL_SECONDS,
            )

    def _probe_api_server(self) -> SourceFailed | None:
        """Return None if the API server answers, and otherwise the error."""
        self._check_canceled()

        try:
            self._api.get("/version")
        except SourceFailed as error:
            return error
        return None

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


def list_kind(api: KubeApi, kind: Resource, spool: Spool, check_canceled: Callable[[], None]) -> KindListing:
    """List all objects of a kind, restarting if the list expires.

    Args:
        check_canceled: called for each page; raises to stop the listing.

    Raises:
        SourceFailed: the kind cannot be listed.
    """

    def list_once() -> KindListing:
        listing = KindListing(kind)
        try:
            for page in api.pages(kind.path):
                check_canceled()
                listing.add(page, spool)
                page["items"].clear()  # frees the objects before the next page is parsed
        except (RecursionError, ValueError) as error:
            raise SourceFailed(f"cannot serialize an object in {kind.path}: {error}") from error
        return listing

    at_once = Backoff(attempts=LIST_ATTEMPTS, first_pause=0.0)
    return retry(list_once, lambda error: at_once if isinstance(error, KubeExpired) else None)


@dataclass
class KindListing:
    """All objects of one kind, stored in a spool."""

    kind: Resource
    resource_version: str = ""
    listed: int = 0
    """The number of objects in the cluster."""
    objects: int = 0
    """The number of restorable objects."""
    files: list[SpooledItem] = field(default_factory=list)
    """For each page: the YAML files, as finished tar entries."""
    raw: list[SpooledItem] = field(default_factory=list)
    """For each page: the raw objects, as lines of JSON."""
    storage_versions: dict[str, str] = field(default_factory=dict)
    """For a list of CRDs: the version in which each one stores its objects, if it is served."""
    orphaned_apis: set[str] = field(default_factory=set)
    """For a list of APIServices: the ``GROUP/VERSION`` of each one whose Service no longer exists."""
    revisions: list[AppliedRevision] = field(default_factory=list)
    """For a list of objects with which Flux or Argo CD deploys: what each one has applied."""
    _digest: Any = field(default_factory=hashlib.sha256)
    _seen_keys: set[str] = field(default_factory=set)

    @property
    def digest(self) -> str:
        """The hex SHA-256 of all paths and contents, in order."""
        return str(self._digest.hexdigest())

    def add(self, page: Object, spool: Spool) -> None:
        """Add one page of the list.

        Raises:
            KubeExpired: the page is inconsistent with earlier pages. ``list_kind`` then starts the list again.
            KubeRefused: an item is invalid.
        """
        version = str(page["metadata"].get("resourceVersion") or "")
        if self.listed and version != self.resource_version:
            raise KubeExpired(HTTPStatus.GONE, f"the pages of {self.kind.path} have different resource versions")
        self.resource_version = version

        tar_chunks: list[bytes] = []
        archive = TarWriter(tar_chunks.append)
        lines: list[bytes] = []
        type_meta = {"apiVersion": self.kind.api_version, "kind": self.kind.kind}

        for namespace, name, item in self._sort_items(page["items"]):
            # Lists of built-in kinds omit these keys. Merged twice, they come first and override those of the item.
            obj = {**type_meta, **item, **type_meta}
            self._record_revision(obj)
            obj = without_pause(obj)  # a restore of this backup must not pause Flux or Argo CD for good

            lines.append(_json_line(obj))
            self.listed += 1
            self._record_api_extension(name, obj)

            if not skip_reason(obj, self.kind):
                self._add_manifest(archive, namespace, name, obj)

        if tar_chunks:
            self.files.append(spool.put(b"".join(tar_chunks)))
        if lines:
            self.raw.append(spool.put(b"".join(lines)))

    def _sort_items(self, items: list[Object]) -> list[_ListItem]:
        """Validate the items and sort them by etcd key, the order that most API servers use already."""
        by_key: dict[str, _ListItem] = {}
        for item in items:
            metadata = fields.mapping(item, "metadata")
            name = metadata.get("name")
            namespace = metadata.get("namespace", "")
            if not isinstance(name, str) or not name or not isinstance(namespace, str):
                # The status is 0, because the request itself has succeeded.
                raise KubeRefused(0, f"the list {self.kind.path} contains an object without a name")

            key = f"{namespace}/{name}"
            if key in self._seen_keys:
                raise KubeExpired(HTTPStatus.GONE, f"the list {self.kind.path} contains {key} twice")

            self._seen_keys.add(key)
            by_key[key] = _ListItem(namespace, name, item)

        return [by_key[key] for key in sorted(by_key)]

    def _record_revision(self, obj: Object) -> None:
        for key, reconciler in find_reconcilers([obj]).items():
            pause = read_pause(obj)
            hold = pause.hold if pause else ""
            self.revisions.append(AppliedRevision(reconciler=str(key), revision=reconciler.revision, hold=hold))

    def _record_api_extension(self, name: str, obj: Object) -> None:
        """Record what a CRD or an APIService reveals about other kinds."""
        if self.kind.plural == "customresourcedefinitions":
            for version in fields.items(obj, "spec", "versions"):
                if fields.at(version, "storage") and fields.at(version, "served"):
                    self.storage_versions[name] = fields.text(version, "name")

        elif self.kind.group == "apiregistration.k8s.io" and _is_orphaned(obj):
            group = fields.text(obj, "spec", "group")
            version_name = fields.text(obj, "spec", "version")
            self.orphaned_apis.add(f"{group}/{version_name}")

    def _add_manifest(self, archive: TarWriter, namespace: str, name: str, obj: Object) -> None:
        path = manifest_path(self.kind, namespace, name)
        content = dump_yaml(strip_generated_fields(obj)).encode()
        archive.add(TarEntry(path), content)

        self.objects += 1
        self._digest.update(f"{path}\0{len(content)}\0".encode())
        self._digest.update(content)


def _is_orphaned(api_service: Object) -> bool:
    conditions = fields.items(api_service, "status", "conditions")
    return any(fields.text(condition, "reason") == "ServiceNotFound" for condition in conditions)


def _json_line(obj: Object) -> bytes:
    text = json.dumps(obj, ensure_ascii=False, separators=(",", ":")) + "\n"
    try:
        return text.encode()
    except UnicodeEncodeError:  # a lone surrogate must be escaped
        return json.dumps(obj, separators=(",", ":")).encode() + b"\n"


def build_details(
    version: str, discovery: Discovery, complete: Sequence[KindListing], failed: Sequence[_FailedKind]
) -> dict[str, Any]:
    """Return the summary that is stored in both the descriptor and the archive's index."""
    errors = {name: error for name, error in discovery.failed.items() if not _is_metrics_group(_group_of(name))}
    for failure in failed:
        errors[f"{failure.kind.api_version}/{failure.kind.plural}"] = failure.error

    removed_apis = sorted(errors.keys() & _find_removed_apis(complete))

    details = ExportDetails(
        format=formats.POINT.version,
        versions={"kubernetes": version},
        kinds={kind_directory(listing.kind): _summarize_listing(listing) for listing in complete},
        unreadable={name: error for name, error in errors.items() if name not in removed_apis},
        warnings=[_describe_removed_api(name) for name in removed_apis],
    )
    if revisions := [applied for listing in complete for applied in listing.revisions]:
        details = details.replace(gitops=revisions)

    return details.document()


def _summarize_listing(listing: KindListing) -> ExportedKind:
    return ExportedKind(
        version=listing.kind.version,
        kind=listing.kind.kind,
        group=listing.kind.group,
        plural=listing.kind.plural,
        namespaced=listing.kind.namespaced,
        verbs=sorted(listing.kind.verbs),
        listed=listing.listed,
        objects=listing.objects,
        digest=listing.digest,
        resource_version=listing.resource_version,
    )


def _find_removed_apis(complete: Sequence[KindListing]) -> set[str]:
    """Return the ``GROUP/VERSION`` of each API that is left over from a removed add-on, and so has no objects.

    An API whose group also has a CRD does not count, because its APIService may hide that CRD's objects.
    """
    definitions = next((listing for listing in complete if listing.kind.group == _DEFINITIONS_GROUP), None)
    if definitions is None:
        return set()

    custom_groups = set()
    for definition_name in definitions.storage_versions:
        _plural, _, group = definition_name.partition(".")
        custom_groups.add(group)

    orphaned = {name for listing in complete for name in listing.orphaned_apis}
    return {name for name in orphaned if _group_of(name) not in custom_groups}


def _describe_removed_api(group_version: str) -> str:
    group, _, version = group_version.partition("/")
    return (
        f"the API {group}/{version} is skipped: its Service no longer exists; "
        f"if you removed its add-on, run: kubectl delete apiservice {version}.{group}"
    )


def _group_of(group_version: str) -> str:
    group, _, _version = group_version.partition("/")
    return group


def manifest_path(kind: Resource, namespace: str, name: str) -> str:
    """Return ``objects/namespaces/NAMESPACE/GROUP/KIND/NAME.yaml`` or ``objects/cluster/…``."""
    scope = f"namespaces/{encode_component(namespace)}" if namespace else "cluster"
    return f"{OBJECTS_DIRECTORY}/{scope}/{kind_directory(kind)}/{encode_component(name)}.yaml"


def raw_path(kind: Resource) -> str:
    """Return the path of the JSON Lines file with a kind's unmodified objects."""
    return f"{RAW_DIRECTORY}/{kind_directory(kind)}.jsonl"


def kind_directory(kind: Resource) -> str:
    """Return a directory such as ``apps/deployments``. Scope and version are omitted, since they may change."""
    if kind.group == _CORE:
        # An aggregated API may have a group named "core". Encoding its first letter keeps it apart from the core group.
        group = "%63ore"
    else:
        group = encode_component(kind.group or _CORE)

    return f"{group}/{encode_component(kind.plural)}"


def encode_component(name: str) -> str:
    """Encode a name as a path component that is unique even on a case-insensitive file system.

    Every byte except ``a-z 0-9 . - _`` is percent-encoded. Long names are truncated and end with their SHA-256. The
    result is never empty, ``.`` or ``..``.
    """
    name_bytes = name.encode("utf-8", "surrogatepass")
    safe = _UNSAFE.sub(lambda match: b"%%%02x" % ord(match.group()), name_bytes).decode()

    if len(safe) > _MAX_COMPONENT_LENGTH:
        # Only truncated names contain a tilde.
        return f"{safe[:_TRUNCATED_LENGTH]}~{hashlib.sha256(name_bytes).hexdigest()}"
    return safe or "%"

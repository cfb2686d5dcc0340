"""List all objects of one kind at a single resource version, and spool them as archive entries."""

from __future__ import annotations

import hashlib
import json
import re
import tempfile
import threading
import zlib
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, Self

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from drkit.cluster.kube import fields
from drkit.cluster.manifests.restorable import skip_reason, strip_generated_fields
from drkit.common.errors import KubeExpired, KubeRefused, SourceFailed
from drkit.common.tar import TarEntry, TarWriter
from drkit.common.yaml_writer import dump_yaml

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.cluster.kube.api import KubeApi, Object, Resource


ATTEMPTS: Final = 3
"""How often to start a list whose continue token expires."""

SPOOL_MEMORY_BYTES: Final = 16 * 1024 * 1024
"""Beyond this compressed size, the spool moves to an anonymous file."""
_COMPRESSION_LEVEL: Final = 1
_NONCE_BYTES: Final = 12

OBJECTS_DIRECTORY: Final = "objects"
RAW_DIRECTORY: Final = "raw"
INDEX_FILE: Final = "index.json"
_CORE: Final = "core"
_MAX_COMPONENT_LENGTH: Final = 200
_TRUNCATED_LENGTH: Final = 120
_UNSAFE: Final = re.compile(rb"[^a-z0-9._-]|\A\.")


@dataclass(frozen=True)
class SpooledItem:
    """The location of an item in a spool, and its original size."""

    number: int
    offset: int
    stored_size: int
    size: int


class Spool:
    """A thread-safe temporary store, compressed and encrypted with a key that exists only in memory.

    A list can expire on its last page, so its objects wait here before they enter the archive.
    """

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(max_size=SPOOL_MEMORY_BYTES)  # noqa: SIM115 - closed by __exit__
        self._cipher = AESGCM(AESGCM.generate_key(256))
        self._lock = threading.Lock()
        self._end = 0
        self._records = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def put(self, content: bytes) -> SpooledItem:
        """Store bytes.

        Raises:
            OSError: the temporary directory is full.
        """
        compressed = zlib.compress(content, _COMPRESSION_LEVEL)
        with self._lock:
            number, self._records = self._records, self._records + 1
        # Each spool has its own key and each item its own number, so no nonce is reused.
        encrypted = self._cipher.encrypt(number.to_bytes(_NONCE_BYTES), compressed, None)
        with self._lock:
            self._file.seek(self._end)
            self._file.write(encrypted)
            record = SpooledItem(number, self._end, len(encrypted), len(content))
            self._end += len(encrypted)
        return record

    def get(self, record: SpooledItem) -> bytes:
        with self._lock:
            self._file.seek(record.offset)
            encrypted = self._file.read(record.stored_size)
        return zlib.decompress(self._cipher.decrypt(record.number.to_bytes(_NONCE_BYTES), encrypted, None))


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
    """Tar entries."""
    raw: list[SpooledItem] = field(default_factory=list)
    """Lines of JSON."""
    storage_versions: dict[str, str] = field(default_factory=dict)
    """For a list of CRDs: the version in which each one stores its objects, if it is served."""
    _digest: Any = field(default_factory=hashlib.sha256)
    _seen: set[str] = field(default_factory=set)

    @property
    def digest(self) -> str:
        """The hex SHA-256 of all paths and contents, in order."""
        return str(self._digest.hexdigest())

    def add(self, page: Object, spool: Spool) -> None:
        """Add one page of the list.

        Raises:
            KubeExpired: the page is inconsistent with earlier pages.
            KubeRefused: an item is invalid.
        """
        version = str(page["metadata"].get("resourceVersion") or "")
        if self.listed and version != self.resource_version:
            raise KubeExpired(HTTPStatus.GONE, f"the pages of {self.kind.path} have different resource versions")
        self.resource_version = version
        files: list[bytes] = []
        archive = TarWriter(files.append)
        objects = 0
        lines: list[bytes] = []
        for name, namespace, item in self._sort_items(page["items"]):
            type_meta = {"apiVersion": self.kind.api_version, "kind": self.kind.kind}
            obj = {**type_meta, **item, **type_meta}  # lists of built-in kinds omit these keys; put them first
            lines.append(_json_line(obj))
            if self.kind.plural == "customresourcedefinitions":
                self._record_storage_version(name, obj)
            if not skip_reason(obj, self.kind):
                archive.add(*self._manifest_entry(namespace, name, obj))
                objects += 1
        self.listed += len(lines)
        self.objects += objects
        if files:
            self.files.append(spool.put(b"".join(files)))
        if lines:
            self.raw.append(spool.put(b"".join(lines)))

    def _record_storage_version(self, name: str, definition: Object) -> None:
        for version in fields.items(definition, "spec", "versions"):
            if fields.at(version, "storage") and fields.at(version, "served"):
                self.storage_versions[name] = fields.text(version, "name")

    def _sort_items(self, items: list[Object]) -> list[tuple[str, str, Object]]:
        """Validate the items and sort them by etcd key, the order that most servers use already."""
        keyed: list[tuple[str, str, str, Object]] = []
        for item in items:
            metadata = item.get("metadata")
            name = metadata.get("name") if isinstance(metadata, dict) else None
            namespace = metadata.get("namespace", "") if isinstance(metadata, dict) else None
            if not isinstance(name, str) or not name or not isinstance(namespace, str):
                raise KubeRefused(0, f"the list {self.kind.path} contains an object without a name")
            key = f"{namespace}/{name}"
            if key in self._seen:
                raise KubeExpired(HTTPStatus.GONE, f"the list {self.kind.path} contains {key} twice")
            self._seen.add(key)
            keyed.append((key, name, namespace, item))
        keyed.sort(key=lambda row: row[0])
        return [row[1:] for row in keyed]

    def _manifest_entry(self, namespace: str, name: str, obj: Object) -> tuple[TarEntry, bytes]:
        path = manifest_path(self.kind, namespace, name)
        content = dump_yaml(strip_generated_fields(obj)).encode()
        self._digest.update(f"{path}\0{len(content)}\0".encode())
        self._digest.update(content)
        return TarEntry(path), content


def _json_line(obj: Object) -> bytes:
    text = json.dumps(obj, ensure_ascii=False, separators=(",", ":")) + "\n"
    try:
        return text.encode()
    except UnicodeEncodeError:  # a lone surrogate must be escaped
        return json.dumps(obj, separators=(",", ":")).encode() + b"\n"


def list_kind(api: KubeApi, kind: Resource, spool: Spool, check_canceled: Callable[[], None]) -> KindListing:
    """List all objects of a kind, restarting if the list expires.

    Args:
        check_canceled: called for each page; raises to stop the listing.

    Raises:
        SourceFailed: the kind cannot be listed.
    """
    for attempt in range(1, ATTEMPTS + 1):
        listing = KindListing(kind)
        try:
            for page in api.pages(kind.path):
                check_canceled()
                listing.add(page, spool)
        except KubeExpired:
            if attempt == ATTEMPTS:
                raise
        except (RecursionError, ValueError) as error:
            raise SourceFailed(f"cannot serialize an object in {kind.path}: {error}") from error
        else:
            return listing
    raise AssertionError  # the loop returns or raises


def encode_component(name: str) -> str:
    """Encode a name as a path component that is unique even on a case-insensitive file system.

    Every byte except ``a-z 0-9 . - _`` is percent-encoded. Long names are truncated and end with their SHA-256. The
    result is never empty, ``.`` or ``..``.
    """
    safe = _UNSAFE.sub(lambda match: b"%%%02x" % match[0][0], name.encode("utf-8", "surrogatepass")).decode()
    if len(safe) > _MAX_COMPONENT_LENGTH:
        # Only truncated names contain a tilde.
        return f"{safe[:_TRUNCATED_LENGTH]}~{hashlib.sha256(name.encode('utf-8', 'surrogatepass')).hexdigest()}"
    return safe or "%"


def kind_directory(kind: Resource) -> str:
    """Return a directory such as ``apps/deployments``. Scope and version are omitted, since they may change."""
    # An aggregated API may have a group named "core".
    group = "%63ore" if kind.group == _CORE else encode_component(kind.group or _CORE)
    return f"{group}/{encode_component(kind.plural)}"


def manifest_path(kind: Resource, namespace: str, name: str) -> str:
    """Return ``objects/namespaces/NAMESPACE/GROUP/KIND/NAME.yaml`` or ``objects/cluster/…``."""
    scope = f"namespaces/{encode_component(namespace)}" if namespace else "cluster"
    return f"{OBJECTS_DIRECTORY}/{scope}/{kind_directory(kind)}/{encode_component(name)}.yaml"


def raw_path(kind: Resource) -> str:
    """Return the path of the JSON Lines file with a kind's unmodified objects."""
    return f"{RAW_DIRECTORY}/{kind_directory(kind)}.jsonl"

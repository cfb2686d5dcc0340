"""List all objects of one kind at a single resource version, and spool them as archive entries."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from drkit.archive import Entry, Writer
from drkit.errors import KubeExpired, KubeRefused, SourceFailed
from drkit.manifests import paths
from drkit.manifests.emit import emit
from drkit.manifests.skip import reason
from drkit.manifests.strip import strip

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.cluster.kube import Api, Object, Resource
    from drkit.manifests.spool import Record, Spool

ATTEMPTS: Final = 3
"""How often to start a list whose continue token expires."""
_GONE: Final = 410


@dataclass
class Listing:
    """All objects of one kind, stored in a spool."""

    kind: Resource
    resource_version: str = ""
    listed: int = 0
    """The number of objects in the cluster."""
    objects: int = 0
    """The number of restorable objects."""
    files: list[Record] = field(default_factory=list)
    """Tar entries."""
    raw: list[Record] = field(default_factory=list)
    """Lines of JSON."""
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
            raise KubeExpired(_GONE, f"the pages of {self.kind.path} have different resource versions")
        self.resource_version = version
        files: list[bytes] = []
        archive = Writer(files.append)
        objects = 0
        lines: list[bytes] = []
        for name, namespace, item in self._in_order(page["items"]):
            type_meta = {"apiVersion": self.kind.api_version, "kind": self.kind.kind}
            obj = {**type_meta, **item, **type_meta}  # lists of built-in kinds omit these keys; put them first
            lines.append(_line(obj))
            if not reason(obj, self.kind):
                archive.add(*self._file(namespace, name, obj))
                objects += 1
        self.listed += len(lines)
        self.objects += objects
        if files:
            self.files.append(spool.put(b"".join(files)))
        if lines:
            self.raw.append(spool.put(b"".join(lines)))

    def _in_order(self, items: list[Object]) -> list[tuple[str, str, Object]]:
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
                raise KubeExpired(_GONE, f"the list {self.kind.path} contains {key} twice")
            self._seen.add(key)
            keyed.append((key, name, namespace, item))
        keyed.sort(key=lambda row: row[0])
        return [row[1:] for row in keyed]

    def _file(self, namespace: str, name: str, obj: Object) -> tuple[Entry, bytes]:
        path = paths.of_object(self.kind, namespace, name)
        content = emit(strip(obj)).encode()
        self._digest.update(f"{path}\0{len(content)}\0".encode())
        self._digest.update(content)
        return Entry(path), content


def _line(obj: Object) -> bytes:
    text = json.dumps(obj, ensure_ascii=False, separators=(",", ":")) + "\n"
    try:
        return text.encode()
    except UnicodeEncodeError:  # a lone surrogate must be escaped
        return json.dumps(obj, separators=(",", ":")).encode() + b"\n"


def read(api: Api, kind: Resource, spool: Spool, go_on: Callable[[], None]) -> Listing:
    """List all objects of a kind, restarting if the list expires.

    Args:
        check_canceled: called for each page; raises to stop the listing.

    Raises:
        SourceFailed: the kind cannot be listed.
    """
    for attempt in range(1, ATTEMPTS + 1):
        listing = Listing(kind)
        try:
            for page in api.pages(kind.path):
                go_on()
                listing.add(page, spool)
        except KubeExpired:
            if attempt == ATTEMPTS:
                raise
        except (RecursionError, ValueError) as error:
            raise SourceFailed(f"cannot serialize an object in {kind.path}: {error}") from error
        else:
            return listing
    raise AssertionError  # the loop returns or raises

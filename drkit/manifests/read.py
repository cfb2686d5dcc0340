"""Read a manifest export from an untrusted stream, or extract it into a directory.

The content is verified against the signed descriptor only at the end of the stream. Callers must be able to undo
anything they do before that.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.archive import Kind, entries
from drkit.cluster.kube import Resource
from drkit.errors import VerificationFailed
from drkit.manifests import paths
from drkit.manifests.export import FORMAT
from drkit.manifests.skip import reason
from drkit.manifests.strip import strip

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from drkit.archive import Content
    from drkit.cluster.kube import Object

LARGEST_OBJECT: Final = 64 * 1024 * 1024
"""The API server accepts 1.5 MB, which can grow several times when escaped as YAML."""
_PIECE: Final = 256 * 1024
_LONGEST_PART: Final = 255
_CLUSTER_PARTS: Final = 5
_NAMESPACED_PARTS: Final = 6


def kinds(details: Mapping[str, Any]) -> dict[str, Resource]:
    """Return the kinds in an export, by directory.

    Raises:
        VerificationFailed: the details are malformed or have an unsupported format.
    """
    if details.get("format") != FORMAT:
        raise VerificationFailed(
            f"the manifest export has format {details.get('format')!r}; this version reads {FORMAT}"
        )
    try:
        return {path: _resource(entry) for path, entry in details["kinds"].items()}
    except (KeyError, TypeError, AttributeError) as error:
        raise VerificationFailed("the details of the manifest export are malformed") from error


def _resource(each: Mapping[str, Any]) -> Resource:
    return Resource(
        each["group"], each["version"], each["plural"], each["kind"], each["namespaced"], frozenset(each["verbs"])
    )


def files(read: Callable[[int], bytes], details: Mapping[str, Any]) -> Iterator[tuple[str, Iterator[bytes]]]:
    """Yield the path and content chunks of each file. Consume the chunks before advancing.

    Raises:
        VerificationFailed: the archive does not match the descriptor's ``details``.
    """
    verifier = _Check(details)
    for path, content in _walk(read):
        if path.startswith(f"{paths.OBJECTS}/"):
            data = content.whole(LARGEST_OBJECT)
            verifier.file(path, data)
            yield path, iter((data,))
        elif path == paths.INDEX:
            data = content.whole(LARGEST_OBJECT)
            verifier.index(data)
            yield path, iter((data,))
        else:
            yield path, verifier.counted(verifier.raw(path), content)
    verifier.end()


def objects(read: Callable[[int], bytes], details: Mapping[str, Any]) -> Iterator[tuple[Resource, Object]]:
    """Yield each unmodified object with its kind. Raises the same errors as ``read_export_files``."""
    verifier = _Check(details)
    for path, content in _walk(read):
        if path.startswith(f"{paths.OBJECTS}/"):
            verifier.file(path, content.whole(LARGEST_OBJECT))
        elif path == paths.INDEX:
            verifier.index(content.whole(LARGEST_OBJECT))
        else:
            kind = verifier.raw(path)
            for line in _lines(content):
                yield verifier.kinds[kind], verifier.line(kind, line)
    verifier.end()


@dataclass(frozen=True)
class _Source:
    read: Callable[[int], bytes]


def _walk(read: Callable[[int], bytes]) -> Iterator[tuple[str, Content]]:
    """Yield the regular files, and reject any entry that drkit would not have written."""
    for entry, content in entries(_Source(read)):
        parts = entry.name.split("/")
        if entry.kind is not Kind.FILE or not entry.name.isascii() or max(map(len, parts)) > _LONGEST_PART:
            raise _refused(entry.name)
        yield entry.name, content


def _pieces(content: Content) -> Iterator[bytes]:
    return iter(lambda: content.read(_PIECE), b"")


def _lines(content: Content) -> Iterator[bytes]:
    rest = b""
    for chunk in _pieces(content):
        *complete, rest = (rest + chunk).split(b"\n")
        yield from complete
        if len(rest) > LARGEST_OBJECT:
            raise VerificationFailed(f"the manifest export has a line of more than {LARGEST_OBJECT} bytes")
    if rest:
        yield rest


def wished(found: Iterable[tuple[Resource, Object]]) -> Iterator[tuple[Resource, Object]]:
    """Yield the objects that a restore applies, without cluster-generated fields."""
    for kind, obj in found:
        if not reason(obj, kind):
            yield kind, strip(obj)


class _Check:
    """Compares an archive with the descriptor's details."""

    def __init__(self, details: Mapping[str, Any]) -> None:
        self.kinds = kinds(details)
        self._details = details
        self._digests = {path: hashlib.sha256() for path in self.kinds}
        self._files = dict.fromkeys(self.kinds, 0)
        self._lines = dict.fromkeys(self.kinds, 0)
        self._indexed = False

    def file(self, path: str, content: bytes) -> None:
        parts = path.split("/")
        scope = {_CLUSTER_PARTS: "cluster", _NAMESPACED_PARTS: "namespaces"}.get(len(parts))
        kind = "/".join(parts[-3:-1])
        if parts[1] != scope or kind not in self.kinds:
            raise _refused(path)
        self._files[kind] += 1
        self._digests[kind].update(f"{path}\0{len(content)}\0".encode())
        self._digests[kind].update(content)

    def raw(self, path: str) -> str:
        kind = path.removeprefix(f"{paths.RAW}/").removesuffix(".jsonl")
        if kind not in self.kinds or path != f"{paths.RAW}/{kind}.jsonl":
            raise _refused(path)
        return kind

    def counted(self, kind: str, content: Content) -> Iterator[bytes]:
        for chunk in _pieces(content):
            self._lines[kind] += chunk.count(b"\n")
            yield chunk

    def line(self, kind: str, line: bytes) -> Object:
        self._lines[kind] += 1
        try:
            obj = json.loads(line)
        except (ValueError, RecursionError):
            obj = None
        if not isinstance(obj, dict):
            raise VerificationFailed(f"the manifest export has a line that is not an object: {kind}")
        return obj

    def index(self, content: bytes) -> None:
        try:
            self._indexed = json.loads(content) == self._details
        except (ValueError, RecursionError):
            self._indexed = False

    def end(self) -> None:
        for kind, expected in self._details["kinds"].items():
            actual = self._files[kind], self._digests[kind].hexdigest(), self._lines[kind]
            if actual != (expected["objects"], expected["digest"], expected["listed"]) or not self._indexed:
                raise VerificationFailed(
                    f"the manifests of {kind} do not match the descriptor",
                    "choose another recovery point (drkit points) and check the vault: drkit verify",
                )


def _refused(path: str) -> VerificationFailed:
    return VerificationFailed(f"the manifest export contains an unexpected entry: {path!r}")

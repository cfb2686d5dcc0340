"""The archive of the saved images: an OCI image layout (github.com/opencontainers/image-spec) with each blob once."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator
from functools import partial
from typing import Any

from drkit.cluster.kube import fields
from drkit.common.errors import VerificationFailed
from drkit.common.streams import Write
from drkit.common.tar import TarEntry, TarInput, TarWriter, read_tar
from drkit.sources.images.containerd import ImageContent, NodeImages

_INDEX = "index.json"
_LAYOUT = "oci-layout"
_BLOBS = "blobs/"
_NAME = "io.containerd.image.name"
_BLOCK_BYTES = 256 * 1024
_MAX_INDEX_BYTES = 64 * 1024 * 1024


class ImageArchiveWriter:
    """Streams images from nodes into one archive."""

    def __init__(self, write: Write) -> None:
        self._write = write
        self._tar = TarWriter(write)
        self._written: set[str] = set()
        self._manifests: list[dict[str, Any]] = []
        self._tar.add(TarEntry(_LAYOUT), b'{"imageLayoutVersion":"1.0.0"}')

    def add(self, name: str, architecture: str, content: ImageContent, node: NodeImages) -> None:
        """Add an image under its name, and under the name with a digest that a pull has given it on the node.

        Raises:
            SourceFailed: a blob could not be read. The archive cannot be continued.
        """
        for digest, document in content.documents.items():
            if self._is_new(digest):
                self._tar.add(_blob_entry(digest), document)
        for digest, size in content.sizes.items():
            if self._is_new(digest):
                self._tar.begin(_blob_entry(digest), size)
                node.copy_blob(digest, size, self._write)
                self._tar.end(size)
        image = node.images[name]
        root = {"mediaType": image.media_type, "digest": image.digest, "size": len(content.documents[image.digest])}
        for alias in sorted({name, f"{name.rpartition(':')[0]}@{image.digest}"} & node.images.keys()):
            platform = {"os": "linux", "architecture": architecture}
            self._manifests.append({**root, "platform": platform, "annotations": {_NAME: alias}})

    def close(self) -> None:
        self._tar.add(TarEntry(_INDEX), _format_index(self._manifests))
        self._tar.close()

    def _is_new(self, digest: str) -> bool:
        is_new = digest not in self._written
        self._written.add(digest)
        return is_new


def _blob_entry(digest: str) -> TarEntry:
    return TarEntry(_BLOBS + digest.replace(":", "/"))


def _format_index(manifests: list[dict[str, Any]]) -> bytes:
    return json.dumps({"schemaVersion": 2, "manifests": manifests}).encode()


def list_archived_images(archive: TarInput) -> set[str]:
    """Read an archive to its end, and return the names of its images.

    Raises:
        VerificationFailed: a blob does not have its digest, or the manifest of an image is missing.
    """
    digests = set()
    manifests = []
    for entry, content in read_tar(archive):
        if entry.name == _INDEX:
            manifests = fields.items(json.loads(content.read_all(_MAX_INDEX_BYTES)), "manifests")
        elif entry.name.startswith(_BLOBS):
            checksum = hashlib.sha256()
            while block := content.read(_BLOCK_BYTES):
                checksum.update(block)
            digest = f"sha256:{checksum.hexdigest()}"
            if entry.name != _blob_entry(digest).name:
                raise VerificationFailed(f"the image layer {entry.name} has the digest {digest}")
            digests.add(digest)
    if missing := [manifest["annotations"][_NAME] for manifest in manifests if manifest["digest"] not in digests]:
        raise VerificationFailed(f"the manifest of the image {missing[0]} is missing")
    return {manifest["annotations"][_NAME] for manifest in manifests}


def select_images(archive: TarInput, architecture: str, *, without: Collection[str] = ()) -> Iterator[bytes]:
    """Yield an archive of the same size whose index has only the images that a node needs.

    Args:
        architecture: the node's. containerd would refuse an archive with an image that it cannot unpack.
        without: the names that the node has already. A tag there may be newer than the backup.
    """
    blocks: list[bytes] = []
    writer = TarWriter(blocks.append)
    index = b""
    for entry, content in read_tar(archive):
        if entry.name == _INDEX:
            index = content.read_all(_MAX_INDEX_BYTES)
        elif entry.name == _LAYOUT or entry.name.startswith(_BLOBS):
            writer.begin(entry, entry.size)
            yield blocks.pop()
            yield from iter(partial(content.read, _BLOCK_BYTES), b"")
            writer.end(entry.size)
            yield blocks.pop()
    # Only now has the archive's checksum been verified. Without an index, containerd imports nothing.
    own = (
        manifest for manifest in json.loads(index)["manifests"] if manifest["platform"]["architecture"] == architecture
    )
    needed = [manifest for manifest in own if manifest["annotations"][_NAME] not in without]
    writer.add(TarEntry(_INDEX), _format_index(needed).ljust(len(index)))
    writer.close()
    yield from blocks

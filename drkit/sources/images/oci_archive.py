"""The archive of the saved images: an OCI image layout (github.com/opencontainers/image-spec) with each blob once.

A backup writes it with ``ImageArchiveWriter``, a verification reads it with ``list_archived_images``, and a restore
sends it to each node through ``select_images``.

It is a tar with these entries, in this order::

    oci-layout          the version of the layout
    blobs/sha256/…      indexes, manifests, configurations and layers, each named by its digest
    index.json          the name, architecture and digest of each image
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator
from functools import partial
from typing import Any

from drkit.cluster.kube import fields
from drkit.common.errors import VerificationFailed
from drkit.common.streams import Write
from drkit.common.tar import EntryReader, TarEntry, TarInput, TarWriter, read_tar
from drkit.sources.images.containerd import ImageContent, NodeImages

_INDEX = "index.json"
_LAYOUT = "oci-layout"
_BLOBS = "blobs/"
_NAME_ANNOTATION = "io.containerd.image.name"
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
        """Add an image as ``REPOSITORY:TAG``, and also as ``REPOSITORY@DIGEST`` if the node lists it under that name.

        Raises:
            SourceFailed: a blob could not be read. The archive cannot be continued.
        """
        self._write_blobs(content, node)

        image = node.images[name]
        repository, _, _tag = name.rpartition(":")
        aliases = {name, f"{repository}@{image.digest}"} & node.images.keys()

        for alias in sorted(aliases):
            manifest = {
                "mediaType": image.media_type,
                "digest": image.digest,
                "size": len(content.documents[image.digest]),
                "platform": {"os": "linux", "architecture": architecture},
                "annotations": {_NAME_ANNOTATION: alias},
            }
            self._manifests.append(manifest)

    def close(self) -> None:
        """Write the index, and end the archive."""
        self._tar.add(TarEntry(_INDEX), _format_index(self._manifests))
        self._tar.close()

    def _write_blobs(self, content: ImageContent, node: NodeImages) -> None:
        for digest, document in content.documents.items():
            if digest not in self._written:
                self._written.add(digest)
                self._tar.add(_blob_entry(digest), document)

        for digest, size in content.sizes.items():
            if digest not in self._written:
                self._written.add(digest)
                self._tar.begin(_blob_entry(digest), size)
                node.copy_blob(digest, size, self._write)
                self._tar.end(size)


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
            digests.add(_verified_digest(entry, content))

    for manifest in manifests:
        if manifest["digest"] not in digests:
            raise VerificationFailed(f"the manifest of the image {_image_name(manifest)} is missing")

    return {_image_name(manifest) for manifest in manifests}


def _verified_digest(blob: TarEntry, content: EntryReader) -> str:
    checksum = hashlib.sha256()
    while block := content.read(_BLOCK_BYTES):
        checksum.update(block)

    digest = f"sha256:{checksum.hexdigest()}"
    if blob.name != _blob_entry(digest).name:
        raise VerificationFailed(f"the image layer {blob.name} has the digest {digest}")

    return digest


def _image_name(manifest: dict[str, Any]) -> str:
    return str(manifest["annotations"][_NAME_ANNOTATION])


def select_images(archive: TarInput, architecture: str, *, without: Collection[str] = ()) -> Iterator[bytes]:
    """Yield an archive of the same size whose index has only the images that a node needs.

    All blobs stay, and the index is padded with spaces. So the receiver can check the size that the backup recorded.

    Args:
        architecture: the node's. containerd would refuse an archive with an image that it cannot unpack.
        without: the names that the node has already. A tag there may be newer than the backup.
    """
    # The writer only produces each entry's header and padding. The content passes through without being collected.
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

    needed = [
        manifest
        for manifest in json.loads(index)["manifests"]
        if manifest["platform"]["architecture"] == architecture and _image_name(manifest) not in without
    ]
    padded_index = _format_index(needed).ljust(len(index))

    # Without the index, containerd imports nothing. So it is sent only after all input has been read: the reader that
    # a restore passes as `archive` verifies the checksum at the end.
    writer.add(TarEntry(_INDEX), padded_index)
    writer.close()
    yield from blocks

"""The images in a node's containerd, read blob by blob with ``k3s ctr``.

A backup copies the blobs into its archive. A restore only lists the images, to see which ones a node is missing.

An image is a tree of *blobs*, each named by its SHA-256 digest. An index lists a manifest for each platform, and a
manifest lists a configuration and the layers. Indexes and manifests are small JSON *documents*.

The owner of a namespace chooses the content of an image, so its documents are untrusted.
"""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.streams import PipeReader, Write

DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
_CTR = ("k3s", "ctr")
_COMMAND_SECONDS = 300.0
_BLOCK_BYTES = 256 * 1024
_MAX_DOCUMENTS = 32
"""Limits the work that a hostile index can cause. Further documents of an image are left out without an error."""
_MAX_DOCUMENT_BYTES = 4 * 1024 * 1024
"""The limit of the OCI distribution specification for a manifest."""
_MIN_COLUMNS = 4
"""``ctr images list`` prints name, media type and digest first, and the labels last."""
_PINNED = "io.cri-containerd.pinned=pinned"


@dataclass(frozen=True, kw_only=True)
class ListedImage:
    """What a name refers to. containerd pins the image of the pods' sandboxes, which no pod names."""

    media_type: str
    digest: str
    is_pinned: bool


@dataclass(frozen=True)
class ImageContent:
    """The blobs of an image by digest: its indexes and manifests, and the sizes of its configurations and layers."""

    documents: dict[str, bytes]
    sizes: dict[str, int]


class NodeImages:
    """The images of one node. All methods raise ``SourceFailed``. Lists are read once."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._sizes: dict[str, int] = {}

    @cached_property
    def images(self) -> dict[str, ListedImage]:
        """The images by name."""
        table = self._run(*_CTR, "images", "list").decode(errors="replace")

        images = {}
        for line in table.splitlines():
            columns = line.split()
            if len(columns) < _MIN_COLUMNS:
                continue

            name, media_type, digest, *_, labels = columns
            if DIGEST.fullmatch(digest):  # not the heading
                images[name] = ListedImage(media_type=media_type, digest=digest, is_pinned=_PINNED in labels.split(","))

        return images

    @cached_property
    def _blobs(self) -> set[str]:
        """The digests of all blobs that the node has."""
        listing = self._run(*_CTR, "content", "list", "--quiet").decode(errors="replace")
        return set(DIGEST.findall(listing))

    def find_content(self, name: str) -> ImageContent:
        """Return the blobs that the node has of an image, such as ``docker.io/library/nginx:latest``.

        An index may list many platforms, but a node has only the manifests and layers of its own.
        """
        if name not in self.images:
            raise SourceFailed(f"{self.node.name} no longer has it")

        root_digest = self.images[name].digest
        _, _, digest_in_name = name.partition("@")
        if digest_in_name and digest_in_name != root_digest:
            raise SourceFailed(f"{self.node.name} has another image under this digest")

        content = self._walk_documents(root_digest)
        if not content.sizes:
            raise SourceFailed(f"{self.node.name} has only its unpacked layers (containerd: discard_unpacked_layers)")

        return content

    def _walk_documents(self, root_digest: str) -> ImageContent:
        content = ImageContent(documents={}, sizes={})
        pending = [root_digest]

        while pending and len(content.documents) < _MAX_DOCUMENTS:
            digest = pending.pop()
            if digest not in self._blobs or digest in content.documents:
                continue

            content.documents[digest] = self._read_document(digest)
            document = _parse(content.documents[digest])

            pending += [fields.text(child, "digest") for child in fields.items(document, "manifests")]
            content.sizes.update(self._measure_manifest(document))

        return content

    def _measure_manifest(self, manifest: Any) -> dict[str, int]:
        """Return the sizes of a manifest's configuration and layers; empty unless the node has all of them."""
        blobs = [fields.at(manifest, "config"), *fields.items(manifest, "layers")]
        digests = sorted({fields.text(blob, "digest") for blob in blobs if blob})
        if not self._blobs.issuperset(digests):
            return {}

        return {digest: self._measure(digest) for digest in digests}

    def copy_blob(self, digest: str, size: int, write: Write) -> None:
        """Pass a blob to ``write``, and fail unless it has this size and digest."""
        checksum = hashlib.sha256()
        received = 0

        with self.node.open([*_CTR, "content", "get", digest]) as output:
            reader = PipeReader(output.fileno())
            while block := reader.read(_BLOCK_BYTES):
                checksum.update(block)
                received += len(block)
                write(block)
                if received > size:
                    break

            # After too many bytes the command may still be writing, so its exit is not awaited.
            if received <= size:
                output.finish()

        if received != size or f"sha256:{checksum.hexdigest()}" != digest:
            raise SourceFailed(
                f"{self.node.name}: the image layer {digest} is damaged",
                "pull its image again on that node, or leave the image out with images.skip",
            )

    def _measure(self, digest: str) -> int:
        """Count the bytes: a manifest may state a wrong size, which would break the archive of all images."""
        if digest not in self._sizes:
            self._sizes[digest] = int(self._run("sh", "-c", '"$@" | wc -c', "sh", *_CTR, "content", "get", digest))

        return self._sizes[digest]

    def _read_document(self, digest: str) -> bytes:
        content = self._run(*_CTR, "content", "get", digest)
        if len(content) > _MAX_DOCUMENT_BYTES or f"sha256:{hashlib.sha256(content).hexdigest()}" != digest:
            raise SourceFailed(f"{self.node.name}: the manifest {digest} is damaged or too large")
        return content

    def _run(self, *argv: str) -> bytes:
        try:
            result = self.node.run(argv, deadline=_COMMAND_SECONDS)
        except process.DeadlineExceeded as error:
            raise SourceFailed(str(error)) from error

        if result.status != 0:
            raise SourceFailed(
                f"{self.node.name}: containerd does not answer: {process.tail(result.stderr)}", transient=True
            )

        return result.stdout


def _parse(document: bytes) -> Any:
    """Return None for invalid JSON. ``fields`` then finds no blobs in the document."""
    try:
        return json.loads(document)
    except (ValueError, RecursionError):
        return None

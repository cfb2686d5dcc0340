"""Container images in the format of the OCI image specification, as a registry and containerd store them."""

from __future__ import annotations

import gzip
import hashlib
import json
import platform
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from drkit.common.tar import TarEntry, TarWriter
from drkit_lab.image_recipes import oci_architecture

ARCHITECTURE = oci_architecture(platform.machine())
OTHER_ARCHITECTURE = "s390x"
_TYPE = "application/vnd.oci.image"
Descriptor = dict[str, Any]


class ImageBlobs:
    """The blobs of some images by digest, and their media types."""

    def __init__(self) -> None:
        self.contents: dict[str, bytes] = {}
        self.types: dict[str, str] = {}

    def add(self, kind: str, content: bytes) -> Descriptor:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        self.contents[digest] = content
        self.types[digest] = f"{_TYPE}.{kind}"
        return {"mediaType": self.types[digest], "digest": digest, "size": len(content)}

    def add_document(self, kind: str, **content: object) -> Descriptor:
        document = {"schemaVersion": 2, "mediaType": f"{_TYPE}.{kind}.v1+json", **content}
        return self.add(f"{kind}.v1+json", json.dumps(document).encode())

    def add_image(self, *layers: Mapping[str, bytes], architecture: str = ARCHITECTURE) -> Descriptor:
        """Add an image with these files in each layer, and return the descriptor of its manifest."""
        archives = [_pack(files) for files in layers]
        rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(tar).hexdigest()}" for tar in archives]}
        system = {"architecture": architecture, "os": "linux"}
        config = self.add("config.v1+json", json.dumps({**system, "config": {}, "rootfs": rootfs}).encode())
        packed = [self.add("layer.v1.tar+gzip", gzip.compress(tar, 1, mtime=0)) for tar in archives]
        return {**self.add_document("manifest", config=config, layers=packed), "platform": system}


def _pack(files: Mapping[str, bytes]) -> bytes:
    blocks: list[bytes] = []
    writer = TarWriter(blocks.append)
    for name, content in files.items():
        writer.add(TarEntry(name, mode=0o755), content)
    writer.close()
    return b"".join(blocks)


_CTR = """#!/bin/sh
# A stand-in for k3s ctr. tests/e2e/lose_cluster/test_lost_registry.py runs the same commands against containerd.
cd "${0%/*}/containerd" || exit 1
case "$1 $2 $3" in
    --version*) echo k3s version v1.34.4+k3s1 ;;
    'ctr images list') cat images ;;
    'ctr content list') ls blobs ;;
    'ctr content get') echo "$4" >>read && cat "blobs/$4" ;;
    *) exit 1 ;;
esac
"""


def write_containerd(directory: Path, blobs: ImageBlobs, images: Mapping[str, Descriptor], pinned: str = "") -> Path:
    """Write a program ``k3s`` that has these images by name, and return the directory of its state."""
    state = directory / "containerd"
    (state / "blobs").mkdir(parents=True)
    (directory / "k3s").write_text(_CTR)
    (directory / "k3s").chmod(0o755)
    for digest, content in blobs.contents.items():
        (state / "blobs" / digest).write_bytes(content)

    rows = ["REF TYPE DIGEST SIZE PLATFORMS LABELS"]
    for name, image in images.items():
        labels = "io.cri-containerd.image=managed"
        if name == pinned:
            labels += ",io.cri-containerd.pinned=pinned"
        rows.append(f"{name} {image['mediaType']} {image['digest']} 1.0 KiB linux/amd64 {labels}")
    (state / "images").write_text("\n".join(rows) + "\n")
    return state


def running_pod(
    node: str, image: str, digest: str, created: str = "2026-01-01T00:00:00Z", **container: str
) -> Descriptor:
    return {
        "metadata": {"namespace": "shop", "name": f"{node}-{digest[-8:]}-{len(image)}", "creationTimestamp": created},
        "spec": {"nodeName": node, "containers": [{"name": "app", "image": image, **container}]},
        "status": {"phase": "Running", "containerStatuses": [{"name": "app", "imageID": f"anything@{digest}"}]},
    }

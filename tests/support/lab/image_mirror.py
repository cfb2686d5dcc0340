"""A read-only container registry on loopback that serves local images under other names.

It implements the pull workflow of the OCI distribution specification. Layers stay uncompressed: pushing a node's
programs to a full registry would spend a minute in gzip.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import socket
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import IO, Any

from docker import DockerClient
from docker.errors import ImageNotFound

from drkit_lab.releases import PublishedImage

_TYPE = "application/vnd.oci.image"


class Mirror(ThreadingHTTPServer):
    """The server. ``files`` maps request paths to content; ``requests`` lists the paths that were requested."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.files: dict[str, Path] = {}
        self.requests: list[str] = []
        self.references: list[str] = []
        self._directory = directory
        self.add_file("/v2/", b"{}")

    def add_file(self, path: str, content: bytes) -> None:
        """Serve ``content`` at ``path``."""
        self.files[path] = self._directory / hashlib.sha256(content).hexdigest()
        self.files[path].write_bytes(content)

    def add_image(self, release: PublishedImage, image: str) -> None:
        """Serve an image of the Docker engine as the release."""
        saved = self._directory / "saved.tar"
        subprocess.run(["docker", "save", "--output", str(saved), image], check=True)
        self.add_archive(release, saved)
        saved.unlink()

    def add_archive(self, release: PublishedImage, saved: Path) -> None:
        """Serve an archive in the format of ``docker save`` as the release."""
        prefix = f"/v2/{release.repository}"

        def add_blob(name: str, kind: str) -> dict[str, Any]:
            content = _member(archive, name).read()
            digest = _digest(content)
            self.add_file(f"{prefix}/blobs/{digest}", content)
            return {"mediaType": f"{_TYPE}.{kind}", "digest": digest, "size": len(content)}

        with tarfile.open(saved) as archive:
            (listed,) = json.load(_member(archive, "manifest.json"))
            config = add_blob(listed["Config"], "config.v1+json")
            layers = [add_blob(layer, "layer.v1.tar") for layer in listed["Layers"]]
        manifest = json.dumps({"schemaVersion": 2, "config": config, "layers": layers}).encode()
        for version in (release.tag, _digest(manifest)):
            self.add_file(f"{prefix}/manifests/{version}", manifest)
        self.references.append(release.reference(self.address))


def _member(archive: tarfile.TarFile, name: str) -> IO[bytes]:
    file = archive.extractfile(name)
    assert file is not None
    return file


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


class _Handler(BaseHTTPRequestHandler):
    server: Mirror

    def handle(self) -> None:
        # Docker tries TLS first, and would wait for its timeout if the handshake happened to contain no newline.
        if self.request.recv(1, socket.MSG_PEEK).isalpha():
            super().handle()

    def do_HEAD(self) -> None:
        self.server.requests.append(self.path)
        file = self.server.files.get(self.path)
        self.send_response(200 if file else 404)
        if file:
            self.send_header("Content-Type", f"{_TYPE}.manifest.v1+json")
            self.send_header("Content-Length", str(file.stat().st_size))
            self.send_header("Docker-Content-Digest", f"sha256:{file.name}")
        self.end_headers()

    def do_GET(self) -> None:
        self.do_HEAD()
        if self.path in self.server.files:
            with self.server.files[self.path].open("rb") as file:
                shutil.copyfileobj(file, self.wfile)


@contextmanager
def serving(engine: DockerClient, directory: Path) -> Iterator[Mirror]:
    """Run a mirror; afterwards remove its files and the images that were pulled from it."""
    directory.mkdir()
    with Mirror(directory) as mirror:
        threading.Thread(target=mirror.serve_forever, daemon=True).start()
        try:
            yield mirror
        finally:
            mirror.shutdown()
            shutil.rmtree(directory)
            for reference in mirror.references:
                with suppress(ImageNotFound):
                    engine.images.remove(reference)

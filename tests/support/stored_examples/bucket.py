"""A read-only stand-in for S3. A copy names its objects by version id, which no real server lets a client choose."""

from __future__ import annotations

import base64
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.etree import ElementTree as ET

from tests.support.stored_examples.contents import StoredObject

_BUCKET = "/example"


class _Server(ThreadingHTTPServer):
    objects: Sequence[StoredObject]


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))

        if "versions" in query:
            self._answer(HTTPStatus.OK, self._list_versions(query["prefix"]))
            return

        for item in self.server.objects:
            if unquote(url.path) == f"{_BUCKET}/{item['key']}" and query == {"versionId": item["version"]}:
                self._answer(HTTPStatus.OK, base64.b64decode(item["base64"]))
                return

        self._answer(HTTPStatus.NOT_FOUND, b"<Error><Code>NoSuchVersion</Code></Error>")

    def _list_versions(self, prefix: str) -> bytes:
        listing = ET.Element("ListVersionsResult")
        for item in self.server.objects:
            if not item["key"].startswith(prefix):
                continue

            version = ET.SubElement(listing, "Version")
            ET.SubElement(version, "Key").text = item["key"]
            ET.SubElement(version, "VersionId").text = item["version"]
            ET.SubElement(version, "LastModified").text = item["modified"]
            ET.SubElement(version, "Size").text = str(len(base64.b64decode(item["base64"])))

        return ET.tostring(listing, encoding="unicode").encode()

    def _answer(self, status: HTTPStatus, body: bytes) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def serve_bucket(objects: Sequence[StoredObject]) -> Iterator[str]:
    """Yield the URL of a bucket with these objects."""
    with _Server(("127.0.0.1", 0), _Handler) as server:
        server.objects = objects
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()

        try:
            yield f"http://127.0.0.1:{server.server_port}{_BUCKET}"
        finally:
            server.shutdown()

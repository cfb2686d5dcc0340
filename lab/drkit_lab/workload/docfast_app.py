"""The lab's sample application, which stores documents in PostgreSQL through PgBouncer.

This file runs on its own in the lab's pods, so it must not import drkit.

- ``GET /health`` queries the database.
- ``POST /documents`` stores the body under the header ``Key`` and returns 201 after the commit.
- ``GET /documents/<key>`` returns a document.
"""

from __future__ import annotations

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote

import psycopg

PORT = 8080
TITLE = os.environ["TITLE"]
_STATEMENT_MILLISECONDS = 4000
_MAX_BODY_BYTES = 1024 * 1024

# A failed node never responds, so bound every wait.
DSN = f"{os.environ['DATABASE_URI']}?connect_timeout=3&tcp_user_timeout=5000&keepalives_idle=3&keepalives_interval=2"


def query(statement: str, values: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    """Run a statement in a new connection and transaction, and return its rows."""
    # No prepared statements: PgBouncer may use another server connection for the next transaction.
    with psycopg.connect(DSN, prepare_threshold=None) as connection:
        connection.execute(f"set local statement_timeout = {_STATEMENT_MILLISECONDS}")
        return connection.execute(statement, values).fetchall()


class DocumentHandler(BaseHTTPRequestHandler):
    """The application's request handler."""

    server_version = "docfast-of-drkits-lab"
    protocol_version = "HTTP/1.1"
    timeout = 10

    def do_GET(self) -> None:
        """Serve the health check, the front page or a document."""
        if self.path == "/health":
            self._send_result("select 'ok'")
        elif self.path.startswith("/documents/"):
            key = unquote(self.path.removeprefix("/documents/"))
            self._send_result("select body from web_document where key = %s", (key,))
        elif self.path == "/":
            self._send(200, f"{TITLE}\n")
        else:
            self._send(404, "page not found\n")

    def do_POST(self) -> None:
        """Store a document."""
        size = int(self.headers.get("Content-Length", "0"))
        key = self.headers.get("Key", "")

        if self.path != "/documents" or not key or size > _MAX_BODY_BYTES:
            # On an open connection, the unread body would be taken for the next request.
            self.close_connection = True
            self._send(400, "expected POST /documents with a Key header and at most 1 MiB\n")
            return

        body = self.rfile.read(size).decode(errors="replace")
        statement = "insert into web_document (key, body) values (%s, %s) returning key"
        self._send_result(statement, (key, body), status=201)

    def _send_result(self, statement: str, values: tuple[str, ...] = (), status: int = 200) -> None:
        """Run a statement that returns one column, and respond with its first value."""
        try:
            rows = query(statement, values)
        except psycopg.Error as error:
            self._send(503, json.dumps({"database": str(error).strip()}) + "\n")
            return

        if rows:
            (text,) = rows[0]
            self._send(status, f"{text}\n")
        else:
            self._send(404, "document not found\n")

    def _send(self, status: int, text: str) -> None:
        content = text.encode()

        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Served-By", os.environ.get("HOSTNAME", ""))
        self.end_headers()

        self.wfile.write(content)

    def log_message(self, format: str, *values: object) -> None:  # noqa: A002 - http.server's own name
        """Log only failures, because probes arrive every few seconds."""
        # For a request, http.server passes the request line, the status and the size, all as text.
        status = str(values[1]) if len(values) > 1 else ""
        if status >= "400":
            print(format % values, file=sys.stderr)  # noqa: T201 - a pod's log is its standard error


class AppServer(ThreadingHTTPServer):
    """A threaded HTTP server with a larger listen backlog."""

    request_queue_size = 128


if __name__ == "__main__":
    AppServer(("", PORT), DocumentHandler).serve_forever()

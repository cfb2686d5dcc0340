"""A TLS connection that is read, written and closed by different threads."""

from __future__ import annotations

import os
import socket
import ssl
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube.shared_socket import SharedSocket
from tests.support.kube.credentials import CERTIFICATE, KEY


class ExclusiveSocket(ssl.SSLSocket):
    """A TLS socket that fails if a second thread enters OpenSSL, which would otherwise go wrong only rarely."""

    in_use = threading.Lock()

    def recv(self, *arguments: Any, **options: Any) -> Any:
        return self._alone(lambda: ssl.SSLSocket.recv(self, *arguments, **options))

    def send(self, *arguments: Any, **options: Any) -> Any:
        return self._alone(lambda: ssl.SSLSocket.send(self, *arguments, **options))

    def _alone(self, call: Callable[[], object]) -> object:
        assert self.in_use.acquire(blocking=False), "two threads use the connection"
        try:
            return call()
        finally:
            self.in_use.release()


@pytest.fixture
def echo(tmp_path: Path) -> Iterator[SharedSocket]:
    """Yield a connection to a TLS 1.3 server that returns what it receives."""
    (tmp_path / "pair.pem").write_bytes(CERTIFICATE + KEY)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.load_cert_chain(tmp_path / "pair.pem")
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    client.sslsocket_class = ExclusiveSocket
    ours, theirs = socket.socketpair()

    def serve() -> None:
        with server.wrap_socket(theirs, server_side=True) as connection:
            while block := connection.recv(65536):
                connection.sendall(block)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(serve)
        shared = SharedSocket(client.wrap_socket(ours))
        yield shared
        shared.close()
    shared.release()


def receive(shared: SharedSocket, size: int) -> bytes:
    received = bytearray()
    while len(received) < size and (block := shared.recv(65536)):
        received += block
    return bytes(received)


def test_data_flows_in_both_directions_at_once(echo: SharedSocket) -> None:
    """The data is larger than the socket's buffers, so a writer that waited with the lock would deadlock."""
    data = os.urandom(20_000_000)
    echo.settimeout(60)
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(receive, echo, len(data))
        echo.sendall(data)
        assert reading.result() == data


def test_closing_wakes_a_waiting_reader(echo: SharedSocket) -> None:
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(receive, echo, 1)
        echo.close()
        assert reading.result(60) == b""


def test_silence_times_out(echo: SharedSocket) -> None:
    echo.settimeout(0.01)
    with pytest.raises(TimeoutError):
        echo.recv(1)


def test_closed_connection_keeps_its_file_descriptor_until_released() -> None:
    """Otherwise a remaining reader or writer could access the next file that is opened."""
    ours, theirs = socket.socketpair()
    number = ours.fileno()
    shared = SharedSocket(ours)
    with theirs:
        shared.close()
        assert shared.recv(1) == b""
        with tempfile.TemporaryFile() as opened:
            assert opened.fileno() != number
        shared.release()
        assert ours.fileno() == -1

"""The agent's connection to drkit: progress, the relayed repository, and the signatures for a direct login."""

from __future__ import annotations

import base64
import os
import queue
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from drkit.sources.volumes.agent.protocol import BLOCK_BYTES, Message, encode_frame, read_frames

STOPPED = "Borg was stopped by a signal"
_REQUEST_IDENTITIES = 11
_IDENTITIES = 12
_SIGN_REQUEST = 13
_SIGNATURE = 14
_FAILURE = 5
"""Message numbers of the SSH agent protocol (draft-miller-ssh-agent)."""
_CLEANUP_SECONDS = 55
_REPORTS_PER_ELAPSED_TIME = 60
"""Reports become rarer as a task goes on, so that those of a day take less than a megabyte."""


class Controller:
    """drkit, seen through stdin and stdout. When it disconnects, the agent gets SIGTERM.

    Attributes:
        done: returns the bytes of the files that were processed so far.
        steps: counts all other work, to show that the task has not stalled.
    """

    def __init__(self) -> None:
        self.done: Callable[[], int] = lambda: 0
        self.steps = 0
        self._frames = read_frames(os.fdopen(os.dup(0), "rb").read)
        self._output = os.fdopen(sys.stdout.fileno(), "wb", closefd=False)
        self._lock = threading.Lock()
        self._signatures: queue.Queue[str] = queue.Queue()
        self._relayed: RelayedServer | None = None

    def start(self) -> Message:
        """Return the request, and serve the connection in the background."""
        request = next(self._frames)
        assert isinstance(request, dict)  # noqa: S101 - drkit sends it first
        threading.Thread(target=self._receive, daemon=True).start()
        threading.Thread(target=self._report_progress, args=(request["report_seconds"],), daemon=True).start()
        return request

    def send(self, content: Message | bytes) -> None:
        with self._lock, suppress(OSError):  # the agent still has to clean up
            self._output.write(encode_frame(content))
            self._output.flush()

    def connect_relay(self, *_: object, **__: object) -> RelayedServer:
        """Have drkit start ``borg serve``. This takes the place of Borg's call of ``Popen`` for ssh."""
        self._relayed = RelayedServer(self)
        return self._relayed

    def serve_ssh_agent(self, path: str, public_key: str) -> None:
        """Act as an SSH agent with one key, whose private part stays with drkit."""
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(path)
        listener.listen()
        key = base64.b64decode(public_key.split()[1])
        threading.Thread(target=self._accept_ssh, args=(listener, key), daemon=True).start()

    def _accept_ssh(self, listener: socket.socket, key: bytes) -> None:
        while True:
            client = listener.accept()[0]
            with suppress(OSError), client, client.makefile("rb") as requests:
                while size := int.from_bytes(requests.read(4), "big"):
                    client.sendall(_ssh_string(self._answer_ssh(requests.read(size), key)))

    def _answer_ssh(self, request: bytes, key: bytes) -> bytes:
        if request[0] == _REQUEST_IDENTITIES:
            return struct.pack("!BI", _IDENTITIES, 1) + _ssh_string(key) + _ssh_string(b"drkit")
        if request[0] != _SIGN_REQUEST:
            return bytes([_FAILURE])
        data = request[1 + len(_ssh_string(key)) + 4 : -4]  # between the key and the flags
        self.send({"sign": base64.b64encode(data).decode()})
        return bytes([_SIGNATURE]) + _ssh_string(base64.b64decode(self._signatures.get()))

    def _receive(self) -> None:
        with suppress(OSError, ValueError):
            for frame in self._frames:
                if isinstance(frame, dict) and "signature" in frame:
                    self._signatures.put(frame["signature"])
                elif self._relayed:
                    self._relayed.receive(frame)
        if self._relayed:
            self._relayed.receive({"closed": "drkit has disconnected"})
        self._signatures.put("")
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def _report_progress(self, longest_interval: float) -> None:
        started = time.monotonic()
        last = (0, 0, 0)
        while True:
            time.sleep(min(longest_interval, max(1, (time.monotonic() - started) / _REPORTS_PER_ELAPSED_TIME)))
            # Borg counts nothing while it rebuilds its cache, but then it computes.
            if (state := (self.done(), self.steps, int(time.process_time()))) != last:
                self.send({"progress": state[0]})
                last = state


class RelayedServer:
    """``borg serve`` on drkit's side, with the attributes of ``subprocess.Popen`` that Borg uses."""

    def __init__(self, controller: Controller) -> None:
        (requests, stdin) = os.pipe()
        (stdout, self._responses) = os.pipe()
        (stderr, self._errors) = os.pipe()
        self.stdin = os.fdopen(stdin, "wb")
        self.stdout = os.fdopen(stdout, "rb")
        self.stderr = os.fdopen(stderr, "rb")
        self._closed = threading.Event()
        controller.send({"connect": True})
        threading.Thread(target=self._forward, args=(requests, controller), daemon=True).start()

    def receive(self, frame: Message | bytes) -> None:
        if self._closed.is_set():
            return
        if isinstance(frame, bytes):
            with suppress(BrokenPipeError):
                os.write(self._responses, frame)
            return
        os.close(self._responses)
        os.close(self._errors)
        self._closed.set()

    def wait(self) -> None:
        """Wait until the server has released its lock."""
        self._closed.wait()

    def _forward(self, requests: int, controller: Controller) -> None:
        while block := os.read(requests, BLOCK_BYTES):
            controller.send(block)
        os.close(requests)
        controller.send({"disconnect": True})


def _ssh_string(content: bytes) -> bytes:
    return struct.pack("!I", len(content)) + content


def begin_stopping() -> None:
    """Ignore further requests to stop, and have the kernel end the agent if its cleanup hangs."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.alarm(_CLEANUP_SECONDS)

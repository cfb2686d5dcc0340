"""The sentry's commands: ``load`` the rules, ``serve``, ``report`` the record, and ``unload`` the rules."""

from __future__ import annotations

import ctypes
import fcntl
import json
import socket
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

from drkit.target.isolation.sentry import detour, lookups
from drkit.target.isolation.sentry.packets import Endpoint, Packet, blocked_packets, family_of, send_again
from drkit.target.isolation.sentry.senders import find_sender
from drkit.target.isolation.sentry.settings import (
    DNS_PORT,
    LOOKUP,
    RECORD_FILE,
    RESOLVER_PORT,
    RULES_FILE,
    SETTINGS_FILE,
    TABLE,
    RecordEntry,
    SentrySettings,
)

_MAX_ENTRIES_OF_SENDER = 2000
"""A pod that scans the internet must neither fill the disk nor displace the entries of others."""
_MESSAGE_BYTES = 4096
_NAMESERVER_SECONDS = 2.0

# Deleting a table that does not exist is an error, so each is declared first.
_DELETE_TABLES = "".join(f"table {family} {TABLE}\ndelete table {family} {TABLE}\n" for family in ("inet", "netdev"))


def main(directory: Path, command: str) -> None:
    """Run a command with the files in ``directory``. A failure ends the process."""
    settings = SentrySettings(**json.loads((directory / SETTINGS_FILE).read_text()))
    record = directory / RECORD_FILE

    match command:
        case "load":
            with (directory / RULES_FILE).open() as rules:
                fcntl.flock(rules, fcntl.LOCK_EX)  # at a boot, the units of k3s and of the sentry both get here
                _run_nftables(_DELETE_TABLES + rules.read())
                detour.attach_programs(settings)
        case "unload":
            detour.detach_programs()
            _run_nftables(_DELETE_TABLES)
        case "report":
            _run_nftables(f"list table inet {TABLE}")
            sys.stdout.write(record.read_text() if record.exists() else "")
        case "serve":
            _Sentry(settings, record).serve()


def _run_nftables(script: str) -> None:
    """Run commands as one transaction; see libnftables(3). The library is a part of drkit's runtime."""
    library = ctypes.CDLL("libnftables.so.1")
    library.nft_ctx_new.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.nft_ctx_new(0))
    library.nft_ctx_buffer_output(context)

    if library.nft_run_cmd_from_buffer(context, script.encode()) != 0:
        sys.exit(1)  # the library has written the reason to stderr


class _Sentry:
    def __init__(self, settings: SentrySettings, record: Path) -> None:
        self._settings = settings
        self._record = record
        self._recorded: dict[str, set[RecordEntry]] = {}
        self._record_bytes = 0
        self._lock = threading.Lock()

        self._resolver = socket.socket(family_of(settings.address), socket.SOCK_DGRAM)
        self._resolver.bind((settings.address, RESOLVER_PORT))

    def serve(self) -> None:
        threading.Thread(target=self._serve_lookups, daemon=True).start()

        for packet in blocked_packets():
            with suppress(OSError):  # the packet stays blocked
                self._handle_packet(packet)

    def _handle_packet(self, packet: Packet) -> None:
        is_rest_of_connection = packet.protocol == "tcp" and not packet.opens_connection
        if is_rest_of_connection:
            return

        sender = find_sender(packet.protocol, packet.source, packet.destination)
        if sender.may_connect and packet.opens_connection:
            send_again(packet, self._settings.pass_number)
        else:
            self._write(RecordEntry(sender.name, packet.protocol, *packet.destination))

    def _serve_lookups(self) -> None:
        while True:
            with suppress(OSError):  # the client asks again
                self._handle_lookup(*self._resolver.recvfrom(_MESSAGE_BYTES))

    def _handle_lookup(self, message: bytes, client: Any) -> None:
        query = lookups.parse_query(message)
        if query is None:
            return

        address, port, *_ = client
        sender = find_sender("udp", Endpoint(address, port))

        # The rules admit only the recorded addresses of an allowed name, so the machine must get those too.
        if sender.may_resolve and query.name not in self._settings.allowed_names:
            threading.Thread(target=self._forward_lookup, args=(message, client), daemon=True).start()
            return

        if lookups.is_blocked_name(query.name, self._settings):
            self._write(RecordEntry(sender.name, LOOKUP, query.name, 0))
        self._resolver.sendto(lookups.answer(query, self._settings), client)

    def _forward_lookup(self, message: bytes, client: Any) -> None:
        for nameserver in self._settings.nameservers:
            with suppress(OSError), socket.socket(family_of(nameserver), socket.SOCK_DGRAM) as upstream:
                upstream.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, self._settings.pass_number)
                upstream.settimeout(_NAMESERVER_SECONDS)
                upstream.connect((nameserver, DNS_PORT))

                upstream.send(message)
                self._resolver.sendto(upstream.recv(_MESSAGE_BYTES), client)
                return

    def _write(self, entry: RecordEntry) -> None:
        with self._lock, self._record.open("a") as file:
            # drkit removes the entries of its test pods, whose addresses other pods may get.
            if file.tell() < self._record_bytes:
                self._recorded.clear()

            recorded = self._recorded.setdefault(entry.sender, set())
            if entry not in recorded and len(recorded) < _MAX_ENTRIES_OF_SENDER:
                file.write(f"{json.dumps(entry)}\n")
                recorded.add(entry)

            self._record_bytes = file.tell()

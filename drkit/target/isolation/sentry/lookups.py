"""Answering the DNS queries of pods without asking any other server (RFC 1035).

An outside name gets a *placeholder*: an address that leads nowhere, and that every node derives from the name in the
same way. The pod then connects to it. That blocked packet shows which pod wanted the name, and on which port, although
the query itself came from the cluster's DNS.
"""

from __future__ import annotations

import hashlib
import re
import struct
from collections.abc import Sequence
from ipaddress import IPv4Network, ip_address
from typing import NamedTuple

from drkit.target.isolation.sentry.settings import SentrySettings

_PLACEHOLDERS = IPv4Network("198.18.0.0/15")
"""Reserved for benchmarks, and never routed on the internet (RFC 2544)."""
_PUBLIC_NAME = re.compile(r"([a-z0-9_-]+\.)+(?!(svc|arpa)$)([a-z]+|xn--[a-z0-9-]+)")
_MAX_NAME_CHARS = 253

_HEADER = struct.Struct("!HHHHHH")
_TYPE_AND_CLASS = struct.Struct("!HH")
_ANSWER_HEADER = struct.Struct("!HHHIH")
_RESPONSE_FLAGS = 0x8180
_NO_SUCH_NAME = 3
_NAME_OF_QUESTION = 0xC00C
_INTERNET_CLASS = 1
_TTL_SECONDS = 5
_TYPE_BY_IP_VERSION = {4: 1, 6: 28}


class Query(NamedTuple):
    """``name`` is in lower case, without the final dot. ``question`` is the encoded section, which a reply repeats."""

    id: int
    name: str
    record_type: int
    question: bytes


def placeholder_of(name: str) -> str:
    """Return the address that pods get for an outside name."""
    digest = int.from_bytes(hashlib.sha256(name.encode()).digest())
    return str(_PLACEHOLDERS[digest % _PLACEHOLDERS.num_addresses])


def parse_query(message: bytes) -> Query | None:
    """Return the first question of a message, or None if it is malformed."""
    labels = []
    offset = _HEADER.size

    try:
        while length := message[offset]:
            start = offset + 1
            offset = start + length
            labels.append(message[start:offset].decode("ascii", errors="replace").lower())

        record_type, _class = _TYPE_AND_CLASS.unpack_from(message, offset + 1)
    except (IndexError, struct.error):
        return None

    query_id, *_ = _HEADER.unpack_from(message)
    end = offset + 1 + _TYPE_AND_CLASS.size
    return Query(query_id, ".".join(labels), record_type, message[_HEADER.size : end])


def is_blocked_name(name: str, settings: SentrySettings) -> bool:
    """Return whether a name stands for something outside that the user has not allowed.

    A pod also asks for ``db.shop`` as it is, while that Service has no endpoint. It must not keep a placeholder then.
    """
    is_public = len(name) <= _MAX_NAME_CHARS and _PUBLIC_NAME.fullmatch(name) is not None

    _pod, _, parent = name.partition(".")
    is_service = name in settings.service_names or parent in settings.service_names
    return is_public and not is_service and name not in settings.allowed_names


def answer(query: Query, settings: SentrySettings) -> bytes:
    """Return the reply for a pod."""
    if is_blocked_name(query.name, settings):
        return _reply(query, [placeholder_of(query.name)])

    return _reply(query, settings.allowed_names.get(query.name, ()))


def _reply(query: Query, addresses: Sequence[str]) -> bytes:
    records = []
    for address in map(ip_address, addresses):
        if _TYPE_BY_IP_VERSION[address.version] == query.record_type:
            data = address.packed
            header = _ANSWER_HEADER.pack(_NAME_OF_QUESTION, query.record_type, _INTERNET_CLASS, _TTL_SECONDS, len(data))
            records.append(header + data)

    flags = _RESPONSE_FLAGS if addresses else _RESPONSE_FLAGS | _NO_SUCH_NAME
    return _HEADER.pack(query.id, flags, 1, len(records), 0, 0) + query.question + b"".join(records)

"""Archive names and point ids: readable, unique, and free of characters that are special to Borg.

Each archive of a recovery point is named ``CLUSTER.POINT.PART``:

    prod.20260301T030000Z-1a2b3c.datastore                           one large source, named by its slug
    prod.20260301T030000Z-1a2b3c.small-sources-1                     several small sources
    prod.20260301T030000Z-1a2b3c.point                               the descriptor, which has the real source names
    prod.20260301T030000Z-1a2b3c.verified-20260301T050000Z-4d5e6f    the record of a verification

Here, ``cluster`` is always the result of ``slug``.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime

DESCRIPTOR = "point"
SMALL_SOURCES = "small-sources-"
VERIFIED = "verified-"
ACCEPTED = "accepted-"

_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_POINT_ID = r"\d{8}T\d{6}Z-[0-9a-f]{6}"
_ARCHIVE_NAME = re.compile(rf"(?P<cluster>[A-Za-z0-9_-]+)\.(?P<point>{_POINT_ID})\.(?P<part>[A-Za-z0-9_-]+)")

_UNSAFE_CHARACTERS = re.compile(r"[^A-Za-z0-9_-]+")
_READABLE_CHARACTERS = 60
_HASH_DIGITS = 8
_HASH_SUFFIX = re.compile(rf"-[0-9a-f]{{{_HASH_DIGITS}}}$")


@dataclass(frozen=True)
class ArchiveName:
    """The name of an archive that belongs to a recovery point. ``point`` is the point's id."""

    cluster: str
    point: str
    part: str

    def __str__(self) -> str:
        return f"{self.cluster}.{self.point}.{self.part}"

    @property
    def is_descriptor(self) -> bool:
        return self.part == DESCRIPTOR

    @property
    def is_verification(self) -> bool:
        return self.part.startswith(VERIFIED)


def descriptor_name(cluster: str, point: str) -> str:
    """Return the name of the archive that holds the descriptor of the point with this id."""
    return str(ArchiveName(cluster, point, DESCRIPTOR))


def parse_archive_name(name: str) -> ArchiveName | None:
    """Split an archive name, or return None if the archive belongs to no recovery point."""
    match = _ARCHIVE_NAME.fullmatch(name)
    if match is None:
        return None

    return ArchiveName(match["cluster"], match["point"], match["part"])


def point_archives(cluster: str, archives: Iterable[str]) -> dict[str, ArchiveName]:
    """Return the parts of each name that belongs to one of the cluster's recovery points, by the full name."""
    parsed: dict[str, ArchiveName] = {}
    for name in archives:
        parts = parse_archive_name(name)
        if parts is not None and parts.cluster == cluster:
            parsed[name] = parts

    return parsed


def sealed_point_ids(cluster: str, archives: Iterable[str]) -> set[str]:
    """Return the ids of the cluster's points whose descriptor is among these archives. No signature is checked."""
    return {parts.point for parts in point_archives(cluster, archives).values() if parts.is_descriptor}


def strip_point_ids(text: str) -> str:
    """Remove point ids from a message, so that messages about successive points compare equal."""
    return re.sub(_POINT_ID, "", text)


def first_point_id(name: str) -> str:
    """Return the first id in an archive's name, or an empty string. It also dates archives that belong to no point."""
    match = re.search(_POINT_ID, name)
    return match.group() if match else ""


def slug(text: str) -> str:
    """Return ``text`` in letters, digits, hyphens and underscores.

    A text that has to be changed gets a hash, so that different texts have different slugs. ``datastore`` stays as it
    is, and ``database/shop`` becomes ``database-shop-ddacd7b0``.
    """
    readable = _UNSAFE_CHARACTERS.sub("-", text).strip("-")[:_READABLE_CHARACTERS]

    # A text that already ends like a hash could be the slug of another text.
    if readable == text and not _HASH_SUFFIX.search(text):
        return text

    digest = hashlib.sha256(text.encode()).hexdigest()[:_HASH_DIGITS]
    return f"{readable}-{digest}" if readable else digest


def new_point_id(created: datetime) -> str:
    """Return a unique id that sorts by time, such as ``20260301T030000Z-1a2b3c``. ``created`` must be in UTC."""
    return f"{created.strftime(_TIME_FORMAT)}-{secrets.token_hex(3)}"


def point_time(point: str) -> datetime | None:
    """Return the UTC time in a point id, or None if it is invalid. The id's random part may be missing."""
    time, _, _ = point.partition("-")
    try:
        return datetime.strptime(time, _TIME_FORMAT).replace(tzinfo=UTC)
    except ValueError:
        return None


def verification_part(at: datetime) -> str:
    """Return ``ArchiveName.part`` for a verification record. Two records within one second get different parts."""
    return f"{VERIFIED}{new_point_id(at)}"


def acceptance_name(cluster: str, at: datetime) -> str:
    """Return a name for a record of accepted shrinkage, which belongs to no point: ``CLUSTER.accepted-ID``."""
    return f"{cluster}.{ACCEPTED}{new_point_id(at)}"


def is_acceptance(cluster: str, name: str) -> bool:
    """Return whether an archive is named like a record of accepted shrinkage."""
    return re.fullmatch(rf"{re.escape(cluster)}\.{ACCEPTED}{_POINT_ID}", name) is not None

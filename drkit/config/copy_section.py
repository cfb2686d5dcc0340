"""The model of the section ``copies``: locked copies of the backups in S3 buckets."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AwareDatetime, Field, field_validator

from drkit.config.sections import Model, Secret
from drkit.config.time_formats import Seconds

_HETZNER_DOMAINS = (
    ".your-storagebox.de",
    ".your-backup.de",
    ".your-objectstorage.com",
    ".hetzner.com",
    ".hetzner.cloud",
)
_REGION_IN_HOST = re.compile(
    r"""
      s3\. (?P<region> [a-z]+ (?:-[a-z]+)* -\d+ ) \..+      # s3.eu-central-1.amazonaws.com
    | (?P<hetzner_location> \w+ ) \.your-objectstorage\.com  # fsn1.your-objectstorage.com
    """,
    re.VERBOSE,
)
_DEFAULT_REGION = "us-east-1"
_BUCKET_PATH = re.compile(r"/[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/[\w-][\w.-]*)*/?", re.ASCII)
"""``/BUCKET``, optionally followed by a prefix such as ``/drkit/production``."""


class CopyConfig(Model):
    """An S3 bucket with Object Lock that receives self-contained copies of the newest backups."""

    url: str
    """``https://ENDPOINT/BUCKET``, optionally followed by ``/PREFIX``."""
    region: Annotated[str, Field(pattern=r"^[A-Za-z0-9-]+$")] | None = None
    """The bucket's region. Default: the one in the endpoint's name, or else ``us-east-1``."""
    access_key: Secret
    """The id of the S3 access key."""
    secret_key: Secret
    """The secret of the S3 access key."""
    age_key: Secret = Secret(file=Path("copies.key"))
    """The age key with which drkit reads the copies. drkit creates the file. The recovery key opens them too."""
    keep: Annotated[Seconds, Field(ge=2 * 86400)] = 30 * 86400.0
    """How long each copy is locked, from two days to a year. Not even the bucket's owner can shorten a lock."""
    wal: bool = False
    """Also copy the WAL and base backups of databases with ``continuous: true``."""
    volumes: bool = False
    """Also copy the volumes. Each copy has all their data."""
    ignore_after: AwareDatetime | None = None
    """After a break-in: ignore all that the bucket received after this time, such as ``2026-03-01T03:00:00Z``."""

    @field_validator("url")
    @classmethod
    def _validate_url(cls, url: str) -> str:
        parts = urlsplit(url)
        _ = parts.port  # raises ValueError for an invalid port
        if parts.username is not None:
            raise ValueError("expected no credentials in the address; use access_key and secret_key")

        is_endpoint = parts.scheme in {"http", "https"} and parts.hostname and not (parts.query or parts.fragment)
        if not (is_endpoint and _BUCKET_PATH.fullmatch(parts.path)):
            raise ValueError("expected https://ENDPOINT/BUCKET or https://ENDPOINT/BUCKET/PREFIX")

        return url.rstrip("/")

    @property
    def signing_region(self) -> str:
        """The region that requests are signed for."""
        if self.region:
            return self.region

        match = _REGION_IN_HOST.fullmatch(urlsplit(self.url).hostname or "")
        if match is None:
            return _DEFAULT_REGION

        return match["region"] or match["hetzner_location"]


def is_at_hetzner(url: str) -> bool:
    """Return whether the address of a vault or a bucket belongs to Hetzner's storage."""
    if "://" not in url:  # a local directory
        return False

    host = urlsplit(url).hostname or ""
    return host.endswith(_HETZNER_DOMAINS)

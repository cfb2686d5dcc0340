"""An S3 bucket with Object Lock. Every S3 request goes through this module.

A lock protects a version, not a name: a locked object can still be overwritten, or hidden by a delete marker. So this
module lists versions, and reads only by version id.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from functools import cached_property, partial
from http import HTTPStatus
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

from drkit.common import process, watchdog
from drkit.common.certificate_authorities import certificate_hint
from drkit.common.errors import (
    DrkitError,
    NoRepository,
    PreflightFailed,
    VaultConnectionLost,
    VaultUnreachable,
    VerificationFailed,
    WrongKey,
)
from drkit.common.retries import (
    RESTART_SECONDS,
    Backoff,
    is_transient_status,
    parse_retry_after,
    retry,
    while_unreachable,
)
from drkit.common.text_format import printable, shorten
from drkit.config import secrets
from drkit.config.copy_section import CopyConfig

_COMPLIANCE = "COMPLIANCE"
"""The mode of a lock that no account can lift."""
_BLOCK = 256 * 1024
_CONNECT_SECONDS = 10
_READ_SECONDS = 60
_SILENT_SECONDS = 7.0
"""How long a server that has never answered is retried. A restore lists the copies even if its vault is healthy."""
_TRANSIENT_CODE = re.compile(
    r"Throttl|SlowDown|TooManyRequests|RequestLimit|RequestTimeout|OperationAborted|IncompleteBody|BadDigest"
)
"""S3's codes for a busy server or a damaged upload. Some providers send them with status 400, 403 or 409."""
_T = TypeVar("_T")
_PROBE = b"drkit has tried to delete this version, to test the lock\n"
_PROBE_LOCK = timedelta(days=1)
_LOCK_HINT = "create a new bucket with Object Lock, at a provider that supports compliance mode"


class BucketRefused(DrkitError):
    """The server has understood a request, and rejected it."""

    exit_code = VaultUnreachable.exit_code


class ObjectVersion(NamedTuple):
    """One version of an object. ``key`` is relative to the configured prefix, and ``size`` is in bytes."""

    key: str
    version: str
    size: int


class LockedBucket:
    """The objects under one prefix. Every method raises a ``DrkitError`` on failure."""

    def __init__(self, name: str, settings: CopyConfig) -> None:
        self._name = name
        self._settings = settings
        self.label = f"copy {name} ({settings.url})"
        address = urlsplit(settings.url)
        self._endpoint = f"{address.scheme}://{address.netloc}"
        self._bucket, _, self._prefix = f"{address.path[1:]}/".partition("/")
        self._outage_seconds = _SILENT_SECONDS

    @cached_property
    def _client(self) -> Any:
        import botocore.config  # noqa: PLC0415 - slow to import
        import botocore.session  # noqa: PLC0415

        # The user's own AWS profile must not change where the backups go.
        files = dict.fromkeys(("config_file", "credentials_file"), (None, None, os.devnull, None))
        session = botocore.session.Session({**files, "profile": (None, None, None, None)})
        options = botocore.config.Config(
            connect_timeout=_CONNECT_SECONDS,
            read_timeout=_READ_SECONDS,
            retries={"mode": "standard", "total_max_attempts": 1},  # drkit retries by itself
            s3={"addressing_style": "path"},
            # Many providers reject the checksums that AWS introduced in 2025.
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
        )
        return session.create_client(
            "s3",
            region_name=self._settings.signing_region,
            endpoint_url=self._endpoint,
            aws_access_key_id=secrets.fetch(self._settings.access_key, f"copies.{self._name}.access_key"),
            aws_secret_access_key=secrets.fetch(self._settings.secret_key, f"copies.{self._name}.secret_key"),
            config=options,
        )

    def put(self, key: str, content: bytes, locked_until: datetime) -> ObjectVersion:
        """Store a new version under a lock."""
        checksum = base64.b64encode(hashlib.md5(content, usedforsecurity=False).digest()).decode()
        lock = {"ObjectLockMode": _COMPLIANCE, "ObjectLockRetainUntilDate": locked_until}
        upload = partial(self._client.put_object, **self._address(key), Body=content, ContentMD5=checksum, **lock)
        stored = self._request(f"write {key}", upload)
        if stored.get("VersionId", "null") == "null":
            raise PreflightFailed(f"{self.label} keeps no versions, so it locks nothing", _LOCK_HINT)
        return ObjectVersion(key, stored["VersionId"], len(content))

    def get(self, item: ObjectVersion) -> bytes:
        """Return a version's content. A download that breaks off continues where it stopped."""
        content = bytearray()
        retry(partial(self._download, item, content), self._backoff_for, progress=lambda: len(content))
        return bytes(content)

    def _download(self, item: ObjectVersion, content: bytearray) -> None:
        if len(content) >= item.size:
            return

        rest = {"Range": f"bytes={len(content)}-"} if content else {}
        with self._translating(f"read {item.key}"):
            body = self._client.get_object(**self._address(item.key), VersionId=item.version, **rest)["Body"]
        with self._translating(f"read {item.key}", VaultConnectionLost), body:
            while len(content) <= item.size and (block := body.read(_BLOCK)):
                content += block
                watchdog.note_progress(len(block))
                process.pause(0)  # ends on a shutdown or a cancellation

    def versions(self, prefix: str) -> list[ObjectVersion]:
        """Return the versions under a prefix in the order of their arrival, except those after ``ignore_after``."""

        def list_all() -> list[Any]:
            paginator = self._client.get_paginator("list_object_versions")
            pages = paginator.paginate(Bucket=self._bucket, Prefix=self._prefix + prefix)
            return [item for page in pages for item in page.get("Versions", ())]

        listed = self._request("list the versions", list_all)
        limit = self._settings.ignore_after
        listed.reverse()  # S3 lists the versions of a key newest first, and their times may be equal
        return [
            ObjectVersion(item["Key"].removeprefix(self._prefix), item["VersionId"], item["Size"])
            for item in sorted(listed, key=lambda item: item["LastModified"])
            if limit is None or item["LastModified"] <= limit
        ]

    def prove_lock(self, key: str, now: datetime) -> None:
        """Store a small locked version, and try to delete it.

        Raises:
            PreflightFailed: the bucket does not enforce the lock.
        """
        try:
            probe = self.put(key, _PROBE, now + _PROBE_LOCK)
        except BucketRefused as error:
            raise PreflightFailed(error.message, _LOCK_HINT) from error
        version = {**self._address(key), "VersionId": probe.version}
        for options in ({}, {"BypassGovernanceRetention": True}):
            with suppress(BucketRefused, WrongKey, VerificationFailed):
                self._request(f"delete {key}", partial(self._client.delete_object, **version, **options))
        try:
            self.get(probe)
        except VerificationFailed as error:
            raise PreflightFailed(f"{self.label} accepted a lock, but deleted the version", _LOCK_HINT) from error
        # The deletion also fails if only this access key is not allowed to delete.
        mode = ""
        with suppress(BucketRefused, VerificationFailed):
            lock = self._request(f"read the lock of {key}", partial(self._client.get_object_retention, **version))
            mode = lock.get("Retention", {}).get("Mode")
        if mode != _COMPLIANCE:
            raise PreflightFailed(f"{self.label} accepted a lock, but does not report it", _LOCK_HINT)

    def expiration_days(self, prefix: str) -> int | None:
        """Return after how many days the lifecycle rules remove the versions under a prefix, if they ever do."""
        rules = []
        with suppress(VerificationFailed):
            read = partial(self._client.get_bucket_lifecycle_configuration, Bucket=self._bucket)
            rules = self._request("read the lifecycle rules", read).get("Rules", [])
        rules = [
            rule
            for rule in rules
            if rule.get("Status") == "Enabled"
            and rule.get("Filter", {}).keys() <= {"Prefix"}  # a filter by tag or size leaves objects out
            and (self._prefix + prefix).startswith(rule.get("Filter", rule).get("Prefix", ""))
        ]
        hidden = min(filter(None, (rule.get("Expiration", {}).get("Days") for rule in rules)), default=0)
        noncurrent = (rule.get("NoncurrentVersionExpiration", {}).get("NoncurrentDays") for rule in rules)
        removed = min(filter(None, noncurrent), default=0)
        return hidden + removed if hidden and removed else None

    def _address(self, key: str) -> dict[str, str]:
        return {"Bucket": self._bucket, "Key": self._prefix + key}

    def _request(self, action: str, send: Callable[[], _T]) -> _T:
        def attempt() -> _T:
            with self._translating(action):
                return send()

        return retry(attempt, self._backoff_for)

    def _backoff_for(self, error: DrkitError) -> Backoff | None:
        return while_unreachable(self._outage_seconds)(error)

    @contextmanager
    def _translating(self, action: str, network_error: type[DrkitError] = VaultUnreachable) -> Iterator[None]:
        from botocore.exceptions import BotoCoreError, ClientError, ConnectionClosedError  # noqa: PLC0415 - slow to import
        from botocore.parsers import ResponseParserError  # noqa: PLC0415
        from urllib3.exceptions import HTTPError  # noqa: PLC0415

        try:
            yield
        except ClientError as error:
            self._outage_seconds = RESTART_SECONDS
            raise self._refusal(action, error.response) from error
        except (BotoCoreError, ResponseParserError, HTTPError) as error:
            message = f"{self.label}: cannot {action}: {shorten(printable(str(error)), 300)}"
            if hint := certificate_hint(error):
                raise VaultUnreachable(message, hint, final=True) from error

            failure = VaultConnectionLost if isinstance(error, ConnectionClosedError) else network_error
            raise failure(message, "check the address and the network, then: drkit check") from error
        self._outage_seconds = RESTART_SECONDS

    def _refusal(self, action: str, response: Any) -> DrkitError:
        code, text = (str(response.get("Error", {}).get(part) or "") for part in ("Code", "Message"))
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        message = f"{self.label}: cannot {action}: {shorten(printable(f'{code}: {text}'), 300)}"
        if is_transient_status(status) or _TRANSIENT_CODE.search(code):
            headers = response.get("ResponseMetadata", {}).get("HTTPHeaders", {})
            busy = VaultUnreachable(message, "try again later")
            busy.retry_after = parse_retry_after(headers.get("retry-after", ""))
            return busy
        if code == "NoSuchBucket":
            return NoRepository(message, "create the bucket, with Object Lock")
        if status == HTTPStatus.NOT_FOUND:
            return VerificationFailed(message, "check the copy: drkit verify")
        if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            return WrongKey(message, f"check this machine's clock, and the keys and region of copies.{self._name}")
        return BucketRefused(message, f"check the url and the region of copies.{self._name}")

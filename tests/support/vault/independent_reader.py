"""A reader of vaults that follows ``docs/design/formats.md``.

It must import nothing of drkit, so that it fails when the stored format departs from that page.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
import sys
import zlib
from base64 import b64decode, urlsafe_b64decode
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

_BORG = Path(sys.executable).with_name("borg")


@dataclass(frozen=True, kw_only=True)
class Reader:
    """One Borg repository, and the keys that open and verify it."""

    url: str
    passphrase: str
    trusted_keys: list[str]
    borg_home: Path

    @cached_property
    def archives(self) -> dict[str, Any]:
        listing = json.loads(self._borg("list", "--json", "--format", "{comment}", self.url))
        return {archive["name"]: archive for archive in listing["archives"]}

    def points(self) -> list[str]:
        """Return the names of the descriptors' archives."""
        return sorted(name for name in self.archives if re.fullmatch(r"[^.]+\.[^.]+\.point", name))

    def descriptor(self, point: str) -> Any:
        """Return a point's verified descriptor."""
        prefix, body, signature = self.archives[point]["comment"].split(".")
        assert prefix == "drkit1"
        signed = zlib.decompress(urlsafe_b64decode(body))
        summary = json.loads(signed)
        self._verify(summary["key"], signature, signed)
        assert point == f"{_slug(summary['cluster'])}.{summary['id']}.point"

        content = self._extract(point)
        assert hashlib.sha256(content).hexdigest() == summary["sha256"]

        document = json.loads(content)
        descriptor = document["descriptor"]
        canonical = json.dumps(descriptor, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
        self._verify(document["key"], document["signature"], canonical.encode())
        assert descriptor["format"] == 1
        return descriptor

    def source(self, entry: dict[str, Any]) -> bytes:
        """Return an entry's verified file."""
        self._check_archive_id(entry)
        content = self._extract(entry["archive"], entry["path"])
        assert hashlib.sha256(content).hexdigest() == entry["sha256"]
        assert entry["linked"] or len(content) == entry["size"]
        return content

    def volume_file(self, entry: dict[str, Any], path: str) -> bytes:
        """Return one file from an entry's linked repository."""
        linked = entry["linked"]
        name = linked["repository"]
        passphrase = hashlib.pbkdf2_hmac("sha256", self.passphrase.encode(), name.encode(), 100_000).hex()
        repository = replace(self, url=f"{self.url.rstrip('/')}-volumes/{name}", passphrase=passphrase)

        repository._check_archive_id(linked)
        return repository._extract(linked["archive"], path)

    def _check_archive_id(self, reference: dict[str, Any]) -> None:
        assert self.archives[reference["archive"]]["id"] == reference["archive_id"], "the archive was replaced"

    def _verify(self, key: str, signature: str, message: bytes) -> None:
        assert key in self.trusted_keys, "the key is not trusted"
        public_key = Ed25519PublicKey.from_public_bytes(b64decode(key.removeprefix("ed25519:")))
        public_key.verify(urlsafe_b64decode(signature), message)

    def _extract(self, archive: str, path: str = "") -> bytes:
        patterns = [f"pp:{path}"] if path else []
        return self._borg("extract", "--stdout", f"{self.url}::{archive}", *patterns)

    def _borg(self, *arguments: str) -> bytes:
        env = {"PATH": os.environ["PATH"], "BORG_PASSPHRASE": self.passphrase, "BORG_BASE_DIR": str(self.borg_home)}
        return subprocess.check_output([_BORG, *arguments], env=env, stdin=subprocess.DEVNULL, timeout=120)


def _slug(name: str) -> str:
    cleaned = re.sub(r"[^A-Za-z0-9_-]+", "-", name).strip("-")[:60]
    if cleaned == name and not re.search(r"-[0-9a-f]{8}$", name):
        return name

    digest = hashlib.sha256(name.encode()).hexdigest()[:8]
    return f"{cleaned}-{digest}" if cleaned else digest

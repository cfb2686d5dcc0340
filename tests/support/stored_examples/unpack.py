"""Unpack an example at another path, and with other ports, than it was made with."""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.stored_examples.bucket import serve_bucket
from tests.support.stored_examples.contents import ORIGINAL_HOME, Facts, StoredObject


@dataclass(frozen=True)
class Example:
    """An unpacked example, whose bucket is served."""

    home: Path
    facts: Facts
    bucket_url: str
    objects: list[StoredObject]
    """What the bucket has."""

    def update_addresses(self, config_directory: Path) -> None:
        """Point a configuration at the storage and the bucket. The servers that were backed up are dead."""
        for file in filter(Path.is_file, config_directory.rglob("*")):
            around_bucket = file.read_text().split(self.facts["bucket_url"])
            text = self.bucket_url.join(re.sub(r"127\.0\.0\.1:\d+", "127.0.0.1:1", part) for part in around_bucket)

            file.write_text(text.replace(str(ORIGINAL_HOME), str(self.home)))

    def rename_records(self) -> None:
        """Rename the state's files that have the hash of an address in their name. Their content stays."""
        addresses = {f"{self.facts['bucket_url']}/shop/": f"{self.bucket_url}/shop/"}
        for config in self.home.glob("storage/**/config"):
            addresses[str(ORIGINAL_HOME / config.parent.relative_to(self.home))] = str(config.parent)

        for old, new in addresses.items():
            innermost_first = sorted(self.home.glob(f"state/**/*{_identity(old)}*"), reverse=True)
            for path in innermost_first:
                path.rename(path.with_name(path.name.replace(_identity(old), _identity(new))))


def _identity(address: str) -> str:
    """Return drkit's hash of an address. It is repeated here, because it is a part of the format."""
    return hashlib.sha256(address.encode()).hexdigest()[:16]


@contextmanager
def unpack_example(archive: Path, home: Path) -> Iterator[Example]:
    subprocess.run(["tar", "--extract", "--no-same-owner", "--touch", "--file", archive, "-C", home], check=True)
    facts = json.loads((home / "facts.json").read_text())
    objects = json.loads((home / "bucket.json").read_text())

    with serve_bucket(objects) as url:
        yield Example(home, facts, url, objects)

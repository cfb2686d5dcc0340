"""In-memory vault listings, as backup runs would leave them."""

from __future__ import annotations

import itertools
from datetime import datetime

from drkit.vault.base import Archive, VaultListing
from drkit.vault.points.catalog import Catalog, build_catalog
from drkit.vault.points.descriptor import FAILED, Descriptor, encode_descriptor, encode_summary
from drkit.vault.points.signing import Signer
from tests.support import builders
from tests.support.builders import source

SIGNER = builders.signer()
VERIFIER = builders.verifier(SIGNER)


class Vaults:
    """The archives and archive comments of the two default vaults."""

    def __init__(self) -> None:
        self.archives: dict[str, dict[str, str]] = {"cluster": {}, "databases": {}}
        self.comments: dict[str, dict[str, str]] = {"cluster": {}, "databases": {}}
        self._numbers = itertools.count()

    def put(self, vault: str, name: str, comment: str = "") -> str:
        """Add an archive and return its id."""
        archive_id = f"{next(self._numbers):x}{vault}"
        self.archives[vault][name] = archive_id
        if comment:
            self.comments[vault][name] = comment
        return archive_id

    def seal(self, created: datetime, vaults: tuple[str, ...] = ("databases",), key: Signer = SIGNER) -> str:
        """Add a complete recovery point with one source in each vault and return its id."""
        point = builders.point_id(created)
        sources = []
        for vault in vaults:
            archive = f"docfast.{point}.{vault}-source"
            stored = self.put(vault, archive)
            sources.append(source(f"database/{vault}", vault=vault, archive=archive, archive_id=stored))

        sealed = builders.descriptor(created, sources)
        comment = encode_summary(sealed, encode_descriptor(sealed, key), key)
        for vault in vaults:
            self.put(vault, f"docfast.{point}.point", comment)
        return point

    def seal_twice(self, *statuses: str) -> Descriptor:
        """Add a recovery point whose single source has the given status in each of the two vaults."""
        point = builders.point_id(builders.NOON)
        sources = []
        for vault, status in zip(self.archives, statuses, strict=True):
            archive = ""
            archive_id = ""
            if status != FAILED:
                archive = f"docfast.{point}.datastore"
                archive_id = self.put(vault, archive)
            sources.append(source("datastore", vault=vault, status=status, archive=archive, archive_id=archive_id))

        sealed = builders.descriptor(builders.NOON, sources)
        comment = encode_summary(sealed, encode_descriptor(sealed, SIGNER), SIGNER)
        for vault in self.archives:
            self.put(vault, f"docfast.{point}.point", comment)
        return sealed

    def remove(self, vault: str, point: str, part: str = "") -> None:
        """Remove a point's archives whose source name starts with ``part``, and their comments."""
        for name in [name for name in self.archives[vault] if name.startswith(f"docfast.{point}.{part}")]:
            del self.archives[vault][name]
            self.comments[vault].pop(name, None)

    def listings(self, *vaults: str) -> list[VaultListing]:
        """Return the listings of the given vaults, or of all vaults by default."""
        return [
            VaultListing(vault, [Archive(*pair) for pair in self.archives[vault].items()], dict(self.comments[vault]))
            for vault in vaults or self.archives
        ]

    def catalog(self, *vaults: str) -> Catalog:
        """Return the catalog of the given vaults, or of all vaults by default."""
        return build_catalog("docfast", self.listings(*vaults), VERIFIER)

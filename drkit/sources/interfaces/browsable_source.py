"""Sources that consist of named items, such as tables, objects or files. A search and the console list them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, NamedTuple, Protocol, runtime_checkable

from drkit.vault.base import Vault
from drkit.vault.points.descriptor import SourceEntry


class ItemState(NamedTuple):
    """An item as one backup has it. The item has changed between two backups if either field differs."""

    summary: str
    """A few words for the user, such as ``900 rows``."""
    digest: object = None
    """Any value whose ``repr`` changes only with the item's content, such as a checksum. None if there is none."""


@runtime_checkable
class BrowsableKind(Protocol):
    """A ``SourceKind`` that can list the items in a backup."""

    content: ClassVar[str] = ""
    """What an application keeps in it, as in "the last 5 h of files". Empty if it has no application's data."""

    reads_to_list: ClassVar[bool]
    """Whether ``list_items`` reads the archive, which takes time. Otherwise the descriptor has the answer."""

    def list_items(self, entry: SourceEntry, vault: Vault) -> Mapping[str, ItemState]:
        """Return the items by their full names: the name of the source, ``:`` or ``/``, and the item's path.

        Examples are ``database/shop:public.orders`` and ``volumes/wiki/pages:uploads/logo.png``.
        """
        ...

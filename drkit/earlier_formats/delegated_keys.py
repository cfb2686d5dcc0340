"""A *delegated key*: one that the signing key has certified for databases alone.

The Helm chart gave it to the pod that backed up the databases. A document names it as ``ISSUER KEY KINDS CERTIFICATE``.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from drkit.common.values import Value


class Delegation(NamedTuple):
    """A certificate that is not verified yet. ``issuer`` must be trusted, and must have signed the ``statement``."""

    issuer: str
    key: str
    kinds: str
    certificate: str

    @property
    def statement(self) -> bytes:
        return f"drkit key for databases only: {self.key} {self.kinds}".encode()


class _Traits(Value):
    group: str = ""
    removable: bool = False
    usable_if_partial: bool = False
    listed_with: tuple[str, ...] = ()


class _Source(Value):
    name: str
    kind: str
    traits: _Traits = _Traits()
    linked: Any = None

    @property
    def is_database(self) -> bool:
        """With other traits, a source that a thief of the key has planted could stay in every restore."""
        traits = self.traits
        has_usual_traits = traits.removable and not traits.usable_if_partial and not traits.listed_with
        is_named_after_kind = self.name.partition("/")[0] == self.kind

        return traits.group == "databases" and has_usual_traits and is_named_after_kind and not self.linked


class _SignedDocument(Value):
    """A descriptor or a summary, which has sources, or a record, which has a kind."""

    sources: tuple[_Source, ...] = ()
    kind: str | None = None


def find_delegation(key: object, message: bytes) -> Delegation | None:
    """Return the certificate in a document's ``key``, if it has one that covers this signed JSON."""
    if not isinstance(key, str) or not key.isascii() or " " not in key:
        return None

    try:
        delegation = Delegation(*key.split(" "))
        document = _SignedDocument.model_validate_json(message)
    except (TypeError, ValueError):
        return None

    kinds = delegation.kinds.split(",")
    has_only_databases = all(source.is_database and source.kind in kinds for source in document.sources)

    return delegation if has_only_databases and document.kind in (None, "wal") else None

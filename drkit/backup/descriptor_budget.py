"""Each source's share of the descriptor. A source that exceeds it fails alone, and the point stays readable."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping
from typing import Any

from drkit.common.errors import BackupFailed, DrkitError, SourceFailed
from drkit.common.text_format import format_size
from drkit.common.values import to_document
from drkit.interfaces.source import Source
from drkit.sources.kinds import kind_of
from drkit.vault.points.descriptor import (
    FAILED,
    MAX_DESCRIPTOR_BYTES,
    OK,
    Descriptor,
    DescriptorTooLarge,
    SourceEntry,
    canonical_json,
)

MAX_DETAILS_BYTES = MAX_DESCRIPTOR_BYTES // 4
_HINT = "look for a very long comment or setting in the source, or for very many tables"


def require_valid_details(source: Source, details: dict[str, Any]) -> None:
    """Raise ``SourceFailed`` unless the details fit their budget, and every later command can read them."""
    entry = SourceEntry(name=source.name, kind=source.kind, vault="", status=OK)
    try:
        text = canonical_json(to_document(entry.replace(details=details)))
        if len(text) <= MAX_DETAILS_BYTES:
            stored = SourceEntry.model_validate(json.loads(text))
            kind_of(source).details.of(stored)
            kind_of(source).measure(stored)
            list(kind_of(source).warnings(stored))
            return
    except (DrkitError, ValueError, TypeError, RecursionError) as error:
        raise SourceFailed("its metadata is malformed", "look for a name that is not valid UTF-8") from error
    raise SourceFailed(
        f"its metadata takes {format_size(len(text))}; the limit is {format_size(MAX_DETAILS_BYTES)}", _HINT
    )


def make_room(draft: Descriptor, error: DescriptorTooLarge) -> tuple[Descriptor, SourceEntry]:
    """Fail sources of the namespace that takes the most room, and return the entry that reports this.

    Raises:
        BackupFailed: no source would be left.
    """
    sizes = {
        (entry.name, entry.vault): len(entry.name) + 100 if error.in_summary else len(canonical_json(entry.details))
        for entry in draft.sources
    }
    owner = _largest_owner(sizes)
    owned = [entry for entry in draft.sources if _owner(entry.name) == owner]
    owned.sort(key=lambda entry: -sizes[entry.name, entry.vault])
    largest = owned[0]
    if error.in_summary:  # even failed entries take room there, so one stands for many
        name = owner
        reason = "too many sources for one recovery point; some are not backed up"
        removed = {owner, *(entry.name for entry in owned[: len(owned) // 4 + 1])}
    else:
        name = largest.name
        reason = f"its metadata does not fit into the recovery point; {_HINT}"
        removed = {name}
    failed = SourceEntry(
        name=name, kind=largest.kind, traits=largest.traits, vault=largest.vault, status=FAILED, error=reason
    )
    kept = [entry for entry in draft.sources if entry.name not in removed]
    if largest == failed or not any(entry.stored for entry in kept):
        raise BackupFailed(f"nothing was sealed: {error.message}", error.hint) from error
    return draft.replace(sources=(*kept, failed)), failed


def _owner(source: str) -> str:
    return "/".join(source.split("/")[:2])


def _largest_owner(sizes: Mapping[tuple[str, str], int]) -> str:
    totals: Counter[str] = Counter()
    for (source, _), size in sizes.items():
        totals[_owner(source)] += size
    return totals.most_common(1)[0][0]

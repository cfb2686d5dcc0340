"""Each source's share of the descriptor. A source that exceeds it fails alone, and the point stays readable.

The descriptor lists the sources of a recovery point with their *details*, such as the names and row counts of tables.
Its *summary* lists them without details, and is stored as the comment of a Borg archive. A reader refuses either one
above a fixed size. During a backup, two checks keep one namespace from costing the others their backup:

- ``require_valid_details`` limits each source when it has been read.
- ``make_room`` gives up sources if all of them together are still too large.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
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
_SUMMARY_ENTRY_BYTES = 100
"""A rough size of an entry in the summary, without its name. It only serves to compare namespaces."""
_HINT = "look for a very long comment or setting in the source, or for very many tables"


def require_valid_details(source: Source, details: dict[str, Any]) -> None:
    """Raise ``SourceFailed`` unless the details fit their budget, and every later command can read them."""
    entry = SourceEntry(name=source.name, kind=source.kind, vault="", status=OK)  # only for this test, so in no vault
    try:
        text = canonical_json(to_document(entry.replace(details=details)))
        if len(text) <= MAX_DETAILS_BYTES:
            _read_back(source, text)
            return
    except (DrkitError, ValueError, TypeError, RecursionError) as error:
        raise SourceFailed("its metadata is malformed", "look for a name that is not valid UTF-8") from error

    raise SourceFailed(
        f"its metadata takes {format_size(len(text))}; the limit is {format_size(MAX_DETAILS_BYTES)}", _HINT
    )


def _read_back(source: Source, text: bytes) -> None:
    """Use a serialized entry as later commands will. Only the errors matter, not the results."""
    entry = SourceEntry.model_validate(json.loads(text))

    kind = kind_of(source)
    kind.details.of(entry)
    kind.measure(entry)
    list(kind.warnings(entry))


def make_room(draft: Descriptor, error: DescriptorTooLarge) -> tuple[Descriptor, SourceEntry]:
    """Fail sources of the namespace that takes the most room. One call may not be enough.

    Returns:
        The smaller draft, and its failed entry that reports what was given up.

    Raises:
        BackupFailed: no source would be left, or the draft cannot become smaller.
    """
    owner = _largest_owner(draft.sources, in_summary=error.in_summary)
    owned = [entry for entry in draft.sources if _owner(entry.name) == owner]
    owned.sort(key=lambda entry: _size(entry, in_summary=error.in_summary), reverse=True)
    largest = owned[0]

    if error.in_summary:
        # Failed entries take room in the summary too. So a single one, named after the owner, stands for all.
        name = owner
        reason = "too many sources for one recovery point; some are not backed up"
        largest_quarter = owned[: len(owned) // 4 + 1]
        removed = {owner, *(entry.name for entry in largest_quarter)}
    else:
        name = largest.name
        reason = f"its metadata does not fit into the recovery point; {_HINT}"
        removed = {name}

    kept = [entry for entry in draft.sources if entry.name not in removed]
    failed = SourceEntry(
        name=name, kind=largest.kind, traits=largest.traits, vault=largest.vault, status=FAILED, error=reason
    )

    # If an earlier call has left exactly this entry, the draft is no smaller, and the caller would loop forever.
    is_already_given_up = largest == failed
    if is_already_given_up or not any(entry.stored for entry in kept):
        raise BackupFailed(f"nothing was sealed: {error.message}", error.hint) from error

    return draft.replace(sources=(*kept, failed)), failed


def _largest_owner(entries: Iterable[SourceEntry], *, in_summary: bool) -> str:
    sizes = {(entry.name, entry.vault): _size(entry, in_summary=in_summary) for entry in entries}

    totals: Counter[str] = Counter()
    for (source, _), size in sizes.items():
        totals[_owner(source)] += size

    return max(totals, key=lambda owner: totals[owner])


def _owner(source: str) -> str:
    """Return the kind and the namespace of a source: ``volumes/shop`` for ``volumes/shop/uploads``."""
    return "/".join(source.split("/")[:2])


def _size(entry: SourceEntry, *, in_summary: bool) -> int:
    """Estimate the bytes that an entry takes in the summary, or else in the full descriptor."""
    if in_summary:
        return len(entry.name) + _SUMMARY_ENTRY_BYTES
    return len(canonical_json(entry.details))

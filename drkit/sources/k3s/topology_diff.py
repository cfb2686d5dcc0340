"""The differences between two topologies, by resource and field.

A topology is the JSON document in which a backup records the nodes and Hetzner's resources. This code runs when the
user compares two recovery points. A *resource* is an entry of an outermost list, such as ``nodes[k3s-w1]``. One that
was added or removed is a single difference, and any other has one difference for each changed field.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from drkit.common.disclosure.hidden_values import HIDDEN
from drkit.sources.interfaces.source_kind import PointDifference, diff_mappings
from drkit.vault.base import Vault
from drkit.vault.points import archive_reader
from drkit.vault.points.descriptor import SourceEntry

IDENTIFYING_FIELDS = ("name", "key", "type", "id")
"""List entries are matched by the first of these fields that is present and unique in all entries."""


def diff_topology(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> list[PointDifference]:
    """Read and compare two stored topologies."""
    before = group_by_resource(archive_reader.read_json_archive(vaults, old))
    after = group_by_resource(archive_reader.read_json_archive(vaults, new))

    changes: list[PointDifference] = []
    for resource in sorted(before.keys() | after.keys()):
        if resource not in before:
            changes.append(PointDifference(source=new.name, item=resource, change="added"))
        elif resource not in after:
            changes.append(PointDifference(source=new.name, item=resource, change="removed"))
        else:
            changed_fields = diff_mappings(new.name, resource, before[resource], after[resource])
            changes += map(_hide_free_form, changed_fields)

    return changes


def _hide_free_form(change: PointDifference) -> PointDifference:
    """Hide the free-form parts of a topology. k3s copies its arguments and environment into annotations."""
    # An item is a resource and a field, such as "nodes[k3s-w1] annotations.k3s.io/node-args".
    is_driver_setting = "storage_classes." in change.item and not change.item.endswith(".provisioner")
    if " annotations." not in change.item and not is_driver_setting:
        return change

    return change.replace(
        before=HIDDEN if change.before else change.before,
        after=HIDDEN if change.after else change.after,
    )


def group_by_resource(document: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Group a document's values by the first list entry on their path.

    ``nodes[k3s-w1].labels.zone`` is ``labels.zone`` of ``nodes[k3s-w1]``. Values outside any list have the key ``""``.
    """
    resources: dict[str, dict[str, Any]] = {}
    for path, value in flatten_document(document):
        head, bracket, rest = path.partition("]")
        if bracket:
            resource = head + bracket
            field = rest.lstrip(".")
        else:
            resource = ""
            field = path

        resources.setdefault(resource, {})[field] = value

    return resources


def flatten_document(document: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each leaf value with its path, such as ``nodes[k3s-w1].labels.zone``."""
    if isinstance(document, dict) and document:
        for key in sorted(document):
            yield from flatten_document(document[key], f"{path}.{key}" if path else str(key))
    elif isinstance(document, list) and document:
        for name, entry in _identify_entries(document):
            yield from flatten_document(entry, f"{path}[{name}]")
    else:
        yield path, document


def _identify_entries(entries: list[Any]) -> Iterator[tuple[str, Any]]:
    """Yield each entry with a name that survives a change of order. Without such names, yield the positions."""
    for field in IDENTIFYING_FIELDS:
        names = [str(entry.get(field, "")) if isinstance(entry, dict) else "" for entry in entries]
        are_unique = len(set(names)) == len(names)
        if all(names) and are_unique:
            yield from zip(names, entries, strict=True)
            return

    for position, entry in enumerate(entries):
        yield str(position), entry

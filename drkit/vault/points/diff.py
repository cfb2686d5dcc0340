"""Differences between two recovery points.

Tables, rows, versions and sizes come from the descriptors. Comparing cluster objects and topology reads the archives.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from typing import Any

from drkit.common.disclosure.hidden_values import HIDDEN
from drkit.sources.objects import object_diff, read_export
from drkit.sources.objects.apply_order import TypedObject
from drkit.vault.points import archive_reader
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.point import SourceCopies
from drkit.vault.vault import Vault

IDENTIFYING_FIELDS = ("name", "key", "type", "id")
"""List entries are matched by the first of these fields that is present and unique in all entries."""


@dataclass(frozen=True)
class PointDifference:
    """One item of a source that was ``added``, ``removed`` or ``changed``."""

    source: str
    item: str
    change: str
    before: Any = None
    after: Any = None

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def diff_descriptors(old: Descriptor, new: Descriptor) -> tuple[PointDifference, ...]:
    """Return the differences between two descriptors, sorted by source name."""
    before = {source.name: source for source in old.sources}
    after = {source.name: source for source in new.sources}
    changes: list[PointDifference] = []
    for name in sorted(before.keys() | after.keys()):
        if name not in after:
            changes.append(PointDifference(name, "source", "removed"))
        elif name not in before:
            changes.append(PointDifference(name, "source", "added"))
        else:
            changes += _diff_source(before[name], after[name])
    return tuple(changes)


def _diff_source(old: SourceEntry, new: SourceEntry) -> list[PointDifference]:
    name = new.name
    changes = []
    if old.status != new.status:
        changes.append(PointDifference(name, "status", "changed", old.status, new.status))
    if not (old.ok and new.ok):
        return changes
    changes += diff_mappings(name, "table", _rows(old), _rows(new))
    new_checksums = _checksums(new)
    changes += [
        PointDifference(name, f"contents of table {table}", "changed")
        for table, checksum in _checksums(old).items()
        if new_checksums.get(table, checksum) != checksum
    ]
    if new.kind == "command":
        changes += diff_mappings(name, "table", old.details.get("counts", {}), new.details.get("counts", {}))
    changes += _diff_files(old, new)
    changes += diff_mappings(name, "sequence", _last_values(old), _last_values(new))
    changes += diff_mappings(name, "extension", _extensions(old), _extensions(new))
    return changes + diff_mappings(name, "", _scalar_values(old), _scalar_values(new))


def _diff_files(old: SourceEntry, new: SourceEntry) -> list[PointDifference]:
    """Compare file lists. Contents may be secret, so only paths are reported."""
    before: Any = old.details.get("files", {})
    after: Any = new.details.get("files", {})
    if new.kind == "volumes":  # their fingerprint counts the files and does not list them
        return diff_mappings(new.name, "", {"files": before}, {"files": after})
    return [replace(change, before=None, after=None) for change in diff_mappings(new.name, "", before, after)]


def _scalar_values(source: SourceEntry) -> dict[str, Any]:
    versions = source.details.get("versions", {})
    values = {
        "large objects": _fingerprint(source).get("large_objects"),
        "PostgreSQL": versions.get("postgresql"),
        "Kubernetes": versions.get("kubernetes"),
        "k3s": source.details.get("k3s"),
        "bytes": source.size if source.kind in {"database", "command"} else None,
        "digest" if source.kind == "volumes" else "statements": source.details.get("digest"),
    }
    return {name: value for name, value in values.items() if value is not None}


def diff_mappings(source: str, prefix: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> list[PointDifference]:
    """Return the differences between two mappings, each labeled with ``prefix`` and its key."""
    changes = []
    for key in sorted(old.keys() | new.keys()):
        label = f"{prefix} {key}".strip()
        if key not in old or key not in new:
            changes.append(
                PointDifference(source, label, "added" if key in new else "removed", old.get(key), new.get(key))
            )
        elif old[key] != new[key]:
            changes.append(PointDifference(source, label, "changed", old[key], new[key]))
    return changes


def _fingerprint(source: SourceEntry) -> Mapping[str, Any]:
    fingerprint: Mapping[str, Any] = source.details.get("fingerprint", {})
    return fingerprint


def _rows(source: SourceEntry) -> dict[str, int]:
    return {name: table["rows"] for name, table in _fingerprint(source).get("tables", {}).items()}


def _checksums(source: SourceEntry) -> dict[str, str]:
    tables = _fingerprint(source).get("tables", {})
    return {name: table["checksum"] for name, table in tables.items() if "checksum" in table}


def _last_values(source: SourceEntry) -> dict[str, int]:
    return {name: state[0] for name, state in _fingerprint(source).get("sequences", {}).items()}


def _extensions(source: SourceEntry) -> dict[str, str]:
    return dict(source.details.get("versions", {}).get("extensions", {}))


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
    for field in IDENTIFYING_FIELDS:
        names = [str(entry.get(field, "")) if isinstance(entry, dict) else "" for entry in entries]
        if all(names) and len(set(names)) == len(names):
            yield from zip(names, entries, strict=True)
            return
    for position, entry in enumerate(entries):
        yield str(position), entry


def group_by_resource(document: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Group a document's values by the first list entry on their path.

    ``nodes[k3s-w1].labels.zone`` is ``labels.zone`` of ``nodes[k3s-w1]``. Values outside any list have the key ``""``.
    """
    resources: dict[str, dict[str, Any]] = {}
    for path, value in flatten_document(document):
        head, bracket, rest = path.partition("]")
        resource, field = (head + bracket, rest.lstrip(".")) if bracket else ("", path)
        resources.setdefault(resource, {})[field] = value
    return resources


def diff_archives(
    old: Descriptor, new: Descriptor, vaults: Mapping[str, Vault], warn: Callable[[str], None] = lambda _: None
) -> tuple[PointDifference, ...]:
    """Return the differences inside the archives of sources that both points have.

    If a descriptor lists several copies of a source, the first readable one is used, and ``warn`` gets a message.

    Raises:
        VerificationFailed: an archive does not match its descriptor.
    """
    before, after = (SourceCopies(source for source in point.sources if source.archive) for point in (old, new))
    return before.with_fallback(lambda: after.with_fallback(lambda: _compare(before, after, vaults), warn), warn)


def _compare(before: SourceCopies, after: SourceCopies, vaults: Mapping[str, Vault]) -> tuple[PointDifference, ...]:
    changes: list[PointDifference] = []
    for source in sorted(after.values(), key=lambda source: source.name):
        earlier = before.get(source.name)
        if earlier is None or earlier.sha256 == source.sha256:
            continue
        if source.kind == "manifests":
            changes += _diff_manifests(earlier, source, vaults)
        elif source.kind == "topology":
            changes += _diff_topology(earlier, source, vaults)
    return tuple(changes)


def _diff_manifests(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> list[PointDifference]:
    def read_objects(source: SourceEntry) -> Generator[TypedObject, None, None]:
        with open_checked(vaults[source.vault], source) as reader:
            yield from read_export.restorable_objects(read_export.read_raw_objects(reader.read, source.details))

    with closing(read_objects(old)) as before, closing(read_objects(new)) as after:
        changed = object_diff.diff_objects(before, after)
    return [change for item in changed for change in _object_differences(new.name, item)]


def _object_differences(source: str, item: object_diff.ObjectChange) -> list[PointDifference]:
    label = f"{item.kind} {item.namespace}/{item.name}" if item.namespace else f"{item.kind} {item.name}"
    if not item.fields:
        return [PointDifference(source, label, item.change)]
    return [
        PointDifference(source, f"{label} {field.path}", field.change, field.before or None, field.after or None)
        for field in item.fields
    ]


def _diff_topology(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> list[PointDifference]:
    before, after = (group_by_resource(archive_reader.read_json_archive(vaults, source)) for source in (old, new))
    changes: list[PointDifference] = []
    for resource in sorted(before.keys() | after.keys()):
        if resource in before and resource in after:
            changes += map(_hide_annotation, diff_mappings(new.name, resource, before[resource], after[resource]))
        else:
            changes.append(PointDifference(new.name, resource, "added" if resource in after else "removed"))
    return changes


def _hide_annotation(change: PointDifference) -> PointDifference:
    """Hide the one free-form part of a topology. k3s copies its arguments and environment into annotations."""
    if " annotations." not in change.item:
        return change
    return replace(change, before=change.before and HIDDEN, after=change.after and HIDDEN)

"""Completing a partial manifest export: each kind comes from the newest export that could read it.

An export is *partial* if the backup could not list some kinds of object. A kind may stay unreadable for weeks, so going
back to the last complete export would make all other objects weeks old too.

While a restore is planned, ``select_earlier`` finds older exports, and ``with_earlier`` records which kinds each one
supplies. ``earlier_objects`` or ``earlier_files`` reads them later.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

from drkit.cluster.kube.api import Object, Resource
from drkit.common import process
from drkit.common.clock import format_timestamp
from drkit.common.errors import DrkitError
from drkit.sources.objects import read_export
from drkit.sources.objects.details import EarlierExport, ExportDetails
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import ChecksumReader, open_checked
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import Point
from drkit.vault.points.selection import SelectedSource

_Item = TypeVar("_Item")


def select_earlier(
    choice: SelectedSource, points: Sequence[Point], vaults: Collection[str]
) -> Iterator[SelectedSource]:
    """Yield the older exports that may have what a partial one is missing, down to the first complete one.

    Args:
        choice: the partial export, and its recovery point.
        points: all recovery points, newest first.
        vaults: the names of the vaults that can be read.
    """
    position = [point.id for point in points].index(choice.point.id)
    older_points = points[position + 1 :]
    seen_errors = {choice.source.error}

    for point in older_points:
        for source in point.restorable_sources:
            if source.name != choice.source.name or source.vault not in vaults:
                continue
            if source.error and source.error in seen_errors:  # it failed in the same way as a newer export
                continue

            yield SelectedSource(source, point)
            if source.ok:
                return
            seen_errors.add(source.error)


def with_earlier(source: SourceEntry, earlier: Iterable[SourceEntry]) -> SourceEntry:
    """Return the entry with the older exports that supply its missing kinds. ``earlier`` is newest first."""
    newest = ExportDetails.of(source)
    newer_exports = [newest]

    supplements = []
    for older in earlier:
        details = ExportDetails.of(older)
        if kinds := _supplied_kinds(details, newer_exports):
            supplements.append(EarlierExport(source=older, kinds=kinds))
        newer_exports.append(details)

    return source.replace(details=newest.replace(earlier=supplements).document())


def _supplied_kinds(older: ExportDetails, newer_exports: Sequence[ExportDetails]) -> list[str]:
    """Return the directories of the kinds that have objects in ``older``, and that failed in every newer export."""
    directories = []
    for directory, kind in read_export.exported_kinds(older).items():
        has_objects = older.kinds[directory].listed > 0
        failed_ever_since = all(directory not in newer.kinds and has_failed(kind, newer) for newer in newer_exports)
        if has_objects and failed_ever_since:
            directories.append(directory)

    return directories


def has_failed(kind: Resource, export: ExportDetails) -> bool:
    """Return whether an export could not read the kind, or the kind's entire API group."""
    failures = {_group_and_plural(name) for name in export.unreadable}
    return (kind.group, kind.plural) in failures or (kind.group, "") in failures


def _group_and_plural(name: str) -> tuple[str, str]:
    """Parse ``[GROUP/]VERSION[/PLURAL]``, such as ``v1/pods`` or ``apps/v1``. A missing part is empty."""
    if name == "v1" or name.startswith("v1/"):
        name = f"/{name}"  # the core group has no name

    group, _, version_and_plural = name.partition("/")
    _version, _, plural = version_and_plural.partition("/")
    return group, plural


def unreadable_kinds(source: SourceEntry) -> dict[str, str]:
    """Return the error of each kind that an export could not list. API groups that did not answer are not included."""
    errors = {}
    for name, error in ExportDetails.of(source).unreadable.items():
        _group, plural = _group_and_plural(name)
        if plural:
            errors[name] = error

    return errors


def earlier_objects(
    vaults: Mapping[str, Vault], source: SourceEntry, warn: Callable[[str], None]
) -> list[tuple[Resource, Object]]:
    """Return the raw objects that older exports supply."""
    return _read_earlier(vaults, source, _read_objects, warn)


def earlier_files(
    vaults: Mapping[str, Vault], source: SourceEntry, warn: Callable[[str], None]
) -> list[tuple[str, list[bytes]]]:
    """Return the path and content of the files that older exports supply."""
    return _read_earlier(vaults, source, _read_files, warn)


def _read_earlier(
    vaults: Mapping[str, Vault],
    source: SourceEntry,
    read: Callable[[ChecksumReader, EarlierExport], list[_Item]],
    warn: Callable[[str], None],
) -> list[_Item]:
    """Collect what ``read`` finds in each older export. A damaged one supplies nothing, and only causes a warning."""
    items: list[_Item] = []
    for supplement in ExportDetails.of(source).earlier:
        older = supplement.source
        kinds = ", ".join(supplement.kinds)
        when = format_timestamp(older.ended) if older.ended else "an earlier day"

        try:
            with open_checked(vaults[older.vault], older) as reader:
                supplied = read(reader, supplement)
                # The reader verifies the checksum only at the end of the archive.
                while reader.read(read_export.MAX_OBJECT_BYTES):
                    pass
        except DrkitError as error:
            if error.transient or process.is_stopping():
                raise
            warn(f"{kinds}: not restored, because the backup of {when} is unreadable: {error.message}")
        else:
            items += supplied
            warn(f"{kinds}: taken from the backup of {when}, the newest that could read them")

    return items


def _read_objects(reader: ChecksumReader, supplement: EarlierExport) -> list[tuple[Resource, Object]]:
    details = ExportDetails.of(supplement.source)
    all_kinds = read_export.exported_kinds(details)
    supplied_kinds = {kind for directory, kind in all_kinds.items() if directory in supplement.kinds}

    objects = read_export.read_raw_objects(reader.read, details)
    return [(kind, obj) for kind, obj in objects if kind in supplied_kinds]


def _read_files(reader: ChecksumReader, supplement: EarlierExport) -> list[tuple[str, list[bytes]]]:
    files = []
    for path, chunks in read_export.read_export_files(reader.read, ExportDetails.of(supplement.source)):
        content = list(chunks)  # the export passes its verification only if every file is read
        if _kind_of_file(path) in supplement.kinds:
            files.append((path, content))

    return files


def _kind_of_file(path: str) -> str:
    """Return ``core/pods`` for both ``raw/core/pods.jsonl`` and ``objects/namespaces/shop/core/pods/web.yaml``."""
    if path.endswith(".jsonl"):
        directory = path.removesuffix(".jsonl")
    else:
        directory, _, _file_name = path.rpartition("/")

    group_and_plural = directory.split("/")[-2:]
    return "/".join(group_and_plural)

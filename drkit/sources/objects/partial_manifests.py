"""Completing a partial manifest export: each kind comes from the newest export that could read it.

A kind may stay unreadable for weeks, and that must not make the other objects any older.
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
    """Yield the older exports that may have what a partial one is missing. ``points`` are newest first."""
    errors = {choice.source.error}
    for point in points[[point.id for point in points].index(choice.point.id) + 1 :]:
        for source in point.restorable_sources:
            if source.name == choice.source.name and source.vault in vaults and source.error not in errors - {""}:
                yield SelectedSource(source, point)
                if source.ok:
                    return
                errors.add(source.error)


def with_earlier(source: SourceEntry, earlier: Iterable[SourceEntry]) -> SourceEntry:
    """Return the entry with the older exports that supply its missing kinds. ``earlier`` is newest first."""
    newer = [ExportDetails.of(source)]
    supplements = []
    for older in earlier:
        details = ExportDetails.of(older)
        kinds = [
            directory
            for directory, kind in read_export.exported_kinds(details).items()
            if details.kinds[directory].listed
            and all(directory not in export.kinds and _has_failed(kind, export) for export in newer)
        ]
        if kinds:
            supplements.append(EarlierExport(source=older, kinds=kinds))
        newer.append(details)
    return source.replace(details=newer[0].replace(earlier=supplements).document())


def _has_failed(kind: Resource, export: ExportDetails) -> bool:
    return any(_group_and_plural(name) in {(kind.group, kind.plural), (kind.group, "")} for name in export.unreadable)


def _group_and_plural(name: str) -> tuple[str, str]:
    """Parse ``[GROUP/]VERSION[/PLURAL]``."""
    parts = name.split("/")
    return ("", "".join(parts[1:])) if parts[0] == "v1" else (parts[0], "".join(parts[2:]))


def unreadable_kinds(source: SourceEntry) -> dict[str, str]:
    """Return the error of each kind that an export could not list. API groups that did not answer are not included."""
    return {name: error for name, error in ExportDetails.of(source).unreadable.items() if _group_and_plural(name)[1]}


def earlier_objects(
    vaults: Mapping[str, Vault], source: SourceEntry, warn: Callable[[str], None]
) -> list[tuple[Resource, Object]]:
    """Return the raw objects that older exports supply."""

    def read(reader: ChecksumReader, older: SourceEntry, kinds: Collection[str]) -> list[tuple[Resource, Object]]:
        resources = {
            kind for name, kind in read_export.exported_kinds(ExportDetails.of(older)).items() if name in kinds
        }
        return [
            item for item in read_export.read_raw_objects(reader.read, ExportDetails.of(older)) if item[0] in resources
        ]

    return _read_earlier(vaults, source, read, warn)


def earlier_files(
    vaults: Mapping[str, Vault], source: SourceEntry, warn: Callable[[str], None]
) -> list[tuple[str, list[bytes]]]:
    """Return the path and content of the files that older exports supply."""

    def read(reader: ChecksumReader, older: SourceEntry, kinds: Collection[str]) -> list[tuple[str, list[bytes]]]:
        files = (
            (path, list(chunks)) for path, chunks in read_export.read_export_files(reader.read, ExportDetails.of(older))
        )
        return [(path, chunks) for path, chunks in files if _kind_of_file(path) in kinds]

    return _read_earlier(vaults, source, read, warn)


def _kind_of_file(path: str) -> str:
    directory = path.removesuffix(".jsonl") if path.endswith(".jsonl") else path.rpartition("/")[0]
    return "/".join(directory.split("/")[-2:])


def _read_earlier(
    vaults: Mapping[str, Vault],
    source: SourceEntry,
    read: Callable[[ChecksumReader, SourceEntry, Collection[str]], list[_Item]],
    warn: Callable[[str], None],
) -> list[_Item]:
    items: list[_Item] = []
    for supplement in ExportDetails.of(source).earlier:
        older = supplement.source
        kinds = supplement.kinds
        when = format_timestamp(older.ended) if older.ended else "an earlier day"
        try:
            with open_checked(vaults[older.vault], older) as reader:
                supplied = read(reader, older, kinds)
                while reader.read(read_export.MAX_OBJECT_BYTES):
                    pass
        except DrkitError as error:
            if error.transient or process.is_stopping():
                raise
            warn(f"{', '.join(kinds)}: not restored, because the backup of {when} is unreadable: {error.message}")
        else:
            items += supplied
            warn(f"{', '.join(kinds)}: taken from the backup of {when}, the newest that could read them")
    return items

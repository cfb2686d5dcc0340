"""Verifying and comparing the exports in a vault."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from contextlib import closing

from drkit.cluster.kube.object_diff import TypedObject, diff_objects
from drkit.common.findings import Finding
from drkit.common.text_format import first_lines
from drkit.common.values import Ref
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.dry_run import dry_run_objects
from drkit.sources.objects.read_export import read_raw_objects, restorable_objects
from drkit.steps.source_kind import (
    PointDifference,
    VerifyCall,
)
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.vault import Vault

_MAX_SHOWN = 20


def verify_export(call: VerifyCall) -> list[Finding]:
    """Compare an export with its details. If the call has a cluster, also apply the objects there as a dry run."""
    name, api = call.entry.name, call.api
    with closing(_read_objects(call.vault, call.entry)) as objects:
        if api is None:
            for _ in objects:
                pass
            return []
        result = dry_run_objects(api, restorable_objects(objects))
    call.reporter.note(f"{name}: {result.accepted} objects are accepted by {api.server}")
    if result.skipped:
        call.reporter.note(f"{name}: {len(result.skipped)} objects skipped: a dry run cannot test them")
    refused = [
        f"{api.server} refuses {item.kind} {item.namespace}/{item.name}: {item.reason}" for item in result.refused
    ]
    return [Finding(message=text) for text in first_lines(refused, _MAX_SHOWN)]


def diff_exports(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> Iterator[PointDifference]:
    """Yield the objects that were added or removed, and the fields that have changed."""
    with (
        closing(_read_objects(vaults[old.vault], old)) as before,
        closing(_read_objects(vaults[new.vault], new)) as after,
    ):
        changed = diff_objects(restorable_objects(before), restorable_objects(after))
    for item in changed:
        label = f"{item.kind} {Ref(item.namespace, item.name)}"
        if not item.fields:
            yield PointDifference(source=new.name, item=label, change=item.change)
        for field in item.fields:
            yield PointDifference(
                source=new.name,
                item=f"{label} {field.path}",
                change=field.change,
                before=field.before or None,
                after=field.after or None,
            )


def _read_objects(vault: Vault, entry: SourceEntry) -> Generator[TypedObject]:
    with open_checked(vault, entry) as reader:
        yield from read_raw_objects(reader.read, ExportDetails.of(entry))

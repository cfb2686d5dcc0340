"""What the report of a restore says about Kubernetes objects."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from typing import TYPE_CHECKING, Final

from drkit.cluster.manifests.list_objects import kind_directory
from drkit.cluster.manifests.restorable import is_account_token
from drkit.common.text_format import join_truncated
from drkit.points.partial_manifests import unreadable_kinds
from drkit.restore.objects.object_selection import SOURCE
from drkit.restore.objects.object_verification import qualified_name
from drkit.restore.plan.rebuild_spec import MANIFESTS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.points.descriptor import SourceEntry
    from drkit.restore.context import RestoreContext
    from drkit.restore.engine.executor import StepCall
    from drkit.restore.objects.apply import ApplySummary
    from drkit.restore.objects.object_selection import ObjectEntry, SpooledObjects
    from drkit.restore.objects.object_verification import ObjectVerification


_MAX_FIELDS: Final = 10
_ESSENTIAL_FIELD: Final = re.compile(r"spec\.(clusterIP|volumeName|ports\[.*\]\.nodePort)")
"""Other fields may differ because a running controller has changed them. These mean a lost address or volume."""


def report_applied(call: StepCall, objects: SpooledObjects, summary: ApplySummary) -> None:
    """Report the objects that were overwritten, and the tokens that clients outside the cluster have to fetch again."""
    for note in summary.taken_over:
        call.note(f"{note.name}: took over field ownership: {note.reason}")
    for note in summary.replaced:
        call.note(f"{note.name}: recreated: {note.reason}")
    for entry in objects.entries:
        if entry.kind.kind == "Secret" and is_account_token(objects.load(entry)):
            call.reissue(f"copies of the token in {entry}: a recreated Secret has a new one")


def report_unreadable(call: StepCall, source: SourceEntry) -> None:
    """Report the kinds whose current objects are in no backup."""
    for kind, error in unreadable_kinds(source).items():
        reason = f"the backup could not read them: {error}"
        call.partial(f"the newest state of {kind}", reason=reason, retry="apply these objects from your own manifests")


def find_missing(objects: SpooledObjects, comparison: ObjectVerification) -> list[ObjectEntry]:
    """Return the entries of the objects that the comparison did not find."""
    missing = {(result.kind, name) for result in comparison.kinds for name in result.missing}
    return [
        entry
        for entry in objects.entries
        if missing and (kind_directory(entry.kind), qualified_name(entry.namespace, entry.name)) in missing
    ]


def report_comparison(
    call: StepCall,
    context: RestoreContext,
    objects: SpooledObjects,
    comparison: ObjectVerification,
    refused: Mapping[ObjectEntry, str],
) -> None:
    """Make the step partial if objects are refused or missing, and warn about each unexplained difference."""
    missing = dict.fromkeys(find_missing(objects, comparison), "not found in the restored cluster")
    for entry, reason in {**missing, **refused}.items():
        call.partial(str(entry), reason=reason, retry=_retry_command(context, entry))
    rebuilt = context.plan.mode == MANIFESTS and not context.plan.request.namespaces
    explained: Counter[str] = Counter()
    for result in comparison.kinds:
        explained.update(result.explained)
        for change in result.different:
            # Without the values, which may be secret in any kind of object.
            paths = join_truncated([f"{item.path} {item.change}" for item in change.fields], _MAX_FIELDS)
            name = f"{result.kind} {qualified_name(change.namespace, change.name)}"
            if rebuilt and any(_ESSENTIAL_FIELD.fullmatch(item.path) for item in change.fields):
                call.partial(
                    f"fields of {name}", reason=paths, retry="free the old address or volume, then recreate the object"
                )
            else:
                call.warn(f"{name} differs from the backup: {paths}")
        if result.omitted:
            call.warn(f"{result.kind} left out: {', '.join(result.omitted)}")
    if explained:
        counts = ", ".join(f"{rule} {count}" for rule, count in sorted(explained.items()))
        call.note(f"objects with expected differences, by rule: {counts}")


def _retry_command(context: RestoreContext, entry: ObjectEntry) -> str:
    plan = context.plan
    if plan.request.expires or plan.request.namespaces:
        return "fix the cause and repeat the restore"
    point = next((source.point for source in plan.sources if source.source == SOURCE), "latest")
    accept = [] if context.sources[SOURCE].ok else ["--accept-incomplete"]
    return shlex.join(["drkit", "restore", "--to", plan.target, "--point", point, "--only", entry.selector, *accept])

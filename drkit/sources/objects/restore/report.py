"""Add the results of applying and comparing objects to the report of a restore.

``call.note`` and ``call.warn`` only add text, and ``call.reissue`` names a credential that the user has to update.
``call.partial`` names something that was not restored: later steps still run, but the restore exits with 3.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from drkit.cluster.kube.object_diff import CHANGED, FieldChange, ObjectChange
from drkit.cluster.kube.restorable import is_account_token
from drkit.common.text_format import join_truncated
from drkit.sources.objects.partial_manifests import unreadable_kinds
from drkit.sources.objects.restore.apply import ApplySummary
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects
from drkit.sources.objects.restore.verification import ObjectVerification, find_missing, qualified_name
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.request import RestoreMode
from drkit.target.live_objects import MANIFESTS_SOURCE
from drkit.vault.points.descriptor import SourceEntry

_MAX_LISTED_FIELDS: Final = 10
_FROM_LIST_INDEX: Final = re.compile(r"\[\d+\].*")
_ESSENTIAL_FIELD: Final = re.compile(r"spec\.(clusterIP|volumeName|ports\[.*\]\.nodePort)")
"""A difference here means a lost address or volume. Other fields may differ because a controller has changed them."""

_log = logging.getLogger(__name__)


def report_applied(call: StepCall, objects: SpooledObjects, summary: ApplySummary) -> None:
    """Report the objects that were overwritten, and the tokens that clients outside the cluster have to fetch again."""
    for note in summary.taken_over:
        call.note(f"{note.name}: took over field ownership: {note.reason}")
    for note in summary.replaced:
        call.note(f"{note.name}: recreated: {note.reason}")

    for entry in objects.entries:
        if entry.kind.kind == "Secret" and is_account_token(objects.load(entry)):
            call.reissue(f"every use of the token in {entry}", "a recreated Secret has a new one")


def report_unreadable(call: StepCall, source: SourceEntry) -> None:
    """Report the kinds that this backup could not read. At best, their objects come from an older backup."""
    for kind, error in unreadable_kinds(source).items():
        reason = f"the backup could not read them: {error}"
        call.partial(f"the newest state of {kind}", reason=reason, retry="apply these objects from your own manifests")


def report_comparison(
    call: StepCall,
    objects: SpooledObjects,
    comparison: ObjectVerification,
    refused: Mapping[ObjectEntry, str],
) -> None:
    """Make the step partial if objects are refused or missing, and warn about each unexplained difference."""
    unrestored = dict.fromkeys(find_missing(objects, comparison), "not found in the restored cluster")
    unrestored.update(refused)
    for entry, reason in unrestored.items():
        call.partial(str(entry), reason=reason, retry=_retry_command(call.context, entry), namespace=entry.namespace)

    explained: Counter[str] = Counter()
    for result in comparison.kinds:
        explained.update(result.explained)
        for change in result.different:
            _report_difference(call, result.kind, change)
        if result.omitted:
            call.warn(f"{result.kind} left out: {', '.join(result.omitted)}")

    if explained:
        counts = ", ".join(f"{rule} {count}" for rule, count in sorted(explained.items()))
        _log.info("objects with expected differences, by rule: %s", counts)


def _report_difference(call: StepCall, kind: str, change: ObjectChange) -> None:
    name = f"{kind} {qualified_name(change.namespace, change.name)}"
    paths = describe_fields(change.fields)

    # A lost address or volume makes the restore partial only in a rebuild from manifests that renames no namespace.
    is_rebuilt = call.context.plan.mode is RestoreMode.MANIFESTS and not call.context.request.namespaces
    is_essential = any(_ESSENTIAL_FIELD.fullmatch(field.path) for field in change.fields)

    if is_rebuilt and is_essential:
        retry = "free the old address or volume, then recreate the object"
        call.partial(f"fields of {name}", reason=paths, retry=retry, namespace=change.namespace)
    else:
        call.warn(f"{name} differs from the backup: {paths}; if you had set this yourself, set it again")


def describe_fields(changes: Iterable[FieldChange]) -> str:
    """Name the changed fields, without their values, which may be secret. Several in one unnamed list count as one."""
    groups: dict[str, list[FieldChange]] = defaultdict(list)
    for change in changes:
        groups[_FROM_LIST_INDEX.sub("", change.path)].append(change)

    phrases = []
    for path, (first, *others) in groups.items():
        phrases.append(f"{path} {CHANGED}" if others else f"{first.path} {first.change}")

    return join_truncated(phrases, _MAX_LISTED_FIELDS)


def _retry_command(context: RestoreContext, entry: ObjectEntry) -> str:
    plan = context.plan
    if plan.policies.isolates_workloads or plan.request.namespaces:
        return "fix the cause and repeat the restore"

    if plan.policies.swaps_live_data:
        return context.retry_command(MANIFESTS_SOURCE, selector=entry.selector)

    point = plan.point_of(MANIFESTS_SOURCE)
    command = ["drkit", "restore", "--to", plan.target, "--point", point, "--only", entry.selector]
    if not context.sources[MANIFESTS_SOURCE].ok:
        command.append("--allow-data-loss")

    return shlex.join(command)

"""Choose between the two backups of a database server in a pod: its dump, and the files in its volume.

The dump is preferred, because a verification has restored it. The server then starts without its old files, and gets
the dump. The files are used if the restore has no dump, if the user has chosen the volume with ``--take``, or if the
dump has a gap and the files are consistent.

If later dumps have failed, the files are newer. But they also have the damage that made those dumps fail, so the user
decides.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Collection, Sequence
from datetime import timedelta

from drkit.sources.dump_parts import parts_of_dump
from drkit.sources.interfaces.source import Details
from drkit.sources.volumes.details import COPIED_WHILE_RUNNING, VolumeDetails
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.request import KEEP_EXISTING
from drkit.vault.points.applications import is_among
from drkit.vault.points.archive_names import point_time
from drkit.vault.points.descriptor import SourceEntry

_BY_HAND = timedelta(hours=12)
"""A backup of only the cluster, by hand, may be this much newer than a dump that has not failed."""


def keep_existing_data(draft: PlanDraft) -> dict[str, set[str]]:
    """Deselect the kept sources, and return the selected sources that each of them takes along.

    A dump and the files of its database would overwrite the same data, so they are kept together.
    """
    groups = []
    for volume in draft.selected_of_kind("volumes"):
        parts = [part.name for dump in VolumeDetails.of(volume).dumps for part in _selected_parts(draft, dump)]
        groups.append({volume.name, *parts})

    kept = {}
    for source in sorted(_kept_sources(draft)):
        names = {source}
        while related := {name for group in groups if group & names for name in group} - names:
            names |= related
        kept[source] = names.intersection(draft.selected)

    draft.selected = set(draft.selected).difference(*kept.values())
    return kept


def _kept_sources(draft: PlanDraft) -> set[str]:
    """Return the sources whose data has survived, or for which the user prefers what a refill has found."""
    survey = draft.survey
    if survey.refill and draft.request.volumes == KEEP_EXISTING:
        return set(survey.refill.used_data)
    return {source for source, found in survey.data.items() if found.kept}


def choose_dumps_or_files(draft: PlanDraft) -> None:
    """Take the dumps out of the draft whose files the user has chosen, and offer the files where they are newer."""
    volumes_by_dump = defaultdict(list)
    for volume in draft.selected_of_kind("volumes"):
        for dump in VolumeDetails.of(volume).dumps:
            volumes_by_dump[dump].append(volume)

    taken = dict(draft.request.take)
    for dump, volumes in volumes_by_dump.items():
        parts = _selected_parts(draft, dump)
        if not parts or any(part.name in taken for part in parts):
            continue

        if any(volume.name in taken for volume in volumes):
            draft.withdraw(part.name for part in parts)
        elif all(_has_failed_since(draft, part, volume) for part in parts for volume in volumes):
            _offer_files(draft, dump, volumes)
        elif gaps := "; ".join(gap for part in parts for gap in Details.of(part).gaps.values()):
            _close_gaps(draft, dump, gaps, volumes)


def _close_gaps(draft: PlanDraft, dump: str, gaps: str, volumes: Sequence[SourceEntry]) -> None:
    """Use the files, which have what the dump has left out, unless they are older or may be inconsistent."""
    parts = _selected_parts(draft, dump)
    are_as_new = all(draft.points[volume.name] >= draft.points[part.name] for part in parts for volume in volumes)

    # A move reads the files once more, and nothing says yet whether the server will be quiet then.
    are_consistent = not _may_be_torn(volumes) and not draft.policies.moves_live_cluster

    if are_as_new and are_consistent:
        draft.note(f"{dump} has a gap: {gaps}")
        draft.withdraw(part.name for part in parts)
    else:
        options = options_to_use_files(draft, dump)
        draft.warn(f"{dump}: {gaps}; to use the files of its server, which may be inconsistent: {options}")


def _may_be_torn(volumes: Sequence[SourceEntry]) -> bool:
    # Several volumes were not read at the same moment.
    return len(volumes) > 1 or not volumes[0].ok or VolumeDetails.of(volumes[0]).dumped_while_running


def _offer_files(draft: PlanDraft, dump: str, volumes: Sequence[SourceEntry]) -> None:
    message = f"{dump} comes from an older dump, because the later ones have failed"

    state = "may be inconsistent" if _may_be_torn(volumes) else "may have the same damage"
    hint = f"to use the newer files of its server, which {state}: {options_to_use_files(draft, dump)}"

    if draft.policies.asks_before_older_data:
        draft.warn_of_loss(message, hint)
    else:
        draft.warn(f"{message}; {hint}")


def options_to_use_files(draft: PlanDraft, dump: str) -> str:
    """Return the options that restore a server from its files, not from its dump. Empty if the files have no backup."""
    options = []
    for volume in draft.selected_of_kind("volumes"):
        if dump in VolumeDetails.of(volume).dumps:
            options += ["--take", f"{volume.name}={draft.points[volume.name]}"]

    return shlex.join(options)


def _has_failed_since(draft: PlanDraft, dump: SourceEntry, volume: SourceEntry) -> bool:
    """Return whether a dump is older than the volume's backup because it has failed."""
    dump_time = point_time(draft.points[dump.name])
    volume_time = point_time(draft.points[volume.name])
    if dump_time is None or volume_time is None or dump_time >= volume_time:
        return False

    newest_entries = draft.cluster_backup.sources if draft.cluster_backup else ()
    failed = [entry.name for entry in newest_entries if not entry.stored]
    is_known_to_have_failed = any(is_among(dump.name, parts_of_dump(name)) for name in failed)

    is_in_same_group = dump.traits.group == volume.traits.group
    return is_known_to_have_failed or is_in_same_group or volume_time - dump_time > _BY_HAND


def paths_left_to_dumps(draft: PlanDraft, volume: SourceEntry) -> tuple[str, ...]:
    """Return the paths of a volume that are not restored, and tell the user where each database comes from."""
    details = VolumeDetails.of(volume)
    if draft.request.paths:  # the user has named the files
        return ()

    left_out = []
    for dump, paths in details.dumps.items():
        if _selected_parts(draft, dump):
            draft.note(f"the database in {volume.name} is restored from {dump}, not from its files")
            left_out += paths
        elif details.dumped_while_running:
            draft.warn(f"{dump} is not used: its database comes from {volume.name}, which was {COPIED_WHILE_RUNNING}")
        else:
            draft.warn(f"{dump} is not used: its database comes from the files in {volume.name}")

    return tuple(left_out)


def is_all_left_to_dumps(volume: SourceEntry, left_out: Collection[str]) -> bool:
    """Return whether no file of a volume remains without these paths."""
    details = VolumeDetails.of(volume)
    dumped = {path for paths in details.dumps.values() for path in paths}
    return details.has_only_dumped and dumped.issubset(left_out)


def is_replaced_by_dumps(draft: PlanDraft, volume: SourceEntry) -> bool:
    """Return whether a volume held nothing but databases whose dumps are restored."""
    if not volume.ok:  # its contents are unknown
        return False

    details = VolumeDetails.of(volume)
    has_every_dump = bool(details.dumps) and all(_selected_parts(draft, dump) for dump in details.dumps)
    return details.has_only_dumped and has_every_dump


def _selected_parts(draft: PlanDraft, dump: str) -> list[SourceEntry]:
    """Return the requested sources of a dump; none if they are only the roles of a PostgreSQL server."""
    parts = [draft.sources[name] for name in draft.selected if is_among(name, parts_of_dump(dump))]
    has_data = any(part.kind != "globals" for part in parts)
    return parts if has_data else []

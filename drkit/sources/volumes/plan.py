"""Planning the restore of volumes, and extracting their files.

A claim that is filled or reattached becomes part of ``PendingData``. That is why a rebuild keeps its pods
at the gate until it is ready.

A *rebuild* creates a new cluster. A network volume that outlived the old one is either *reused* by its claim, or
*replaced* by a new volume. A reused one is touched only in the ``OLD_STORAGE`` phases, when the old cluster is known to
be off. ``FROM_BACKUP`` is ``--volumes backup``, with which the backup wins over existing files.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from drkit.cluster.workloads.claims import HETZNER_DRIVER, HOST_PATH_PREFIX
from drkit.common.text_format import printable_name
from drkit.common.values import Ref
from drkit.sources.dump_parts import parts_of_dump
from drkit.sources.interfaces.extraction import ExtractCall
from drkit.sources.interfaces.restorer import Contents, Restorer
from drkit.sources.objects.restore.steps import RestoreOwners
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.dumped_files import (
    choose_dumps_or_files,
    is_all_left_to_dumps,
    is_replaced_by_dumps,
    keep_existing_data,
    paths_left_to_dumps,
)
from drkit.sources.volumes.files import is_within, list_volume_files, unpack_files
from drkit.sources.volumes.host_path_step import RestoreHostPath
from drkit.sources.volumes.overlaps import Overlaps
from drkit.sources.volumes.steps import LoadVolume, MergeFiles, ReattachVolumes
from drkit.sources.volumes.storage_classes import check_storage
from drkit.sources.volumes.survey import survey_volumes
from drkit.sources.volumes.surviving_steps import CheckPodsHaveFiles, KeepData, RenewClaim, ReuseVolume
from drkit.sources.volumes.survivors import USE_BACKUP_HINT, OldVolumes
from drkit.steps.base import RestoreContext, Step
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.refill import Refill
from drkit.steps.request import FROM_BACKUP, RestoreRequest
from drkit.target.gate.rebuild_steps import plan_early_release
from drkit.target.infrastructure import HETZNER
from drkit.vault.base import Vault
from drkit.vault.connection_budget import RESTORE_TRANSFER_SLOTS
from drkit.vault.points.applications import fallback_of, is_among, uncovered_volumes
from drkit.vault.points.descriptor import SourceEntry

_log = logging.getLogger(__name__)


class VolumeRestorer(Restorer):
    """Decides where the data of each claim comes from: the volume that outlived the cluster, or the backup."""

    unpacks = True

    def survey(self, context: RestoreContext, refill: Refill) -> Refill:
        return survey_volumes(context, refill)

    def narrow(self, draft: PlanDraft) -> None:
        _plan_survivors(draft, keep_existing_data(draft))
        choose_dumps_or_files(draft)

    def plan(self, draft: PlanDraft) -> None:
        old_volumes = draft.shared(OldVolumes)
        _plan_old_volumes(draft, old_volumes)
        check_storage(draft, old_volumes)

        for source in _in_loading_order(draft):
            claim = _subject_of(source)
            if source.name in draft.selected and claim.name.startswith(HOST_PATH_PREFIX):
                _plan_host_path(draft, source, claim)
            elif source.name in draft.selected:
                _plan_files(draft, source, claim, old_volumes)
            elif draft.mode.is_rebuild and claim not in old_volumes.reused:
                draft.warn(f"{source.name} is skipped: its volume will be empty")

            is_new_cluster = draft.mode.is_rebuild or draft.policies.fills_new_cluster
            if is_new_cluster and source.name in draft.used_sources:
                _plan_node_check(draft, source, draft.request.renamed(claim))

        _warn_of_empty_volumes(draft, old_volumes)

    def has_paths(self, selector: str) -> bool:
        """Return whether the selector has the form ``volumes/NAMESPACE/CLAIM``."""
        return re.fullmatch(r"volumes/[^/ ]+/[^/ ]+", selector) is not None

    def require_items(self, vaults: Mapping[str, Vault], source: SourceEntry, request: RestoreRequest) -> Contents:
        """Return the files below each requested directory, or raise ``NoSuchPoint`` if a path is not in the backup."""
        files = list_volume_files(vaults[source.vault], source, request.paths)
        file_names = [printable_name(file.name) for file in files if not file.is_directory]

        contents = {}
        for directory in set(request.paths).difference(file_names):
            contents[directory] = {name for name in file_names if is_within(name, [directory])}
        return contents

    def extract(self, extraction: ExtractCall) -> None:
        source = extraction.source
        with extraction.directory() as directory:
            restored = unpack_files(extraction.vault, source, extraction.paths or ["."], directory, extraction.task)
            restored.require_intact(source, has_other_vault=extraction.has_other_vault)

        if torn := VolumeDetails.of(source).describe_torn_files():
            extraction.warn(f"{source.name} was {torn}")
        for problem in restored.problems:
            extraction.warn(f"{source.name}: {printable_name(problem)}")


def _in_loading_order(draft: PlanDraft) -> list[SourceEntry]:
    """Return the volumes, the smallest first. The largest decides when the restore ends, so it starts at once."""
    volumes = sorted(draft.of_kind("volumes"), key=lambda source: VolumeDetails.of(source).bytes)

    slots = len(RESTORE_TRANSFER_SLOTS)
    if len(volumes) > slots:
        largest = volumes.pop()
        volumes.insert(slots - 1, largest)

    return volumes


def _plan_survivors(draft: PlanDraft, kept: Mapping[str, Collection[str]]) -> None:
    """Add the steps that keep surviving data. ``kept`` is the result of ``keep_existing_data``."""
    survey = draft.survey
    if survey.refill:
        for name in sorted({name for names in kept.values() for name in names}):
            draft.skip(name, "the cluster keeps its own data (--volumes existing)")
        return

    for source, found in survey.data.items():
        draft.warn(*found.warnings)
        claim = Ref.parse(source.removeprefix("volumes/"))

        if found.node and source in draft.sources:
            _plan_node_check(draft, draft.sources[source], claim, found.node)
        if found.lost_claim:
            draft.pending.claims.append(claim)
            draft.add(RestorePhase.DATA, RenewClaim(claim=claim, manifest=found.lost_claim))

        if found.old_volume:
            draft.pending.claims.append(claim)
            draft.add(RestorePhase.PAUSE, ReuseVolume(claim=claim, volume=found.old_volume))

    sources_by_data: dict[str, set[str]] = defaultdict(set)
    for source, names in kept.items():
        sources_by_data[survey.data[source].kept].update(names)

    for data, names in sources_by_data.items():
        draft.add(RestorePhase.PAUSE, KeepData(data=data, replace_command=_undo_of(draft, sorted(names))))


def _plan_node_check(draft: PlanDraft, source: SourceEntry, claim: Ref, node: str = "") -> None:
    backup = VolumeDetails.of(source)
    is_on_one_node = "@" not in claim.name

    if backup.is_unpinned and is_on_one_node:
        draft.add(RestorePhase.HANDOVER, CheckPodsHaveFiles(claim=claim, path=backup.path, node=node))


def _undo_of(draft: PlanDraft, sources: Sequence[str]) -> str:
    """Return the undo that loads the planned backups of these sources; empty if there are none."""
    if not sources:
        return ""

    points = {draft.points[name] for name in sources}
    if len(points) == 1:
        options = ["--point", *points]
    else:
        options = [word for name in sources for word in ("--take", f"{name}={draft.points[name]}")]

    if draft.request.keep_added:
        options.append("--keep-added")
    return shlex.join(["drkit", "undo", *sources, *options])


def _plan_old_volumes(draft: PlanDraft, old_volumes: OldVolumes) -> None:
    draft.postpone(RestoreOwners, RestorePhase.OWNERS, until=old_volumes.owners_phase)

    # The pod of an adopted volume must pass the gate. Its Cluster is created only once the volume is free.
    draft.pending.claims += [
        claim for claim, volume in old_volumes.reused.items() if not old_volumes.is_adopted(volume)
    ]
    draft.pending.replaced_volumes += [volume.name for volume in old_volumes.replaced.values()]

    hetzner_volumes = [volume for volume in old_volumes.reused.values() if volume.driver == HETZNER_DRIVER]
    if hetzner_volumes and draft.target.provider == HETZNER:
        draft.pending.reattached_volumes += [int(volume.handle) for volume in hetzner_volumes]
        names = ", ".join(f"{volume.handle} ({volume.claim})" for volume in hetzner_volumes)
        draft.add(RestorePhase.OLD_STORAGE, ReattachVolumes(volumes=names))


def _plan_files(draft: PlanDraft, source: SourceEntry, claim: Ref, old_volumes: OldVolumes) -> None:
    """Add the step that restores the files of a claim, or the reason why they are not restored."""
    survivor = old_volumes.reused.get(claim)
    if survivor and survivor.driver == HETZNER_DRIVER:
        draft.warn(f"{source.name} is not loaded: Hetzner volume {survivor.handle} has newer data; {USE_BACKUP_HINT}")
        return

    if old_volumes.has_no_replacement(claim):
        static_volume = old_volumes.replaced[claim]
        draft.skip(source.name, f"nothing provisions a replacement for the static volume {static_volume.name}")
        draft.empty.append(str(claim))
        return

    target_claim = draft.request.renamed(claim)
    draft.pending.claims.append(target_claim)
    _warn_of_torn_files(draft, source)

    # A dump is not loaded over a volume that may have newer data.
    may_be_newer = survivor is not None and draft.request.volumes != FROM_BACKUP
    leave_out = () if may_be_newer else paths_left_to_dumps(draft, source)
    found = draft.survey.data_of(source.name)
    must_be_cleared = bool(found.broken) and not found.lost_claim
    if is_all_left_to_dumps(source, leave_out) and not must_be_cleared:
        return

    merge = MergeFiles(source=source.name, claim=target_claim, paths=draft.request.paths, leave_out=leave_out)
    if not draft.mode.is_rebuild:
        _plan_merge(draft, RestorePhase.DATA, source, merge)
    elif survivor is None:
        _plan_new_volume(draft, source, target_claim, leave_out)
    elif may_be_newer:
        _log.info("loading %s only if its old volume is empty: it may have newer data", source.name)
        draft.add(RestorePhase.OLD_STORAGE_DATA, LoadVolume(source=source.name, claim=target_claim, survived=True))
    else:
        _log.info("merging %s into its old volume: nothing provisions a new one", source.name)
        _plan_merge(draft, RestorePhase.OLD_STORAGE_DATA, source, merge)


def _plan_new_volume(draft: PlanDraft, source: SourceEntry, claim: Ref, left_to_dumps: tuple[str, ...]) -> None:
    overlaps = draft.shared(Overlaps)
    twins = overlaps.planned_twins(source.name)
    inner_paths = overlaps.inner_paths(source.name)

    load: Step
    if twins:
        load = LoadVolume(source=source.name, claim=claim, leave_out=left_to_dumps, has_twin=True)
    elif inner_paths:
        leave_out = (*left_to_dumps, *inner_paths)
        load = MergeFiles(source=source.name, claim=claim, leave_out=leave_out, has_inner_volumes=True)
    else:
        load = LoadVolume(source=source.name, claim=claim, leave_out=left_to_dumps)

    if left_to_dumps:
        # The database server must not start for its dump before the rest of its volume is there.
        draft.add(RestorePhase.DATA, load, *twins)
    else:
        # A new volume may take hours to fill. The workloads that do not use it start without waiting for that.
        load_id = draft.add(RestorePhase.BACKGROUND_DATA, load, *twins)
        plan_early_release(draft, claim, load_id)


def _plan_host_path(draft: PlanDraft, source: SourceEntry, name: Ref) -> None:
    """Add the step that restores a ``hostPath``, or the reason why it is not restored."""
    target_name = draft.request.renamed(name)
    if target_name != name and not draft.mode.is_rebuild:
        draft.skip(source.name, "a copy in another namespace shares this hostPath with the original")
        return

    if other := _find_rival(draft, source):
        draft.skip(source.name, f"the cluster has fewer nodes than before, and {other} gets this directory")
        return

    _warn_of_torn_files(draft, source)
    leave_out = paths_left_to_dumps(draft, source)

    # A new node needs at least the directory, with its owner.
    must_be_cleared = bool(draft.survey.data_of(source.name).broken)
    if is_all_left_to_dumps(source, leave_out) and not (draft.mode.is_rebuild or must_be_cleared):
        return

    path = VolumeDetails.of(source).path
    paths = draft.request.paths
    step = RestoreHostPath(source=source.name, claim=target_name, path=path, paths=paths, leave_out=leave_out)
    _plan_merge(draft, RestorePhase.DATA, source, step)


def _find_rival(draft: PlanDraft, source: SourceEntry) -> str:
    """Return a planned source that a refill restores from another old node into the same directory, if any."""
    nodes = draft.survey.refill.host_path_nodes if draft.survey.refill else {}
    details = VolumeDetails.of(source)

    for name in sorted(nodes.keys() & draft.used_sources):
        other = VolumeDetails.of(draft.sources[name])
        if nodes[name] == nodes[source.name] and other.path == details.path and other.node != details.node:
            return name

    return ""


def _warn_of_torn_files(draft: PlanDraft, source: SourceEntry) -> None:
    volume = VolumeDetails.of(source)
    if volume.copied_while_running and not draft.policies.moves_live_cluster:  # the final backup has no writers
        draft.warn(f"{source.name} was {volume.describe_torn_files()}")


def _plan_merge(draft: PlanDraft, phase: RestorePhase, source: SourceEntry, step: MergeFiles) -> None:
    request = draft.request
    found = draft.survey.data_of(source.name)

    step = step.replace(leave_out=(*step.leave_out, *found.inner_volumes))
    if found.lost_claim:
        draft.add(phase, step, RenewClaim(claim=step.claim, manifest=found.lost_claim).id)
    else:
        draft.add(phase, step.replace(clear=_files_of_broken_servers(draft, source)))

    # An undo stops the workloads of a volume, unless it only adds missing files. But an application would go on using
    # a deleted SQLite database that it has open.
    has_database = any(is_within(path, request.paths) for path in VolumeDetails.of(source).sqlite)
    only_adds_files = bool(request.paths) and not (found.named_paths or has_database)
    if request.policies.swaps_live_data and not only_adds_files:
        draft.pending.offline_sources.append(source.name)
    if request.volumes == FROM_BACKUP and draft.mode.is_rebuild:
        draft.overwrites.append(source.name)


def _files_of_broken_servers(draft: PlanDraft, volume: SourceEntry) -> tuple[str, ...]:
    broken = [name for name, found in draft.survey.data.items() if found.broken and name in draft.selected]

    paths = []
    for dump, files in VolumeDetails.of(volume).dumps.items():
        if any(is_among(name, parts_of_dump(dump)) for name in broken):
            paths += files

    return tuple(paths)


def _warn_of_empty_volumes(draft: PlanDraft, old_volumes: OldVolumes) -> None:
    for claim, users in _claims_without_backup(draft):
        if claim in old_volumes.reused:
            continue

        warning = f"the volume {claim} has no backup and will be empty"
        if users:
            warning += f", used by {', '.join(users)}"
            draft.empty.append(str(claim))
        draft.warn(warning)


def _claims_without_backup(draft: PlanDraft) -> Iterator[tuple[Ref, Sequence[str]]]:
    """Yield each claim that no source covers or whose backup is missing, with the workloads that use it."""
    if draft.cluster_backup is None:
        return

    for item in uncovered_volumes(draft.cluster_backup.applications):
        yield Ref.parse(item.volume), item.used_by

    for source in draft.cluster_backup.sources:
        if source.kind not in {"volumes", "command"} or source.name in draft.sources:
            continue
        if source.kind == "volumes" and is_replaced_by_dumps(draft, source):
            continue

        files = fallback_of(source.name, draft.cluster_backup.applications)
        has_fallback = bool(files) and all(name in draft.sources for name in files)
        if not has_fallback:
            reason = "is not available" if source.stored else "never succeeded"
            yield _subject_of(source), [f"a workload whose backup {reason}"]


def _subject_of(source: SourceEntry) -> Ref:
    """Return what follows the kind in a source's name, such as the claim ``shop/data`` of ``volumes/shop/data``."""
    _, _, subject = source.name.partition("/")
    return Ref.parse(subject)

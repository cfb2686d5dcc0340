"""Planning the restore of volumes, and extracting their files.

A claim that is filled or reattached becomes part of ``PendingData``. That is why a rebuild keeps its workloads
suspended until it is ready.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence

from drkit.common.errors import UsageError
from drkit.common.text_format import printable_name
from drkit.common.values import Ref
from drkit.interfaces.extraction import ExtractCall
from drkit.interfaces.restorer import Contents, Restorer
from drkit.sources.k3s.restore.early_resume import plan_early_resume
from drkit.sources.objects.restore.backed_up_objects import selected_namespaces
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.files import is_within, list_volume_files, unpack_files
from drkit.sources.volumes.steps import LoadVolume, MergeFiles, ReattachVolumes
from drkit.sources.volumes.survivors import HETZNER_DRIVER, USE_BACKUP_HINT, OldVolumes
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.request import FROM_BACKUP, RestoreRequest
from drkit.target.infrastructure import HETZNER
from drkit.vault.base import Vault
from drkit.vault.points.descriptor import SourceEntry


class VolumeRestorer(Restorer):
    """Decides where the data of each claim comes from: the volume that outlived the cluster, or the backup."""

    unpacks = True

    def plan(self, draft: PlanDraft) -> None:
        old = draft.shared(OldVolumes)
        _plan_old_volumes(draft, old)
        for source in sorted(draft.of_kind("volumes"), key=lambda source: VolumeDetails.of(source).bytes):
            claim = Ref.parse(source.name.partition("/")[2])
            if source.name in draft.selected:
                require_workload_copy(draft, source)
                _plan_files(draft, source, claim, old)
            elif draft.mode.is_rebuild and claim not in old.reused:
                draft.warn(f"{source.name} is skipped: its volume will be empty")
        for claim, users in _claims_without_backup(draft):
            if claim not in old.reused:
                used_by = f", used by {', '.join(users)}" if users else ""
                draft.warn(f"the volume {claim} has no backup and will be empty{used_by}")
                if users:
                    draft.empty.append(str(claim))

    def has_paths(self, selector: str) -> bool:
        return re.fullmatch(r"volumes/[^/ ]+/[^/ ]+", selector) is not None

    def require_items(self, vaults: Mapping[str, Vault], source: SourceEntry, request: RestoreRequest) -> Contents:
        files = list_volume_files(vaults[source.vault], source, request.paths)
        names = [printable_name(file.name) for file in files if not file.is_directory]
        directories = set(request.paths).difference(names)
        return {path: {name for name in names if is_within(name, [path])} for path in directories}

    def extract(self, extraction: ExtractCall) -> None:
        source = extraction.source
        with extraction.directory() as directory:
            restored = unpack_files(extraction.vault, source, extraction.paths or ["."], directory, extraction.task)
        for problem in restored.problems:
            extraction.warn(f"{source.name}: {printable_name(problem)}")


def require_workload_copy(draft: PlanDraft, source: SourceEntry) -> None:
    """Raise ``UsageError`` if a rehearsal in the live cluster would load a source into the live workload."""
    namespace = source.name.split("/")[1]
    if (
        draft.policies.isolates_workloads
        and not draft.mode.is_rebuild
        and namespace not in selected_namespaces(draft.request)
    ):
        raise UsageError(f"a rehearsal of {source.name} needs a copy of its workload: add --only manifests/{namespace}")


def _plan_old_volumes(draft: PlanDraft, old: OldVolumes) -> None:
    draft.pending.claims += old.reused
    draft.pending.replaced_volumes += [volume.name for volume in old.replaced.values()]
    volumes = [volume for volume in old.reused.values() if volume.driver == HETZNER_DRIVER]
    if volumes and draft.target.provider == HETZNER:
        draft.pending.reattached_volumes += [int(volume.handle) for volume in volumes]
        names = ", ".join(f"{volume.handle} ({volume.claim})" for volume in volumes)
        draft.add(RestorePhase.OLD_STORAGE, ReattachVolumes(volumes=names))


def _plan_files(draft: PlanDraft, source: SourceEntry, claim: Ref, old: OldVolumes) -> None:
    survivor = old.reused.get(claim)
    request = draft.request
    if survivor and survivor.driver == HETZNER_DRIVER:
        draft.warn(f"{source.name} is not loaded: Hetzner volume {survivor.handle} has newer data; {USE_BACKUP_HINT}")
        return
    if old.has_no_replacement(claim):
        draft.skip(source.name, f"nothing provisions a replacement for the static volume {old.replaced[claim].name}")
        draft.empty.append(str(claim))
        return
    claim = request.renamed(claim)
    draft.pending.claims.append(claim)
    phase = RestorePhase.OLD_STORAGE_DATA if survivor else RestorePhase.DATA
    if not draft.mode.is_rebuild or (survivor and request.volumes == FROM_BACKUP):
        draft.add(phase, MergeFiles(source=source.name, claim=claim, paths=request.paths))
        if request.policies.swaps_live_data and not request.paths:
            draft.pending.offline_sources.append(source.name)
        if request.volumes == FROM_BACKUP:
            draft.overwrites.append(source.name)
    else:
        phase = phase if survivor else RestorePhase.BACKGROUND_DATA
        loaded = draft.add(phase, LoadVolume(source=source.name, claim=claim, survived=survivor is not None))
        if not survivor:
            plan_early_resume(draft, claim, loaded)


def _claims_without_backup(draft: PlanDraft) -> Iterator[tuple[Ref, Sequence[str]]]:
    """Yield each claim that no source covers or whose source always failed, with the workloads that use it."""
    if draft.cluster_backup is None:
        return
    for volume in draft.cluster_backup.volumes:
        yield Ref(volume.namespace, volume.claim), volume.used_by
    for source in draft.cluster_backup.sources:
        if source.kind in {"volumes", "command"} and source.name not in draft.sources:
            yield Ref.parse(source.name.partition("/")[2]), ["a workload whose backup never succeeded"]

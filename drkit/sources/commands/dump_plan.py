"""Planning which dumps are loaded into their workloads, and in which order."""

from __future__ import annotations

from drkit.common.values import Ref
from drkit.interfaces.restorer import Restorer
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.dump_step import LoadDump
from drkit.sources.commands.presets import Preset, find_preset
from drkit.sources.volumes.plan import require_workload_copy
from drkit.sources.volumes.survivors import OldVolumes
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.request import FROM_BACKUP
from drkit.vault.points.descriptor import SourceEntry

_DUMP_STAGES = {"": 1, "sqlite": 2}
"""Database servers come first, then the user's commands, then applications."""


class DumpRestorer(Restorer):
    """Loads lower stages first, because the workloads of higher ones may be their clients."""

    def plan(self, draft: PlanDraft) -> None:
        for source in sorted(draft.of_kind("command"), key=_stage):
            if source.name in draft.selected:
                require_workload_copy(draft, source)
                _plan_dump(draft, source)
            elif draft.mode.is_rebuild:
                draft.warn(f"{source.name} is skipped: its dump is not loaded")


def _preset(source: SourceEntry) -> Preset:
    return find_preset(CommandDetails.of(source).entry.get("preset"))


def _stage(source: SourceEntry) -> int:
    return _DUMP_STAGES.get(_preset(source).name, 0)


def _plan_dump(draft: PlanDraft, source: SourceEntry) -> None:
    old = draft.shared(OldVolumes)
    request = draft.request
    workload = Ref.parse(CommandDetails.of(source).entry["workload"])
    claims = [Ref(workload.namespace, name) for name in CommandDetails.of(source).claims]
    reused = [claim for claim in claims if claim in old.reused]
    if reused and request.volumes != FROM_BACKUP:
        draft.warn(
            f"{source.name} is not loaded: {reused[0]} keeps its volume, which has newer data;"
            f" to load it anyway, restore with --only {source.name} afterwards"
        )
        for claim in sorted(claims):
            if claim not in reused and f"volumes/{claim}" not in draft.selected:
                draft.warn(f"the volume {claim} will be empty, because {source.name} is not loaded")
                draft.empty.append(str(claim))
    elif static := [str(claim) for claim in claims if old.has_no_replacement(claim)]:
        draft.skip(source.name, f"nothing provisions a replacement for the volume of {static[0]}")
        draft.empty += static
    elif request.policies.isolates_workloads and not _preset(source).name:
        draft.skip(source.name, "in a rehearsal, its restore command could write to a live system")
    else:
        may_use_old_volume = any(claim.namespace == workload.namespace for claim in old.reused)
        needs_fence = draft.mode.is_rebuild and (may_use_old_volume or not _preset(source).is_server)
        phase = RestorePhase.APPLICATION_DATA if needs_fence else RestorePhase.SERVER_DATA
        _add_load(draft, phase, source, request.renamed(workload))


def _add_load(draft: PlanDraft, phase: RestorePhase, source: SourceEntry, workload: Ref) -> None:
    draft.pending.workloads.append(workload)
    draft.pending.dumps.append(source.name)
    if draft.policies.swaps_live_data:
        draft.pending.offline_sources.append(source.name)
    draft.pending.claims += [Ref(workload.namespace, name) for name in CommandDetails.of(source).claims]
    draft.pending.services += [Ref(workload.namespace, name) for name in CommandDetails.of(source).services]
    if draft.request.volumes == FROM_BACKUP or not draft.mode.is_rebuild:
        draft.overwrites.append(source.name)
    loads = [step for step in draft.steps[phase] if isinstance(step, LoadDump)]
    # One at a time for each workload, because a load may restart its pod.
    earlier = [
        load.id for load in loads if load.workload == workload or _stage(draft.sources[load.source]) < _stage(source)
    ]
    draft.add(phase, LoadDump(source=source.name, workload=workload), *earlier)

"""Planning which dumps are loaded into their workloads, and in which order.

A dump is loaded inside its workload's pod, so a load starts that workload. A *rebuild* creates a new cluster, and
*fences* the old one: it makes sure that it is off. A plain database server may start before that, in the phase
``SERVER_DATA``. Any other workload waits for ``APPLICATION_DATA``, which follows the fencing.

A *reused* volume is a network volume that outlived the old cluster, and stays bound to its claim. Its data is newer
than the dump, so it is overwritten only with ``--volumes backup`` (``FROM_BACKUP``).
"""

from __future__ import annotations

import logging

from drkit.common.values import Ref
from drkit.sources.commands.added_data import DeleteAddedData
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.dump_step import LoadDump
from drkit.sources.commands.password_steps import RestoreMongoUsers, SetImagePasswords
from drkit.sources.commands.presets import Preset, find_preset
from drkit.sources.interfaces.restorer import Restorer
from drkit.sources.volumes.survivors import OldVolumes
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.request import FROM_BACKUP
from drkit.vault.points.descriptor import SourceEntry

_log = logging.getLogger(__name__)

# Lower stages are loaded first, because the workloads of higher ones may be their clients.
_DATABASE_SERVER_STAGE = 0
_CUSTOM_COMMANDS_STAGE = 1


class DumpRestorer(Restorer):
    """Loads the dumps of database servers first, and then those of the user's commands."""

    def plan(self, draft: PlanDraft) -> None:
        for source in sorted(draft.of_kind("command"), key=_stage):
            if source.name in draft.selected:
                _plan_dump(draft, source)
            elif draft.mode.is_rebuild:
                draft.warn(f"{source.name} is skipped: its dump is not loaded")


def _plan_dump(draft: PlanDraft, source: SourceEntry) -> None:
    """Add the step that loads a dump, or the reason why it is not loaded."""
    details = CommandDetails.of(source)
    claims = [Ref(details.workload.namespace, name) for name in details.claims]

    if not can_load_into_claims(draft, source, claims):
        return

    if draft.policies.isolates_workloads and _preset(source).is_custom:
        draft.skip(source.name, "in a rehearsal, its restore command could write to a live system")
        return

    phase = choose_phase(draft, details.workload, is_only_server=_preset(source).is_server)
    _add_load(draft, phase, source, draft.request.renamed(details.workload))


def can_load_into_claims(draft: PlanDraft, source: SourceEntry, claims: list[Ref]) -> bool:
    """Return whether a dump is loaded into the workload with these claims. If it is not, the draft gets the reason."""
    old_volumes = draft.shared(OldVolumes)

    reused_claims = [claim for claim in claims if claim in old_volumes.reused]
    if reused_claims and draft.request.volumes != FROM_BACKUP:
        _keep_newer_data(draft, source, claims, reused_claims)
        return False

    claims_without_volume = [str(claim) for claim in claims if old_volumes.has_no_replacement(claim)]
    if claims_without_volume:
        draft.skip(source.name, f"nothing provisions a replacement for the volume of {claims_without_volume[0]}")
        draft.empty += claims_without_volume
        return False

    return True


def _keep_newer_data(draft: PlanDraft, source: SourceEntry, claims: list[Ref], reused_claims: list[Ref]) -> None:
    """Warn that a dump is not loaded over a volume that outlived the cluster, and that its other volumes stay empty."""
    draft.warn(
        f"{source.name} is not loaded: {reused_claims[0]} keeps its volume, which has newer data;"
        f" to save and replace it afterwards: drkit undo {source.name}"
    )

    for claim in sorted(claims):
        if claim not in reused_claims and f"volumes/{claim}" not in draft.selected:
            draft.warn(f"the volume {claim} will be empty, because {source.name} is not loaded")
            draft.empty.append(str(claim))


def choose_phase(draft: PlanDraft, workload: Ref, *, is_only_server: bool) -> RestorePhase:
    """Return a phase after the fencing if the workload, which the load starts, must not run beside the old cluster."""
    if not draft.mode.is_rebuild:
        return RestorePhase.SERVER_DATA

    if any(claim.namespace == workload.namespace for claim in draft.shared(OldVolumes).reused):
        reason = "may use a volume of the old cluster"
    elif not is_only_server:
        reason = "may be more than a database server"
    else:
        return RestorePhase.SERVER_DATA

    _log.info("starting %s only after any fencing: it %s", workload, reason)
    return RestorePhase.APPLICATION_DATA


def _add_load(draft: PlanDraft, phase: RestorePhase, source: SourceEntry, workload: Ref) -> None:
    """Add the step, and mark its data as pending."""
    details = CommandDetails.of(source)
    draft.pending.workloads.append(workload)
    draft.pending.claims += [Ref(workload.namespace, name) for name in details.claims]

    if draft.policies.swaps_live_data:  # an undo, which has to stop the clients that are running
        draft.pending.offline_sources.append(source.name)
    if draft.request.volumes == FROM_BACKUP and draft.mode.is_rebuild:
        draft.overwrites.append(source.name)

    # A workload gets one dump at a time, because a load may restart its pod.
    planned_loads = [step for step in draft.steps[phase] if isinstance(step, LoadDump)]
    prerequisites = []
    for load in planned_loads:
        if load.workload == workload or _stage(draft.sources[load.source]) < _stage(source):
            prerequisites += [step.id for step in draft.steps[phase] if step.source == load.source]

    load_id = draft.add(phase, LoadDump(source=source.name, workload=workload), *prerequisites)
    preset = _preset(source)
    if not (draft.policies.swaps_live_data and preset.is_server):
        return

    password_step = RestoreMongoUsers if preset.name == "mongodb" else SetImagePasswords
    passwords_id = draft.add(phase, password_step(source=source.name, workload=workload), load_id)
    if preset.dataset:
        draft.add(phase, DeleteAddedData(source=source.name, workload=workload), passwords_id)


def _stage(source: SourceEntry) -> int:
    preset = _preset(source)
    if preset.is_custom:
        return _CUSTOM_COMMANDS_STAGE
    return _DATABASE_SERVER_STAGE


def _preset(source: SourceEntry) -> Preset:
    return find_preset(CommandDetails.of(source).preset_name)

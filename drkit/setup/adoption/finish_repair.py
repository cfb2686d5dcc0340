"""What follows a repair, as the adoption follows a rebuild: the list of spares, the recovery key, and a backup."""

from pathlib import Path
from typing import Any

from drkit.backup.recovery_key.install import move_to_disk
from drkit.common.progress import Reporter
from drkit.config import loader
from drkit.config.references import KeyPath
from drkit.config.sections import Server
from drkit.restore.repair.run import RepairResult
from drkit.setup.adoption.adopt_cluster import protect_again
from drkit.steps.base import RestorePlan


def finish_repair(file: Path, result: RepairResult, reporter: Reporter) -> RepairResult:
    """Protect the repaired cluster, and return the result with the findings. Without a repair, do nothing."""
    if result.proposal.plan is None:
        return result

    file = move_to_disk(file)
    _remove_used_spares(file, result.proposal.plan)

    return result.replace(protection=tuple(protect_again(file, reporter)))


def _remove_used_spares(file: Path, plan: RestorePlan) -> None:
    target = loader.load_config(file).targets.get(plan.target)
    if target is None or target.creates_machines or not plan.machines:
        return

    used = {machine.name for machine in plan.machines}
    changes: dict[KeyPath, Any] = {}
    for key in ("servers", "agents"):
        spares = [spare for spare in getattr(target, key) if isinstance(spare, Server)]
        left = [spare.model_dump(exclude_none=True) for spare in spares if spare.name not in used]
        changes["targets", plan.target, key] = left or None

    loader.update_config(file, changes)

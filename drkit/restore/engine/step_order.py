"""The order of a restore: the phases that the kinds of source have filled, and the steps that belong to no kind.

The order keeps three rules. A workload starts after its data. The old cluster is fenced before the new one takes its
storage or starts an application. Traffic moves last. ``docs/design/restore.md`` has a diagram.

To *fence* the old cluster is to make sure that it is off. *Background data*, such as a large volume, may load for hours
and holds back only the workloads that use it. Each result of ``graph.add`` holds the ids of the steps that end a phase.
"""

from __future__ import annotations

from collections.abc import Sequence

from drkit.restore.cutover.fencing import Fence
from drkit.restore.cutover.plan import plan_cutover
from drkit.restore.rebuild.pod_network import CheckPodNetwork
from drkit.restore.rebuild.provision import CheckApi, provision_steps
from drkit.steps.base import Step
from drkit.steps.plan_draft import PlanDraft, RestorePhase


def order_steps(draft: PlanDraft) -> tuple[Step, ...]:
    """Return all steps of the plan, each with the steps that it waits for.

    Raises:
        ValueError: a step was added to a phase that this plan does not have.
    """
    phases = draft.steps
    request = draft.request
    graph = _Graph(has_background=bool(phases[RestorePhase.BACKGROUND_DATA]))
    # A rehearsal gets no traffic, and changes nothing that belongs to the live cluster.
    takes_over = draft.mode.is_rebuild and draft.policies.succeeds_old_cluster
    is_move = draft.policies.moves_live_cluster
    fence = [draft.fence or Fence(old_is_dead=request.old_is_dead)] if takes_over else []

    # The old machines' addresses can be reused only once those machines are off.
    fenced = graph.add(fence if request.replace_servers else ())

    first_steps = provision_steps(draft) if draft.mode.is_rebuild else _connect_steps(draft)
    machines = graph.add(first_steps, after=fenced)
    nodes = graph.add(phases[RestorePhase.NODES], after=machines)
    graph.add(phases[RestorePhase.BESIDE_NODES])
    nodes = graph.add(phases[RestorePhase.PAUSE], after=nodes)
    nodes = graph.add(phases[RestorePhase.CLOSE_GATE], after=nodes)
    objects = graph.add(phases[RestorePhase.OBJECTS], after=nodes)
    objects = graph.add(phases[RestorePhase.POD_NETWORK], after=objects)
    objects = graph.add(phases[RestorePhase.ADMISSION], after=objects)

    objects = graph.add(phases[RestorePhase.PRELOAD], after=objects)
    final_backup = graph.add(phases[RestorePhase.FINAL_BACKUP], after=objects) if is_move else ()
    objects = final_backup or objects

    # Every application waits for a volume in DATA, so it comes first in the plan, and gets a transfer slot first.
    data = graph.add(phases[RestorePhase.DATA], after=objects, always=final_backup)
    background = graph.add(phases[RestorePhase.BACKGROUND_DATA], after=objects) if graph.has_background else ()
    data += graph.add(phases[RestorePhase.EXTERNAL_DATA], after=final_backup)
    data = graph.add(phases[RestorePhase.SERVER_DATA], after=data, awaits=background)
    data = graph.add(phases[RestorePhase.OWNERS], after=data)

    # Without --replace, the old cluster runs until the data is verified.
    if fence and not fenced:
        fenced = graph.add(fence, after=data, awaits=background)
        data = fenced

    # Each of these needs the fence directly: a resumed restore repeats the fence, but not the completed steps after it.
    data = graph.add(phases[RestorePhase.OLD_STORAGE], after=data, always=fenced)
    data = graph.add(phases[RestorePhase.OLD_STORAGE_DATA], after=data, always=fenced)
    data = graph.add(phases[RestorePhase.APPLICATION_DATA], after=data, always=fenced, awaits=background)

    # Each step of BACKGROUND_RELEASE already needs the load of its own volume, so that phase has no ``after``.
    running = graph.add(phases[RestorePhase.EARLY_RELEASE], after=data, always=fenced)
    with_volumes = graph.add(phases[RestorePhase.BACKGROUND_RELEASE], always=running + fenced)
    released = graph.add(phases[RestorePhase.RELEASE], after=running + background + with_volumes, always=fenced)

    verified = graph.add(phases[RestorePhase.FINAL_STATE], after=released)
    connected = graph.add([CheckPodNetwork()] if draft.mode.is_rebuild else (), after=running, awaits=released)
    if takes_over:
        cutover = plan_cutover(draft)
        moved = graph.add(cutover.balancers, after=connected)
        moved = graph.add(cutover.dns, after=moved)
        graph.add(cutover.comparison, after=moved + verified)

    graph.add(phases[RestorePhase.HANDOVER], after=verified)

    drafted = {step.id for steps in phases.values() for step in steps}
    if dropped := drafted - {step.id for step in graph.steps}:
        raise ValueError(f"drafted, but not ordered: {', '.join(sorted(dropped))}")

    return tuple(graph.steps)


class _Graph:
    def __init__(self, *, has_background: bool) -> None:
        self.has_background = has_background
        self.steps: list[Step] = []

    def add(
        self,
        steps: Sequence[Step],
        *,
        after: tuple[str, ...] = (),
        always: tuple[str, ...] = (),
        awaits: tuple[str, ...] = (),
    ) -> tuple[str, ...]:
        """Add a phase, and return the ids of the steps that end it. An empty phase passes ``after`` on.

        Args:
            after: what a step waits for unless it names its own needs.
            always: what every step waits for.
            awaits: what every step waits for, unless background data is loading and the step finds no reason to
                wait (``steps/early_start.py``). In a plan without background data, these ids join ``after``.
        """
        if not self.has_background:  # no step can start early
            after = awaits + after
            awaits = ()

        for step in steps:
            needs = tuple(dict.fromkeys((step.needs or after) + always))
            self.steps.append(step.replace(needs=needs, awaits=awaits))

        needed = {need for step in steps for need in step.needs}
        return tuple(step.id for step in steps if step.id not in needed) or after


def _connect_steps(draft: PlanDraft) -> list[Step]:
    uses_cluster = any(steps for phase, steps in draft.steps.items() if phase is not RestorePhase.EXTERNAL_DATA)
    starts_api = draft.survey.repair is not None

    return [CheckApi()] if uses_cluster and not starts_api else []

"""A plan in the making. Each restorer adds its steps to phases, and the engine's ``step_order`` orders those."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, TypeVar, cast

from drkit.cluster.topology import ClusterTopology
from drkit.common.findings import Finding
from drkit.config.model import Config
from drkit.config.sections import Target
from drkit.steps.base import Step
from drkit.steps.plan_contents import PendingData, PlannedMachine
from drkit.steps.plan_findings import PlanCode
from drkit.steps.policies import Policies
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.survey import NO_SURVEY, Survey
from drkit.vault.points.descriptor import Descriptor, SourceEntry

T = TypeVar("T")


class RestorePhase(Enum):
    """A part of a restore. A step waits for the phases before its own, unless it names the steps that it needs.

    A *rebuild* creates a new cluster on new machines. The old cluster is *fenced* once it is known to be off.
    """

    NODES = auto()
    """Turn the new machines into a running cluster."""
    BESIDE_NODES = auto()
    """Work that later steps would otherwise do themselves. Each step names its needs, and no step waits for it."""
    PAUSE = auto()
    """In a running cluster, pause the controllers that would work against the restore."""
    CLOSE_GATE = auto()
    """In a running cluster, stop the pods that must not run while their data is replaced."""
    OBJECTS = auto()
    """Apply Kubernetes objects. Their pods wait at the gate."""
    POD_NETWORK = auto()
    """Work that needs the pod network, whose plugin may have come with the objects."""
    ADMISSION = auto()
    """In a rebuild, let the webhooks see the pods that were created before they ran."""
    PRELOAD = auto()
    """In a move, fill the volumes and create the database servers while the old cluster serves."""
    FINAL_BACKUP = auto()
    """In a move, stop the writers of the old cluster, and back up their data once more."""
    BACKGROUND_DATA = auto()
    """In a rebuild, load and verify data that may take hours. Until ``RELEASE``, only its users wait for it."""
    DATA = auto()
    """Load and verify data in the cluster."""
    EXTERNAL_DATA = auto()
    """Load and verify data outside the cluster. This phase waits for no other."""
    SERVER_DATA = auto()
    """Start database servers that run as workloads, and load their data."""
    OWNERS = auto()
    """Hand objects back to their operators."""
    OLD_STORAGE = auto()
    """Take over the old cluster's storage. From here on, the old cluster is fenced."""
    OLD_STORAGE_DATA = auto()
    """Load data into that storage."""
    APPLICATION_DATA = auto()
    """Load data through workloads that must not run beside the old cluster."""
    EARLY_RELEASE = auto()
    """Start the pods that do not wait for ``BACKGROUND_DATA``. From here on, the traffic moves."""
    BACKGROUND_RELEASE = auto()
    """Start further pods, each step after the background load that it names."""
    RELEASE = auto()
    """Start all pods that still wait at the gate."""
    FINAL_STATE = auto()
    """Complete the running cluster, and compare it with the backup."""
    HANDOVER = auto()
    """Prepare for the user's next step, and for the next failure. Traffic does not wait for this."""


@dataclass(kw_only=True)
class PlanDraft:
    """What a restorer, the part of a kind of source that restores, can know while it plans, and what it has decided.

    The restorers fill the fields from ``steps`` on. Most become the fields of ``RestorePlan``, which describes them.
    """

    config: Config
    request: RestoreRequest
    survey: Survey = NO_SURVEY
    mode: RestoreMode
    sources: Mapping[str, SourceEntry]
    """The available sources by name, including those that were not requested."""
    points: Mapping[str, str]
    """The recovery point id of each source."""
    selected: Collection[str]
    """The names of the requested sources."""
    unavailable: Collection[str] = ()
    """The names of the sources that the selected points list, but of which no backup can be restored."""
    topology: ClusterTopology = field(default_factory=ClusterTopology)
    cluster_backup: Descriptor | None = None
    """The recovery point that has the cluster's objects."""

    steps: defaultdict[RestorePhase, list[Step]] = field(default_factory=lambda: defaultdict(list))
    fence: Step | None = None
    """What ends the old cluster, if not the usual check that it is dead."""
    used_sources: list[str] = field(default_factory=list)
    """The sources that the steps read, possibly with repeats. Only these become the plan's ``sources``."""
    machines: list[PlannedMachine] = field(default_factory=list)
    etcd_members: list[PlannedMachine] = field(default_factory=list)
    namespaces: list[str] = field(default_factory=list)
    pending: PendingData = field(default_factory=PendingData)
    empty: list[str] = field(default_factory=list)
    """The storage that has no backup, and is empty when its pods start."""
    overwrites: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    _shared: dict[object, Any] = field(default_factory=dict, init=False)

    @property
    def policies(self) -> Policies:
        return self.request.policies

    @property
    def target(self) -> Target:
        return self.request.target_in(self.config)

    @property
    def all_machines(self) -> list[PlannedMachine]:
        return list(dict.fromkeys((*self.machines, *self.etcd_members)))

    @property
    def replaces_pod_data(self) -> bool:
        """Whether the steps so far load an entire source in the cluster, under its own name.

        Single files, and a database under another name, are restored while the application keeps its data.
        The exception is a file that the application must not have open, which makes its source an offline one.
        """
        phases = (steps for phase, steps in self.steps.items() if phase is not RestorePhase.EXTERNAL_DATA)
        loads_into_cluster = any(step.loads_source for steps in phases for step in steps)
        only_some_files = bool(self.request.paths) and not self.pending.offline_sources
        return loads_into_cluster and not only_some_files and not self.request.new_name

    def of_kind(self, kind: str) -> list[SourceEntry]:
        """Return the available sources of one kind, sorted by name."""
        return [source for _, source in sorted(self.sources.items()) if source.kind == kind]

    def selected_of_kind(self, kind: str) -> list[SourceEntry]:
        return [source for source in self.of_kind(kind) if source.name in self.selected]

    def add(self, phase: RestorePhase, step: Step, *needs: str) -> str:
        """Add a step that waits for the steps with the ids ``needs``, and return its own id.

        The step's source, if it has one, becomes one that the plan reads.
        """
        self.steps[phase].append(step.replace(needs=needs))
        if step.source:
            self.used_sources.append(step.source)
        return step.id

    def postpone(self, step_class: type[Step], phase: RestorePhase, *, until: RestorePhase) -> None:
        """Move the steps of one class, which another restorer has added, to a later phase."""
        moved = [step for step in self.steps[phase] if isinstance(step, step_class)]
        self.steps[phase] = [step for step in self.steps[phase] if step not in moved]
        self.steps[until][:0] = moved

    def withdraw(self, names: Iterable[str]) -> None:
        """Plan as if these sources had no backup. Only ``Restorer.narrow`` may do that."""
        withdrawn = set(names)
        self.sources = {name: source for name, source in self.sources.items() if name not in withdrawn}
        self.selected = set(self.selected) - withdrawn

    def warn(self, *messages: str) -> None:
        """Add warnings, which are shown before the restore and kept in its report."""
        self.findings += PlanCode.WARNING.findings(*messages)

    def warn_of_loss(self, message: str, hint: str) -> None:
        """Add a warning that data is missing or passed over. A real restore then needs ``--allow-data-loss``."""
        self.warn(message)
        if self.policies.asks_before_loss:
            self.findings += [finding.replace(hint=hint) for finding in PlanCode.LOSS.findings(message)]

    def refuse(self, message: str, hint: str) -> None:
        """Keep the plan from running. Unlike an error, this lets ``--plan`` show it."""
        self.findings += [finding.replace(hint=hint) for finding in PlanCode.REFUSAL.findings(message)]

    def require_by_hand(self, step: str, hint: str) -> None:
        """Add a manual step, in the imperative. ``hint`` says how the user can make it unnecessary."""
        self.findings += [finding.replace(hint=hint) for finding in PlanCode.MANUAL.findings(step)]

    def warn_of_risk(self, message: str) -> None:
        """Add a warning that matters only before the restore."""
        self.findings += PlanCode.RISK.findings(message)

    def note(self, message: str) -> None:
        """Add an explanation for ``--plan`` that needs no action."""
        self.findings += PlanCode.NOTE.findings(message)

    def skip(self, source: str, reason: str) -> None:
        """Leave out a requested source, with a warning. The report counts it as unverified."""
        self.skipped.append(source)
        self.warn(f"{source} is skipped: {reason}")

    def shared(self, decide: Callable[[PlanDraft], T]) -> T:
        """Return a decision that several restorers depend on. It is made once."""
        if decide not in self._shared:
            self._shared[decide] = decide(self)
        return cast("T", self._shared[decide])

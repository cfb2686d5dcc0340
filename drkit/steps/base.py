"""``Step``, the plan that is a graph of steps, and what a running step can use.

A restore first makes a plan, and ``executor`` then runs it. An *attempt* is one run of the plan, and ``--resume``
starts another one. The *journal* records on disk which steps are done. A source is *given up* if the restore goes on
without it. A *background load*, such as that of a large volume, holds back only the steps that use its data.

To add a step, derive a class from ``Step`` next to its subject, and add it to a phase in that subject's ``Restorer``.
If it changes anything that was there before the restore, it needs a *stake*; see ``drkit.steps.stakes``.
"""

from __future__ import annotations

import shlex
import threading
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field
from enum import StrEnum, auto
from graphlib import CycleError, TopologicalSorter
from typing import Annotated, Any, ClassVar, Literal, TypeVar, cast

from pydantic import PlainSerializer, PlainValidator, computed_field

from drkit.cluster.topology import ClusterTopology
from drkit.common.errors import DrkitError, NoSuchPoint, TargetNotEmpty, UsageError
from drkit.common.findings import Finding
from drkit.common.progress import Reporter, Task
from drkit.common.text_format import shorten
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.config.sections import Target
from drkit.steps.consent import Consent
from drkit.steps.plan_contents import DataLocation, PendingData, PlannedChange, PlannedMachine, PlannedSource
from drkit.steps.plan_findings import PlanCode, messages_of, with_code
from drkit.steps.policies import Policies
from drkit.steps.recovered_points import RECOVERED
from drkit.steps.repair import REPAIR_JOURNALS, DataDirectory
from drkit.steps.request import LATEST, RestoreMode, RestoreRequest
from drkit.steps.results import (
    DirectoriesEntry,
    DoneByHand,
    GivenUp,
    JournalValue,
    OldDnsRecord,
    RecoveredPoints,
    Reminder,
    SavedEntry,
    StepMessage,
    StepResult,
    UnrestoredItem,
    dump_with_class,
    load_with_class,
)
from drkit.steps.survey import NO_SURVEY, Survey
from drkit.vault.base import Vault
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import SourceArchives
from drkit.vault.site import Site

T = TypeVar("T")
S = TypeVar("S", bound="Step")
R = TypeVar("R", bound=StepResult)

PARALLEL_LOADS = 2
"""Each load needs one core on this machine and one on the machine that receives the data."""

RESULT_IS_NEEDED = "later steps need what it finds; fix the cause, and --resume takes over what exists by then"
"""A value for ``Step.instead_of_done``."""


class StepCategory(StrEnum):
    """What a step works on. It determines the step's color in the report, and the order of preflight checks."""

    MACHINES = auto()
    TRAFFIC = auto()
    CLUSTER = auto()
    OBJECTS = auto()
    DATA = auto()
    VERIFICATION = auto()


@dataclass(frozen=True)
class ConcurrencyLimit:
    """The number of steps that may run at the same time, among all steps with this limit."""

    name: str
    steps: int


class Stake:
    """Something in a living system that steps overwrite or abandon. The executor has it looked at before each one."""

    def check(self, context: RestoreContext) -> None:
        """Raise ``PlanIsObsolete`` if ``secure`` would. This changes nothing, so ``--plan`` asks it too."""

    @abstractmethod
    def secure(self, call: StepCall) -> None:
        """Look at it now, and save or carry over what is newer than the backup. If this raises, the step refuses."""


class Step(JournalValue):
    """One step of a restore. Its fields are its arguments; they appear in plans, so they must not contain secrets."""

    action: ClassVar[str]
    """The first word of the step's id, as in ``load shop``. The rest is its ``subject``."""
    title: ClassVar[str]
    """What the step does, for the user. It may refer to a field as ``{name}``; override ``describe`` for more."""
    category: ClassVar[StepCategory] = StepCategory.DATA
    stakes: ClassVar[tuple[Stake, ...]] = ()
    """What the step overwrites or abandons. Without a stake, it can change only what the restore has created."""
    limit: ClassVar[ConcurrencyLimit | None] = None
    always_run: ClassVar[bool] = False
    """Repeat the step in every attempt, because its effect may have been reverted since."""
    previews_preflight: ClassVar[bool] = False
    """``--plan`` runs ``preflight`` too."""
    is_essential: ClassVar[bool] = True
    """Without this step, ``source`` is not restored. False for a step such as collecting statistics."""
    prepares_retry: ClassVar[bool] = False
    """A later restore of the step's sources needs what it creates, so it gets one try even with ``--give-up``."""
    retry_options: ClassVar[str] = ""
    """The options with which a later restore replaces what this step has left half done: ``" --no-save"``."""
    loads_source: ClassVar[bool] = False
    """After this step, the target has ``source`` as one particular vault has stored it."""
    starts_pods: ClassVar[bool] = False
    """From this step on, the new cluster runs pods."""
    instead_of_done: ClassVar[str] = ""
    """What the user has to do if ``--done`` must not skip the step. Empty if it may."""
    other_way: ClassVar[str] = ""
    """How to restore without this step, for the hint after its failure."""

    needs: tuple[str, ...] = ()
    """The ids of the steps that must finish first."""
    awaits: tuple[str, ...] = ()
    """Like ``needs``, but while background loads are unfinished, the step starts if it has no ``reason_to_wait``."""
    source: str = ""
    """The source that the step reads, if any."""

    @property
    def subject(self) -> str:
        """What tells this step from the others with the same action."""
        return ""

    @property
    def id(self) -> str:
        return f"{self.action} {self.subject}".strip()

    def describe(self) -> str:
        return self.title.format_map(vars(self))

    @property
    def loads_from_here(self) -> bool:
        """Whether a program on this machine loads ``source``, wherever that is stored."""
        return False

    @property
    def can_be_given_up(self) -> bool:
        """Whether the restore can end without this step; ``drkit.steps.give_up`` says when it does."""
        return bool(self.source) and self.category in {StepCategory.DATA, StepCategory.VERIFICATION}

    def sources_at_stake(self, plan: RestorePlan) -> tuple[str, ...]:  # noqa: ARG002 - for subclasses
        """Return the sources that are not restored if this step is given up."""
        return (self.source,) if self.source and self.is_essential else ()

    def is_only_for(self, sources: Collection[str], plan: RestorePlan) -> bool:
        """Return whether a restore that gives up these sources does not need this step."""
        if not self.can_be_given_up:
            return False

        served_sources = self.sources_at_stake(plan) or (self.source,)
        return all(name in sources for name in served_sources)

    def is_skipped(self, context: RestoreContext) -> bool:
        """Return whether earlier steps have left this one nothing to do."""
        return self.is_only_for(context.given_up, context.plan)

    def reason_to_wait(self, call: StepCall) -> str:  # noqa: ARG002 - for subclasses
        """Return why the step cannot start before the steps that it ``awaits``; empty if it can. Change nothing."""
        return "it needs all data"

    def data_location(self, context: RestoreContext) -> DataLocation | None:  # noqa: ARG002 - for subclasses
        """Return where workloads find what this step loads, or None if it loads nothing for them."""
        return None

    def connected_addresses(self, context: RestoreContext) -> set[str]:  # noqa: ARG002 - for subclasses
        """Return the IP addresses of the clients of the live data that this step replaces. Nothing is changed."""
        return set()

    def list_changes(self, context: RestoreContext) -> Iterable[PlannedChange]:  # noqa: ARG002 - for subclasses
        """Look at the live target, and return what the step would change in an undo. Raise what would stop it."""
        return [PlannedChange(f"replace {self.source}", overwrites=self.source)] if self.loads_source else []

    def reason_not_to_dump(self, context: RestoreContext) -> str:  # noqa: ARG002 - for subclasses
        """Return why the server in a workload that gets this load cannot be entered; empty if it can."""
        return ""

    def databases_not_loaded(self, context: RestoreContext) -> Collection[str]:  # noqa: ARG002 - for subclasses
        """Return the databases that the same server had during the backup, and that the plan does not load."""
        return ()

    def require_only_additions(self, call: StepCall) -> None:
        """Raise ``TargetNotEmpty`` if the step would overwrite data in the running cluster. Nothing is changed."""

    def preview_warnings(self, context: RestoreContext) -> Iterable[str]:  # noqa: ARG002 - for subclasses
        """Return the warnings of ``run`` that follow from the backup alone, for ``--plan``."""
        return ()

    def stop_writers(
        self,
        call: StepCall,  # noqa: ARG002 - for subclasses
        sources: Collection[str],  # noqa: ARG002 - for subclasses
        *,
        before_save: bool,  # noqa: ARG002 - for subclasses
    ) -> AbstractContextManager[None]:
        """Keep applications from writing to the sources that an undo overwrites, for the duration of the block.

        The undo may call this with ``before_save`` before it saves the live data. It always calls it before the steps.
        """
        return nullcontext()

    @classmethod
    def check(cls, context: RestoreContext) -> None:
        """Check what needs neither the target nor its secrets. ``--plan``, ``status`` and ``check`` ask this too."""

    @classmethod
    def prefetch(cls, context: RestoreContext) -> None:
        """Read small archives in the background, while the preflight checks run."""

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Check the target for the plan's steps of this class, at the start of each attempt. Change nothing."""

    @abstractmethod
    def run(self, call: StepCall) -> StepResult | None:
        """Do the work. It must be idempotent: it is repeated after a transient error, and by ``--resume``."""


class RecoveryStep(Step):
    """A step that creates recovery points on this machine. The rest of the plan is made again once it is done."""

    instead_of_done = RESULT_IS_NEEDED

    @abstractmethod
    def replaces(self, source: str, config: Config) -> bool:
        """Return whether the step's points will replace a source of the provisional plan."""

    @abstractmethod
    def preview(self, context: RestoreContext) -> list[str]:
        """Return what the step would do, for ``--plan``."""

    @abstractmethod
    def run(self, call: StepCall) -> RecoveredPoints: ...


def _dump_step(step: Step) -> dict[str, Any]:
    return {"id": step.id, "action": step.action, "title": step.describe(), **dump_with_class(step)}


StoredStep = Annotated[Step, PlainValidator(load_with_class), PlainSerializer(_dump_step)]


class ChangeEntry(Value):
    """A change that a step is about to make to a living system. The fields of ``revert`` are the state before."""

    entry: Literal["change"] = "change"
    step: str
    revert: StoredStep


def sort_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the steps, each after those that it needs or awaits.

    Raises:
        ValueError: an id is duplicate or unknown, or the dependencies have a cycle.
    """
    id_counts = Counter(step.id for step in steps)
    duplicates = [step_id for step_id, count in id_counts.items() if count > 1]
    if duplicates:
        raise ValueError(f"steps with the same id: {', '.join(sorted(duplicates))}")

    by_id = {step.id: step for step in steps}
    predecessors = {step.id: step.needs + step.awaits for step in steps}
    unknown = set[str]().union(*predecessors.values()) - by_id.keys()
    if unknown:
        raise ValueError(f"unknown dependencies: {', '.join(sorted(unknown))}")

    try:
        return [by_id[step_id] for step_id in TopologicalSorter(predecessors).static_order()]
    except CycleError as error:
        _message, cycle = error.args
        raise ValueError(f"dependency cycle: {', '.join(sorted(set(cycle)))}") from error


class RestorePlan(Value):
    """The steps of a restore. The same backups, target and request always produce the same plan."""

    cluster: str
    """The name of the backed-up cluster. Two setups on one machine may give their targets the same name."""
    request: RestoreRequest
    survey: Survey = NO_SURVEY
    mode: RestoreMode = RestoreMode.DATABASES
    steps: tuple[StoredStep, ...] = ()
    """``needs`` and ``awaits`` determine when a step runs. Among steps that share a limit, this order does."""
    background: tuple[str, ...] = ()
    """The ids of the background loads: the steps that hold back only what uses their data."""
    sources: tuple[PlannedSource, ...] = ()
    machines: tuple[PlannedMachine, ...] = ()
    """The nodes. All others join the first one."""
    etcd_members: tuple[PlannedMachine, ...] = ()
    """The machines of an external etcd. Some may be nodes."""
    namespaces: tuple[str, ...] = ()
    """The namespaces of a running cluster that get objects."""
    sites: tuple[str, ...] = ()
    """The URLs that worked at the backup. They stand in for the health URLs if none is configured."""
    pending: PendingData = PendingData()
    is_provisional: bool = False
    """The plan's ``RecoveryStep`` has yet to run. The other steps are a forecast, and are planned again after it."""
    overwrites: tuple[str, ...] = ()
    """The sources that replace data which may be newer than the backup."""
    skipped: tuple[str, ...] = ()
    """The requested sources that no step can load. They count as unverified."""
    findings: tuple[Finding, ...] = ()
    """The losses, warnings and notes, each with a ``PlanCode``."""

    @computed_field  # type: ignore[prop-decorator]  # mypy does not support it
    @property
    def target(self) -> str:
        return self.request.target

    @computed_field  # type: ignore[prop-decorator]
    @property
    def policies(self) -> Policies:
        return self.request.policies

    @computed_field  # type: ignore[prop-decorator]
    @property
    def warnings(self) -> tuple[str, ...]:
        return messages_of(self.findings, PlanCode.WARNING)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def manual_steps(self) -> tuple[Finding, ...]:
        return tuple(with_code(self.findings, PlanCode.MANUAL))

    @property
    def risks(self) -> tuple[str, ...]:
        return messages_of(self.findings, PlanCode.RISK)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def notes(self) -> tuple[str, ...]:
        return messages_of(self.findings, PlanCode.NOTE)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def losses(self) -> tuple[str, ...]:
        """The reasons why the plan needs ``--allow-data-loss``."""
        return messages_of(self.findings, PlanCode.GAP, PlanCode.LOSS)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def choices(self) -> tuple[str, ...]:
        """How the user can avoid those losses."""
        hints = [loss.hint for loss in with_code(self.findings, PlanCode.LOSS) if loss.hint]
        return (*messages_of(self.findings, PlanCode.CHOICE), *hints)

    @property
    def all_machines(self) -> tuple[PlannedMachine, ...]:
        return tuple(dict.fromkeys((*self.machines, *self.etcd_members)))

    @property
    def command(self) -> str:
        """The start of a command that restores to the same target."""
        if self.survey.repair:
            return "drkit restore"
        if self.survey.refill:
            return shlex.join(["drkit", "restore", "--kubeconfig", str(self.survey.refill.kubeconfig)])
        return f"drkit restore --to {self.target}"

    @property
    def journal_directory(self) -> str:
        """The name under which the restore keeps its journal and its lock."""
        return REPAIR_JOURNALS if self.survey.repair else self.target

    @property
    def resume_command(self) -> str:
        return f"{self.command} --resume"

    @property
    def takes_over(self) -> bool:
        """Whether the new cluster replaces the one that was backed up."""
        return self.mode.is_rebuild and self.policies.succeeds_old_cluster

    @property
    def is_new_cluster(self) -> bool:
        """Whether the data goes into a cluster that has never had it: drkit or the user has just built it."""
        return self.mode.is_rebuild or self.policies.fills_new_cluster

    @property
    def deletes_added(self) -> bool:
        """Whether what was added since the backup is deleted. drkit deletes only what it has saved."""
        request = self.request
        is_entire_source = not request.paths or self.survey.is_revert
        return self.policies.swaps_live_data and is_entire_source and not (request.keep_added or request.no_save)

    @property
    def remaining_steps(self) -> list[Step]:
        """The steps, without those that serve only the sources which the user has given up."""
        return [step for step in self.steps if not step.is_only_for(self.request.give_up, self)]

    @property
    def load_sizes(self) -> dict[str, int]:
        """The bytes that each load of a volume or a database has to transfer, by the step's id."""
        sizes = {planned.source: planned.size for planned in self.sources}
        loads = [step for step in self.remaining_steps if step.loads_source and step.category is StepCategory.DATA]
        return {step.id: sizes.get(step.source, 0) for step in loads}

    @property
    def recovery_steps(self) -> list[RecoveryStep]:
        return [step for step in self.steps if isinstance(step, RecoveryStep)]

    def can_resume_after(self, error: DrkitError) -> bool:
        """Return whether ``--resume`` can help. In a running cluster, these errors need another point or option."""
        needs_other_request = isinstance(error, NoSuchPoint | TargetNotEmpty | UsageError)
        return not (self.mode is RestoreMode.PARTIAL and needs_other_request)

    def steps_of(self, step_class: type[S]) -> list[S]:
        return [step for step in self.steps if isinstance(step, step_class)]

    def after(self, first: Sequence[Step]) -> RestorePlan:
        """Return the plan with the steps ``first`` added. Each step that needed no other now needs all of them."""
        first_ids = tuple(step.id for step in first)
        later = [step.replace(needs=step.needs or first_ids) for step in self.steps]
        return self.replace(steps=(*first, *later))

    def with_findings(self, findings: Iterable[Finding]) -> RestorePlan:
        """Return the plan with further findings after its own."""
        return self.replace(findings=(*self.findings, *findings))

    def point_of(self, source: str) -> str:
        """Return the id of a source's recovery point, or ``LATEST`` if the plan does not read the source."""
        return next((planned.point for planned in self.sources if planned.source == source), LATEST)


@dataclass(kw_only=True)
class RestoreContext:
    """What all steps of one attempt share."""

    plan: RestorePlan
    config: Config
    vaults: Mapping[str, Vault]
    catalog: Catalog
    sources: SourceArchives
    """The sources that the plan reads. Look one up each time: after a read error, it comes from another vault."""
    topology: ClusterTopology
    reporter: Reporter
    stack: ExitStack
    """Closes connections and temporary files at the end of the attempt."""
    site: Site | None = None
    """For saving live data; None in a context that only checks a plan."""
    restore_id: str = ""
    """It labels the created resources, and is the same in each attempt. Without a journal: empty, or ``plan``."""
    started: frozenset[str] = frozenset()
    """The ids of the steps that earlier attempts started."""
    stopped: frozenset[str] = frozenset()
    """Those of them that last ended by a signal, a kill or their deadline."""
    results: Mapping[str, StepResult] = field(default_factory=dict)
    """The results of the completed steps, by id."""
    saves: list[SavedEntry] = field(default_factory=list)
    """What the stakes have saved in all attempts, oldest first."""
    directories: list[DataDirectory] = field(default_factory=list)
    """The volumes that the stakes have found on nodes in all attempts, oldest first."""
    consent: Consent = field(default_factory=Consent)
    reverts: set[str] = field(default_factory=set)
    """The ids of the steps that would take back the changes of all attempts."""
    _shared: dict[object, Any] = field(default_factory=dict, init=False)
    _lock: threading.RLock = field(default_factory=threading.RLock, init=False)

    @property
    def request(self) -> RestoreRequest:
        return self.plan.request

    @property
    def survey(self) -> Survey:
        return self.plan.survey

    @property
    def policies(self) -> Policies:
        return self.plan.policies

    @property
    def target(self) -> Target:
        return self.request.target_in(self.config)

    @property
    def given_up(self) -> set[str]:
        """The sources that the restore goes on without."""
        return {source for result in self.results_of(GivenUp) for source in result.sources}

    def is_done_by_hand(self, step: Step) -> bool:
        """Return whether the user has named the step with ``--done``, in this attempt or an earlier one."""
        return step.id in self.request.done or isinstance(self.results.get(step.id), DoneByHand)

    def shared(self, create: Callable[[RestoreContext], T]) -> T:
        """Return the attempt's one instance of something that several steps use, such as a connection.

        ``create`` is called on first use, and is also the key: pass a class or a named function, not a new lambda.
        """
        with self._lock:
            if create not in self._shared:
                self._shared[create] = create(self)
            return cast("T", self._shared[create])

    def close(self) -> None:
        """End all that the steps share, such as the cluster's lease. A later step opens again what it needs."""
        with self._lock:
            self._shared.clear()
        self.stack.close()

    def results_of(self, result_class: type[R]) -> list[R]:
        return [result for result in self.results.values() if isinstance(result, result_class)]

    def data_locations(self) -> dict[str, DataLocation]:
        """Return where workloads find each source that the plan loads."""
        return {step.source: place for step in self.plan.steps if (place := step.data_location(self))}

    def loading(self) -> dict[str, DataLocation]:
        """Return where workloads find each source whose background load is neither done nor given up."""
        unfinished = set(self.plan.background) - self.results.keys()
        steps = (step for step in self.plan.steps if step.id in unfinished)
        return {step.source: step.data_location(self) or DataLocation() for step in steps}

    def retry_command(self, source: str, *, selector: str = "") -> str:
        """Return the command that restores one of the plan's sources, or the part ``selector``, into the cluster."""
        selector = selector or source
        if self.policies.swaps_live_data:
            return self.undo_command([selector])

        words = ["--only", selector]
        for path in self.request.paths:
            words += ["--path", path]
        for old, new in self.request.namespaces:
            words += ["--namespace", f"{old}={new}"]

        return f"drkit restore --to {self.plan.target}{self._time_option(source)} {shlex.join(words)}"

    def undo_command(self, selectors: Sequence[str]) -> str:
        """Return the undo of some of the plan's sources or objects. It changes no more than the request does."""
        request = self.request
        first = selectors[0]
        words = [f"{first}:{path}" for path in request.paths] or list(selectors)
        if request.new_name:
            words += ["--as", request.new_name]
        if request.keep_added or not self.policies.swaps_live_data:
            words.append("--keep-added")

        source = next((name for name in self.sources if f"{first}/".startswith(f"{name}/")), "")
        return shlex.join(["drkit", "undo", *words]) + (self._time_option(source) if source else "")

    def _time_option(self, source: str) -> str:
        if self.sources[source].vault == RECOVERED:  # no vault lists such a point, so --point would not find it
            return f" --at {self.request.at.isoformat()}" if self.request.at else ""

        point = self.plan.point_of(source)
        return "" if point == LATEST else f" --point {point}"


@dataclass(kw_only=True)
class StepCall:
    """One run of a step. Its messages go to the journal at once, so they reach the report even after a kill."""

    step: Step
    context: RestoreContext
    is_retry: bool
    """The step was started before, and any part of it may already be done."""
    task: Task
    """Receives the progress in bytes."""
    record: Callable[[StepMessage | ChangeEntry | SavedEntry | DirectoriesEntry], None]
    unrestored: list[UnrestoredItem] = field(default_factory=list)

    @property
    def source(self) -> SourceEntry:
        return self.context.sources[self.step.source]

    @property
    def vault(self) -> Vault:
        return self.context.vaults[self.source.vault]

    @property
    def inputs(self) -> list[StepResult]:
        """The results of the steps that this one needs."""
        return [self.context.results[need] for need in self.step.needs]

    def before_change(self, revert: Step) -> None:
        """Record the step that takes back what this one is about to do. Of two with the same id, the first counts."""
        self.record(ChangeEntry(step=self.step.id, revert=revert))
        self.context.reverts.add(revert.id)

    def warn(self, text: str) -> None:
        """Report something that could not be restored exactly, without failing the step."""
        self.record(StepMessage(step=self.step.id, message_type="warning", value=text))

    def note(self, text: str) -> None:
        """Add a note to the report."""
        self.record(StepMessage(step=self.step.id, message_type="note", value=text))

    def reissue(self, what: str, detail: str = "") -> None:
        """Report an external credential or setting that the user has to update. The report groups them by ``what``."""
        self.record(StepMessage(step=self.step.id, message_type="reissue", value=Reminder(what, detail)))

    def record_old_dns(self, record: OldDnsRecord) -> None:
        """Record a DNS record before changing it, for rollback. The first call per name and type wins."""
        self.record(StepMessage(step=self.step.id, message_type="old-record", value=record))

    def partial(self, what: str, *, reason: str, retry: str, namespace: str = "") -> None:
        """Name an item that was not restored. Dependent steps still run, and the restore exits with 3.

        Items are recorded when the step completes, so a step that runs again has to name them again.

        Args:
            retry: the command or action that restores the item once the cause is fixed.
        """
        item = UnrestoredItem(step=self.step.id, what=what, reason=shorten(reason), retry=retry, namespace=namespace)
        self.unrestored.append(item)

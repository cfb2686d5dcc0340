"""Plans, contexts and journals for tests, and a runner for single steps."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar, Self

from drkit.common.progress import PlainReporter
from drkit.common.state_files import Journal
from drkit.config.model import Config
from drkit.restore.engine.attempt import start_attempt
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.report import RestoreReport
from drkit.steps.base import RestoreContext, RestorePlan, Step, StepCall
from drkit.steps.executor import PlanExecutor
from drkit.steps.give_up import run_or_give_up, run_with_deadline
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.restore_journal import PlanEntry, RestoreEntry, open_journal
from drkit.steps.restore_summaries import RestoreSummary, journal_paths, read_summary
from drkit.steps.results import StepMessage, StepResult
from drkit.target.admin_api import AdminApi
from drkit.target.machines import CreatedMachine, NewNode, TargetMachines, machine_step_id
from drkit.target.providers.base import ProvisionedMachine
from drkit.vault.base import Vault
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.points.model import SourceArchives
from tests.support.builders import verifier
from tests.support.hetzner.old_cluster import RecordingReporter

ETCD = RestoreMode.ETCD
MANIFESTS = RestoreMode.MANIFESTS
PARTIAL = RestoreMode.PARTIAL
RESTORE_ID = "20260301t120000z-abc123"
MACHINE = PlannedMachine(name="s1", role="server", old_node="s1")


def make_config(**keys: Any) -> Config:
    """Return a configuration with a vault that is never opened."""
    return Config.model_validate({"vaults": {"cluster": {"url": "vault", "passphrase": {"env": "UNSET"}}}, **keys})


def make_plan(*steps: Step, mode: str = PARTIAL, target: str = "new", **options: Any) -> RestorePlan:
    request = RestoreRequest(target=target, **options)
    return RestorePlan(cluster=make_config().cluster.name, request=request, mode=RestoreMode(mode), steps=steps)


def make_backups(config: Config | None = None, **fields: Any) -> Backups:
    defaults = {"vaults": {}, "verifier": verifier(), "catalog": Catalog(), "reporter": PlainReporter()}
    return Backups(config=config or make_config(), **{**defaults, **fields})


def write_journal(plan: RestorePlan, *entries: RestoreEntry, restore_id: str = RESTORE_ID) -> Journal[RestoreEntry]:
    journal = open_journal(plan.target, restore_id)
    for entry in (PlanEntry(plan=plan), *entries):
        journal.append(entry)
    return journal


def summary_of(path: Path) -> RestoreSummary:
    summary = read_summary(path)
    assert summary
    return summary


def run_plan(plan: RestorePlan, backups: Backups | None = None, *, resume: bool = True) -> RestoreReport:
    """Execute a plan. By default, resume the target's last restore if there is one."""
    resumed = next((path.stem for path in journal_paths(plan.target) if resume), "")
    with start_attempt(backups or make_backups(), plan.target, resumed=resumed) as attempt:
        return attempt.execute(plan)


class FakeStep(Step):
    """A step that calls the function which ``work`` has under the first word of its name."""

    action = "fake"
    title = "do {name}"
    work: ClassVar[Mapping[str, Callable[[StepCall], StepResult | None]]] = {}

    name: str

    @property
    def id(self) -> str:
        return self.name

    def run(self, call: StepCall) -> StepResult | None:
        return self.work[self.name.partition(" ")[0]](call)


class StepRunner:
    """Runs steps one at a time, without a journal. ``api`` takes the place of the target's API."""

    def __init__(
        self,
        plan: RestorePlan,
        sources: Iterable[SourceEntry] = (),
        vaults: Mapping[str, Vault] | None = None,
        *,
        config: Config | None = None,
        api: object = None,
        restore_id: str = RESTORE_ID,
    ) -> None:
        self.messages: list[tuple[str, Any]] = []
        self.unrestored: list[tuple[str, str, str]] = []
        self.results: dict[str, StepResult] = {}

        self.context = RestoreContext(
            plan=plan,
            config=config or make_config(targets={plan.target: {}}),
            vaults=vaults or {},
            catalog=Catalog(),
            sources=SourceArchives(sources),
            topology={},
            reporter=RecordingReporter(),
            stack=ExitStack(),
            restore_id=restore_id,
            results=self.results,
        )
        weakref.finalize(self, self.context.stack.close)

        if api is not None:
            self.share(AdminApi, api=lambda _: api, reader=lambda: api, diagnostic_api=lambda: api)

    def share(self, shared_class: type, **members: object) -> None:
        """Give the steps a fake in place of a shared object."""
        self.context._shared[shared_class] = SimpleNamespace(**members)

    def add_machine(self, machine: PlannedMachine, node: NewNode, connection: Any, address: str = "") -> None:
        """Make a provisioned machine the only one of the plan."""
        self.context.plan = self.context.plan.replace(machines=(machine,))
        server = ProvisionedMachine(node.name, machine.name, address)
        self.results[machine_step_id(machine.name)] = CreatedMachine(server=server, node=node)
        self.context.shared(TargetMachines)._nodes[machine.name] = connection

    def with_options(self, **options: Any) -> Self:
        """Continue as if the restore had been started with these options only."""
        plan = self.context.plan
        self.context.plan = plan.replace(request=RestoreRequest(target=plan.target, **options))
        return self

    def with_config(self, **keys: Any) -> Self:
        self.context.config = self.context.config.model_copy(update=keys)
        return self

    def preflight(self) -> None:
        PlanExecutor(self.context, print).preflight()

    def call(self, step: Step, *, is_retry: bool = False) -> StepCall:
        return StepCall(
            step=step,
            context=self.context,
            is_retry=is_retry,
            task=RecordingReporter(),
            record=self._record,
        )

    def _record(self, entry: RestoreEntry) -> None:
        assert isinstance(entry, StepMessage), "this step needs a journal"
        self.messages.append((entry.message_type, entry.value))

    def run(self, step: Step | str, *, is_retry: bool = False) -> Any:
        """Run a step, or the plan's first one with this action."""
        if isinstance(step, str):
            step = next(planned for planned in self.context.plan.steps if planned.action == step)
        call = self.call(step, is_retry=is_retry)
        self.results[step.id] = run_or_give_up(call, lambda: run_with_deadline(call))
        self.unrestored = [(item.what, item.reason, item.retry) for item in call.unrestored]
        return self.results[step.id]

    def texts(self, kind: str) -> list[str]:
        return [value for message_type, value in self.messages if message_type == kind]

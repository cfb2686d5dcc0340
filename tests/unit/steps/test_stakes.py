"""No step changes a living system unless the executor has just looked at what it overwrites or abandons."""

import ast
import inspect
import sys
import textwrap
from collections.abc import Iterator
from functools import cache
from types import ModuleType, SimpleNamespace
from typing import Any, ClassVar, cast

import pytest

from drkit.cluster.kube.client import HttpApi
from drkit.common.errors import RestoreFailed
from drkit.restore.engine.previous_runs import import_steps, read_restore
from drkit.restore.engine.revert import revert
from drkit.steps.base import RestoreContext, Stake, Step, StepCall
from drkit.steps.restore_summaries import journal_paths
from drkit.steps.stakes import PlanIsObsolete
from drkit.target.admin_api import AdminApi, admin_api
from tests.support import ROOT
from tests.support.restore.step_runner import FakeStep, make_backups, make_plan, run_plan, summary_of

events: list[str] = []


class Disk(Stake):
    """Has recovered once ``events`` says so."""

    def check(self, context: RestoreContext) -> None:  # noqa: ARG002 - the test decides
        if "recovered" in events:
            raise PlanIsObsolete("the disk has recovered")

    def secure(self, call: StepCall) -> None:
        self.check(call.context)
        events.append(f"look before {call.step.id}")


class Overwrite(FakeStep):
    stakes: ClassVar[tuple[Stake, ...]] = (Disk(),)

    def run(self, call: StepCall) -> None:
        call.before_change(TakeBack(name=f"take back {self.name}", state=len(events)))
        events.append(self.name)

        if self.name == "failing":
            raise RestoreFailed("no luck")


class TakeBack(Overwrite):
    state: int

    def run(self, call: StepCall) -> None:  # noqa: ARG002 - it records nothing
        events.append(f"{self.name} to {self.state}")


@pytest.fixture(autouse=True)
def no_events() -> None:
    events.clear()


def test_each_attempt_looks_again_and_the_revert_plays_the_first_states_backwards() -> None:
    plan = make_plan(Overwrite(name="first"), Overwrite(name="failing", needs=("first",)))
    for _attempt in range(2):
        with pytest.raises(RestoreFailed):
            run_plan(plan)
    assert events == ["look before first", "first", *["look before failing", "failing"] * 2]

    events.clear()
    (journal,) = journal_paths()
    revert(make_backups(), read_restore(journal))

    assert events == [
        *("look before take back failing", "take back failing to 3"),
        *("look before take back first", "take back first to 1"),
    ]
    assert summary_of(journal).removed


def test_step_refuses_if_its_stake_has_recovered_since_the_preflight() -> None:
    plan = make_plan(Overwrite(name="recovered"), Overwrite(name="second", needs=("recovered",)))

    with pytest.raises(PlanIsObsolete):
        run_plan(plan)
    assert events == ["look before recovered", "recovered"]


def test_step_without_a_stake_cannot_write_to_a_running_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = []

    def request(method: str, *_: object, **_options: object) -> None:
        requests.append(method)
        raise RestoreFailed("sent")

    api = HttpApi(cast("Any", SimpleNamespace(request=request)))
    monkeypatch.setattr(AdminApi, "__init__", lambda *_: None)
    monkeypatch.setattr(AdminApi, "api", lambda *_: api)
    monkeypatch.setattr(FakeStep, "work", {"careless": lambda call: admin_api(call).patch("/api/v1/nodes/a", {})})

    with pytest.raises(PermissionError):
        run_plan(make_plan(FakeStep(name="careless")))
    assert requests == []


def test_only_one_function_runs_a_step() -> None:
    """A step may also call the ``run`` of another class, which then works under the stakes of its caller."""
    callers = set()
    for file in (ROOT / "drkit").rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            is_run = isinstance(node, ast.Attribute) and node.attr == "run"
            if is_run and ast.unparse(node).endswith("step.run"):
                callers.add(file.name)

    assert callers == {"stakes.py"}


CHANGING = {"apply", "create", "delete", "evict", "patch", "pipe"}
"""The methods that change an object, or that send data to a node or a pod."""
LIVING = {
    "living_node",
    "existing_node",
    "connect_examined",
    "connect_machine",
    "fence",
    "destroy",
    "restart_old_machines",
    "power_on_old_machines",
}
"""The functions and methods that reach machines which were there before the restore."""
ONLY_IN_NEW_CLUSTERS = ("drkit.restore.rebuild.", "drkit.restore.gitops.rebuild_steps", "drkit.target.gate.")
"""In a running cluster, these steps have a read-only API."""
HARMLESS = {"AdminApi", "NodeSetups", "TargetMachines"}
"""These log in to a living node only to read its kubeconfig or its settings."""
NOT_FOLLOWED = ("drkit.target.providers", "drkit.sources.volumes.direct_reads")
"""A provider's methods are in ``LIVING``, and only new nodes read from the vault."""
ONLY_ON_THIS_MACHINE = {"RecoverFromWal"}
_FOLLOWED = (
    "drkit.restore",
    "drkit.sources",
    "drkit.target",
    "drkit.cluster.kube.api",
    "drkit.cluster.declared",
    __name__,
)


@cache
def names_and_callees(code: Any) -> tuple[frozenset[str], tuple[Any, ...]]:
    """Return the names that a function or class calls, and the functions and classes of drkit that it mentions."""
    module_names = vars(sys.modules[code.__module__])
    called = set()
    mentioned = []

    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(code)))):
        if isinstance(node, ast.Call):
            called.add(ast.unparse(node.func).rpartition(".")[2])
        if isinstance(node, ast.Name):
            mentioned.append(module_names.get(node.id))
        if isinstance(node, ast.Attribute) and isinstance(
            owner := module_names.get(ast.unparse(node.value)), ModuleType
        ):
            mentioned.append(getattr(owner, node.attr, None))

    functions = [value for value in mentioned if inspect.isfunction(value) or inspect.isclass(value)]
    functions = [value for value in functions if not value.__module__.startswith(NOT_FOLLOWED)]
    own = [value for value in functions if value.__module__.startswith(_FOLLOWED) and value.__name__ not in HARMLESS]
    return frozenset(called), tuple(value for value in own if not (inspect.isclass(value) and issubclass(value, Step)))


def reachable_calls(step_class: type[Step]) -> set[str]:
    pending: list[Any] = [base for base in step_class.__mro__ if issubclass(base, Step) and base is not Step]
    seen = set()
    calls: set[str] = set()

    while pending:
        code = pending.pop()
        if code not in seen:
            seen.add(code)
            called, callees = names_and_callees(code)
            calls |= called
            pending += callees

    return calls


def unguarded_calls(step_class: type[Step]) -> set[str]:
    if step_class.stakes or step_class.__name__ in ONLY_ON_THIS_MACHINE:
        return set()

    is_for_new_cluster = step_class.__module__.startswith(ONLY_IN_NEW_CLUSTERS)
    return reachable_calls(step_class) & (LIVING if is_for_new_cluster else LIVING | CHANGING)


def subclasses_of(base: type[Any]) -> Iterator[type[Step]]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from subclasses_of(subclass)


def delete_a_node(call: StepCall) -> None:
    admin_api(call).delete("/api/v1/nodes/a")


class Careless(FakeStep):
    def run(self, call: StepCall) -> None:
        delete_a_node(call)


def test_every_step_that_can_change_a_living_system_has_a_stake() -> None:
    assert unguarded_calls(Careless) == {"delete"}

    import_steps()
    steps = [
        step for step in subclasses_of(Step) if step.__module__.startswith("drkit.") and not inspect.isabstract(step)
    ]
    assert len(steps) > 100

    assert {step.__name__: calls for step in steps if (calls := unguarded_calls(step))} == {}

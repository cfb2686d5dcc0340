"""A restore into a running cluster finds the servers that an earlier one created."""

from datetime import UTC, datetime

import pytest

from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.restore_journal import PlanEntry, StatusEntry, open_journal
from drkit.steps.restore_summaries import RunStatus
from drkit.target.machines import CreatedMachine, NewNode, TargetMachines
from drkit.target.providers.base import ProvisionedMachine
from tests.support.restore.step_runner import RESTORE_ID, StepRunner, make_config, make_plan


@pytest.mark.parametrize("expires", [None, datetime(2030, 1, 1, tzinfo=UTC)])
def test_servers_are_known_between_the_end_of_a_rebuild_and_its_teardown(expires: datetime | None) -> None:
    server = ProvisionedMachine("s1-new", "s1", "192.0.2.1", host_keys=("ssh-ed25519 AAAA",))
    created = CreatedMachine(server=server, node=NewNode("s1-new", "server", ()))
    plan = make_plan(expires=expires).replace(machines=(PlannedMachine(name="s1", role="server", old_node="s1"),))
    runner = StepRunner(make_plan(), config=make_config(targets={plan.target: {"provider": "hetzner"}}))
    machines = runner.context.shared(TargetMachines)
    journal = open_journal(plan.target, RESTORE_ID)
    journal.append(PlanEntry(plan=plan))
    journal.append(StatusEntry(step="server s1", status=RunStatus.DONE, result=created))
    assert machines.rebuilt_earlier() == {}
    journal.append(StatusEntry(status=RunStatus.FINISHED))
    assert machines.rebuilt_earlier() == ({} if expires else {"s1-new": server})
    journal.append(StatusEntry(status=RunStatus.DESTROYED))
    assert machines.rebuilt_earlier() == {}

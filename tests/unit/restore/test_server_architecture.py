"""A plan names a change of the CPU architecture, on which the restored images may not run."""

import pytest

from drkit.restore.provision import provision_steps
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.request import RestoreRequest
from tests.support.restore.simulated_restore import Node, topology
from tests.support.restore.step_runner import ETCD, make_config


@pytest.mark.parametrize(("server_type", "count"), [("cx23", 1), ("cax21", 0), (None, 0)])
def test_x86_target_for_an_arm_cluster_gets_a_warning(server_type: str | None, count: int) -> None:
    config = make_config(targets={"new": {"provider": "hetzner", "server_type": server_type}})
    draft = PlanDraft(
        config=config, request=RestoreRequest(target="new"), mode=ETCD, sources={}, points={}, selected=()
    )
    draft.topology = topology([Node("s1", "10.0.0.2")])
    provision_steps(draft)
    assert sum("another CPU architecture than the old cax11" in warning for warning in draft.warnings) == count

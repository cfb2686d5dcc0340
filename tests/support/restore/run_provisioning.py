"""Provision servers and cut over traffic in a separate process that a test can kill.

Usage: ``python -m tests.support.restore.run_provisioning CONFIG [BOOT_SECONDS]``

The restore engine runs the provider steps of the plan for ``new-cluster``, resuming an earlier run if there is one.
Each server serves a static page instead of running k3s.
"""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.restore.cutover.check_names import CheckPublicNames
from drkit.restore.cutover.fencing import Fence
from drkit.restore.cutover.move_balancers import CheckBalancers, MoveBalancer
from drkit.restore.cutover.update_dns import UpdateDns
from drkit.restore.rebuild import provision
from drkit.restore.rebuild.node_setups import MachineStep
from drkit.restore.rebuild.node_steps import MarkMachine
from drkit.steps.base import RestorePlan, StepCall, StepCategory
from drkit_lab.image_recipes import NODE_PYTHON
from tests.support.lab.node_access import shell
from tests.support.restore.planning import machine_plan
from tests.support.restore.step_runner import make_backups, run_plan

TARGET = "new-cluster"
PAGE = "here it is"
_SERVE = f"""
mkdir -p /srv/page && echo "$1" >/srv/page/health
for port in 80 443; do
    systemctl is-active --quiet "page-$port" ||
        systemd-run --quiet --unit="page-$port" {NODE_PYTHON} -m http.server "$port" --directory /srv/page
done
"""


class ServePage(MachineStep):
    """Takes the place of k3s."""

    action = "serve"
    title = "serve a static page"

    def run(self, call: StepCall) -> None:
        shell(self.node(call), _SERVE, PAGE)


def build_plan(config: Config) -> RestorePlan:
    """Return a plan with only the provider steps and the steps that serve the page."""
    plan = machine_plan(config, TARGET, "server-1", "agent-1")
    steps = [step for step in plan.steps if step.category is StepCategory.MACHINES]
    served = [ServePage(machine=mark.machine, needs=(mark.id,)) for mark in plan.steps_of(MarkMachine)]
    steps += [*served, Fence(needs=tuple(step.id for step in served))]
    for step in (MoveBalancer(), *plan.steps_of(UpdateDns), CheckBalancers(), CheckPublicNames()):
        steps.append(step.replace(needs=(steps[-1].id,)))
    return plan.replace(steps=tuple(steps), findings=())


def main() -> None:
    """Start or resume the restore."""
    config = load_config(Path(sys.argv[1]))
    if len(sys.argv) > 2:
        provision.BOOT_SECONDS = float(sys.argv[2])
    run_plan(build_plan(config), make_backups(config))


if __name__ == "__main__":
    # The journal names the class of each step, so other processes must be able to import it.
    import_module("tests.support.restore.run_provisioning").main()

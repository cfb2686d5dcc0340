"""Provision servers and cut over traffic in a separate process that a test can kill.

Usage: ``python -m tests.support.restore.run_provisioning CONFIG [BOOT_SECONDS]``

The restore engine runs the provider steps of the plan for ``new-cluster``, resuming an earlier run if there is one.
Each server serves a static page instead of running k3s.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from drkit.common.clock import SystemClock
from drkit.common.config.loader import load_config
from drkit.common.config.model import Config
from drkit.common.progress import PlainReporter
from drkit.restore import provision
from drkit.restore.attempt import execute_plan
from drkit.restore.cluster_restore import ClusterRestore
from drkit.restore.context import RestoreContext
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import HETZNER, MANIFESTS, MachineSpec, RebuildSpec
from drkit.restore.report_output import save_report
from drkit.sources.k3s.restore.server_access import TargetMachines
from drkit.steps import restore_journal as journal
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.step_graph import NodeDetails, RestorePlan, Step, parse_plan
from tests.support.lab.node_access import shell

TARGET = "new-cluster"
PROVIDER_ACTIONS = ("network", "server", "mark", "fence", "balancer", "health", "dns")
PAGE = "here it is"
_SERVE = """
mkdir -p /srv/page && echo "$1" >/srv/page/health
for port in 80 443; do
    systemctl is-active --quiet "page-$port" ||
        systemd-run --quiet --unit="page-$port" python3 -m http.server "$port" --directory /srv/page
done
"""


class ProvisioningWork:
    """The actions of a cluster restore, plus one that serves the page."""

    def __init__(self, context: RestoreContext) -> None:
        self._context, self._restore = context, ClusterRestore(context)

    @contextmanager
    def prepare(self, restore_id: str, history: journal.RestoreHistory) -> Iterator[Mapping[str, StepAction]]:
        context = self._context
        with (
            self._restore.prepare(restore_id, history) as actions,
            TargetMachines(context.plan, context.config) as machines,
        ):

            def serve(call: StepCall) -> None:
                shell(machines.node(call.step.details_as(NodeDetails).name, call), _SERVE, PAGE)

            yield {**actions, "serve": StepAction(serve)}


def build_plan(config: Config) -> RestorePlan:
    """Return a plan with only the provider steps and the steps that serve the page."""
    target = config.targets[TARGET]
    spec = RebuildSpec(
        target=TARGET,
        mode=MANIFESTS,
        provider=HETZNER,
        servers=(MachineSpec("server-1", "server-1"),),
        agents=(MachineSpec("agent-1", "agent-1"),),
        balancer=True,
        health=True,
        dns=tuple(str(name) for name in target.dns),
    )
    steps = [step for step in cluster_plan.build_cluster_steps(spec) if step.action in PROVIDER_ACTIONS]
    marks = [step for step in steps if step.action == cluster_plan.MARK_MACHINE]
    serve_steps = [
        Step(f"serve {mark.details_as(NodeDetails).name}", "serve", "", (mark.id,), mark.details) for mark in marks
    ]
    position = steps.index(marks[-1]) + 1
    steps[position:position] = serve_steps
    last: tuple[str, ...] = tuple(step.id for step in serve_steps)
    chained = []
    for step in steps:
        if step.action in {"fence", "balancer", "health", "dns"}:
            chained.append(replace(step, needs=last))
            last = (step.id,)
        else:
            chained.append(step)
    return RestorePlan(TARGET, tuple(chained), (), mode=MANIFESTS)


def main() -> None:
    """Start or resume the restore."""
    config = load_config(Path(sys.argv[1]))
    if len(sys.argv) > 2:
        provision.BOOT_SECONDS = float(sys.argv[2])
    newest = journal.latest_journal(TARGET)
    history = None if newest is None else journal.read_journal(newest)
    restore_plan = build_plan(config) if history is None else parse_plan(history.plan)
    reporter = PlainReporter()
    context = RestoreContext(restore_plan, config, {}, {}, {}, clock=SystemClock(), reporter=reporter)
    execute_plan(restore_plan, ProvisioningWork(context), newest, SystemClock(), reporter, save_report)


if __name__ == "__main__":
    main()

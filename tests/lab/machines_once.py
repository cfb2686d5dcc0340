"""Provision servers and cut over traffic in a separate process that a test can kill.

Usage: ``python -m tests.lab.machines_once CONFIG [BOOT_SECONDS]``

The restore engine runs the provider steps of the plan for ``new-cluster``, resuming an earlier run if there is one.
Each server serves a static page instead of running k3s.
"""

from __future__ import annotations

import sys
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.clock import SystemClock
from drkit.config.load import load
from drkit.observe.progress import PlainReporter
from drkit.restore import making, rebuild_plan
from drkit.restore.engine import journal
from drkit.restore.engine.action import Action, Call
from drkit.restore.engine.plan import Plan, Step, from_json
from drkit.restore.engine.run import execute
from drkit.restore.machines import Machines
from drkit.restore.rebuild import Means, Rebuild
from drkit.restore.reports import keep
from drkit.restore.wanted import HETZNER, MANIFESTS, Machine, Wanted
from tests.lab.machines import shell

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.config.model import Config

TARGET = "new-cluster"
OURS = ("network", "server", "mark", "fence", "balancer", "health", "dns")
PAGE = "here it is"
_SERVE = """
mkdir -p /srv/page && echo "$1" >/srv/page/health
for port in 80 443; do
    systemctl is-active --quiet "page-$port" ||
        systemd-run --quiet --unit="page-$port" python3 -m http.server "$port" --directory /srv/page
done
"""


class Work:
    """The actions of a cluster restore, plus one that serves the page."""

    def __init__(self, means: Means) -> None:
        self._means, self._own = means, Rebuild(means)

    @contextmanager
    def prepared(self, restore: str, history: journal.History) -> Iterator[Mapping[str, Action]]:
        context = self._means
        with self._own.prepared(restore, history) as actions, Machines(context.plan, context.config) as machines:

            def serve(call: Call) -> None:
                shell(machines.node(call.step.details["name"], call), _SERVE, PAGE)

            yield {**actions, "serve": Action(serve)}


def plan(config: Config) -> Plan:
    """Return a plan with only the provider steps and the steps that serve the page."""
    target = config.clusters[TARGET]
    spec = Wanted(
        target=TARGET,
        mode=MANIFESTS,
        provider=HETZNER,
        servers=(Machine("server-1", "server-1"),),
        agents=(Machine("agent-1", "agent-1"),),
        balancer=True,
        health=True,
        dns=tuple(str(name) for name in target.dns),
    )
    steps = [step for step in rebuild_plan.steps(spec) if step.action in OURS]
    marks = [step for step in steps if step.action == rebuild_plan.MARK]
    serve_steps = [Step(f"serve {mark.details['name']}", "serve", "", (mark.id,), mark.details) for mark in marks]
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
    return Plan(TARGET, tuple(chained), (), mode=MANIFESTS)


def main() -> None:
    """Start or resume the restore."""
    config = load(Path(sys.argv[1]))
    if len(sys.argv) > 2:
        making.BOOT_SECONDS = float(sys.argv[2])
    newest = journal.newest(TARGET)
    history = None if newest is None else journal.read(newest)
    restore_plan = plan(config) if history is None else from_json(history.plan)
    reporter = PlainReporter()
    context = Means(restore_plan, config, {}, {}, {}, old_is_dead=False, clock=SystemClock(), reporter=reporter)
    execute(restore_plan, Work(context), newest, SystemClock(), reporter, keep)


if __name__ == "__main__":
    main()

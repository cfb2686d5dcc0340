"""Back up and restore the PostgreSQL server of a ``CommandPod``, with the sources and the steps of the product."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, cast

from drkit.config.sections import PodDatabase
from drkit.sources.interfaces.source import Source
from drkit.sources.postgres.pod_databases import pod_sources
from drkit.sources.postgres.restore.database_plan import DatabaseRestorer
from drkit.steps.base import sort_steps
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.vault.points.descriptor import SourceEntry
from tests.support.kube.command_pod import CommandPod
from tests.support.restore.step_runner import StepRunner, make_config, make_plan
from tests.support.vault.memory_vault import MemoryVault, store_source


def server_entry(**settings: Any) -> PodDatabase:
    return PodDatabase(workload="shop/db", **settings)


def discover(pod: CommandPod, **settings: Any) -> list[Source]:
    return pod_sources(make_config(fingerprints="content"), cast("Any", pod), [server_entry(**settings)])


@dataclass(frozen=True)
class ServerBackup:
    """All sources of a server, by name."""

    vault: MemoryVault
    sources: dict[str, SourceEntry]

    def plan(self, mode: RestoreMode, **options: Any) -> PlanDraft:
        """Return the draft for a ``drkit.yaml`` that does not mention the server."""
        draft = PlanDraft(
            config=make_config(targets={"new": {}}),
            request=RestoreRequest(target="new", **options),
            mode=mode,
            sources=self.sources,
            points=dict.fromkeys(self.sources, "point"),
            selected=set(self.sources),
        )
        DatabaseRestorer().plan(draft)
        return draft

    def restore(self, pod: CommandPod, mode: RestoreMode = RestoreMode.MANIFESTS, **options: Any) -> StepRunner:
        """Run the steps of PostgreSQL. The runner's ``unrestored`` has the items of all of them."""
        draft = self.plan(mode, **options)
        steps = sort_steps(draft.steps[RestorePhase.SERVER_DATA])
        plan = make_plan(*steps, mode=mode, **options)
        runner = StepRunner(plan, self.sources.values(), {"cluster": self.vault}, api=pod)

        unrestored = []
        with runner.context.stack:
            for step in steps:
                runner.run(step)
                unrestored += runner.unrestored

        runner.unrestored = unrestored
        return runner


def back_up_server(pod: CommandPod, **settings: Any) -> ServerBackup:
    vault = MemoryVault("cluster")
    sources = discover(pod, **settings)
    entries = [store_source(vault, source, archive=f"archive-{index}") for index, source in enumerate(sources)]
    return ServerBackup(vault, {entry.name: entry for entry in entries})

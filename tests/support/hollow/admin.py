"""The machine on which a user runs drkit for a cluster without running pods."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from drkit.cli.main import app
from drkit.config.loader import load_config
from drkit.restore.cutover.fencing import MovedTraffic
from drkit.restore.engine.report import build_report
from drkit.restore.rebuild.provision import CreateNetwork
from drkit.steps.recovered_points import RECOVERED
from drkit.steps.restore_journal import AttemptEntry, RestoreHistory, StatusEntry, VaultsEntry, read_history
from drkit.steps.restore_summaries import RunStatus
from drkit.steps.results import StepResult
from drkit.target.machines import CreatedMachine, NewNode
from drkit.target.providers.base import ProvisionedMachine
from tests.support.builders import NOON
from tests.support.every_kind import create_node
from tests.support.restore.planning import machine_plan
from tests.support.restore.step_runner import RESTORE_ID, write_journal

NEW = "k3s-w1"


def drkit(*arguments: str, expect: int = 0) -> Result:
    result = CliRunner().invoke(app, list(arguments))
    assert result.exit_code == expect, result.output
    return result


@dataclass
class Machine:
    """The old cluster was at 127.0.0.2, and the new one is at 127.0.0.1."""

    file: Path
    host_key: str
    patch: pytest.MonkeyPatch

    def finish_restore(self, *results: StepResult, restore_id: str = RESTORE_ID, **options: Any) -> RestoreHistory:
        """Write the journal of a rebuild, and let ``drkit restore`` return its report."""
        server = ProvisionedMachine(
            NEW, "k3s-w1", "127.0.0.1", private=("10.0.0.3",), host_keys=(self.host_key,), provider_id="hcloud://42"
        )
        done = {"server k3s-w1": CreatedMachine(server=server, node=NewNode(NEW, "server", server.private))}
        others = {str(number): item for number, item in enumerate(results or [MovedTraffic(addresses=("192.0.2.9",))])}

        journal = write_journal(
            machine_plan(load_config(self.file), "new", "k3s-w1", **options).replace(steps=(CreateNetwork(),)),
            AttemptEntry(at=NOON),
            *(StatusEntry(step="network", status=status, since=1) for status in (RunStatus.STARTED, RunStatus.DONE)),
            VaultsEntry(source_vaults={"database/shop": RECOVERED}),
            *(StatusEntry(step=step, status=RunStatus.DONE, result=item) for step, item in (done | others).items()),
            StatusEntry(status=RunStatus.FINISHED),
            restore_id=restore_id,
        )

        history = read_history(journal.path)
        self.patch.setattr("drkit.restore.run.restore", lambda *_: build_report(history.plan, history))
        return history

    def use_home(self, home: Path) -> None:
        for variable in ("HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME"):
            self.patch.setenv(variable, str(home / variable))
        self.patch.chdir(home)

    def use_directory_node(self) -> None:
        """Give each node the files of k3s, which the sshd on this machine does not have."""
        node = create_node(self.file.parent)
        node.path("/etc/os-release").write_text("ID=debian\n")

        def named(name: str) -> Any:
            node.name = name
            return node

        self.patch.setattr("drkit.cluster.nodes.inventory.is_local_address", lambda _: True)
        self.patch.setattr("drkit.cluster.nodes.inventory.LocalNode", named)

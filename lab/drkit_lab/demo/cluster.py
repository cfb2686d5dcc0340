"""The cluster demo. It types the commands of the README and the tutorial on the machine of a lab's owner."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from docker import DockerClient

from drkit.availability.drill.history import read_verdicts
from drkit.availability.drill.resolved_scenario import HTTP
from drkit.backup.recovery_key.key import SECRET_PREFIX
from drkit.common.errors import PreflightFailed
from drkit.common.progress import PlainReporter
from drkit_lab import containers, docker_engine, lifecycle, practice, running
from drkit_lab.demo import processes
from drkit_lab.demo.recording import recording_console
from drkit_lab.demo.runner import DemoSteps, StepFailed
from drkit_lab.demo.typist import Answers, type_command
from drkit_lab.owner_machine import OwnerMachine
from drkit_lab.rehearse import DOCUMENTS, SiteClient, site_clients
from drkit_lab.short_scenarios import shorten_scenario
from drkit_lab.storage_box_server import BACKUP_ACCOUNT
from drkit_lab.topology import EXAMPLE, ContainerRole

_CLUSTER = "k3s"
_CONFIG = ".config/drkit/drkit.yaml"
_STATE = ".local/state/drkit"

_SCENARIO = "worker-down"
_POWER_OFF_SECONDS = 5
_STEADY_SECONDS = 2
_WINDOW_EXCEEDED = 20
"""The exit code of a drill whose outage was too long. That depends on the speed of this machine."""
_AUDIT_FINDINGS = 23
"""The exit code of an audit with a serious finding. This cluster has one: it has a single k3s server."""


@dataclass
class Owner:
    """The owner of the cluster, who types the commands and keeps the recovery key."""

    demo: DemoSteps
    machine: OwnerMachine
    shop: SiteClient
    documents: dict[str, str] = field(default_factory=dict)
    """What a visitor has stored in the shop, by key."""
    recovery_key: str = ""

    def type(self, command: str, *, tolerated: Collection[int] = ()) -> str:
        """Show and run a command, and return its output. Raise ``StepFailed`` for an exit code that is not expected."""
        self.demo.terminal.command(command)
        exit_code, screen = type_command(self.machine, command, self.answers())

        if exit_code != 0 and exit_code not in tolerated:
            raise StepFailed(f"`{command}` exited with code {exit_code}")
        return screen

    def answers(self) -> Answers:
        """Return what the owner answers, whichever command asks."""
        return {
            "Store them in": self.machine.vault,
            "Download missing database programs": "",
            "Archive the WAL": "n",
            "has the host key": "y",
            "STORAGE_BOX_TOKEN": "",
            "BUCKET_URL": "",
            "Rehearse monthly": "",
            "Paste it": self._store_recovery_key,
            "Start?": "",
            "Paste your recovery key": self.recovery_key,
            "the cluster's name": _CLUSTER,
        }

    def require_documents(self) -> str:
        """Read every document back, and describe the result. Raise ``StepFailed`` if one is missing or differs."""
        comparison = self.shop.compare(self.documents)
        result = f"{self.shop.host} has {comparison['present']} of {comparison['documents']} documents"
        if not comparison["equal"]:
            raise StepFailed(result)

        return result

    def _store_recovery_key(self, screen: str) -> str:
        *_, self.recovery_key = re.findall(rf"\S+-[0-9a-f]{{8}} {SECRET_PREFIX}.+", screen)
        return self.recovery_key


def run_cluster_demo(demo: DemoSteps) -> None:
    """Run all steps in a new lab, and always remove it."""
    engine = docker_engine.connect()
    reporter = PlainReporter()

    with ExitStack() as stack:
        stack.enter_context(_removing_lab(engine, demo))

        with demo.step("Start a cluster") as step:
            demo.terminal.command("drkit lab shell")
            machine = stack.enter_context(practice.open_owner_machine(engine, EXAMPLE, reporter))

            shop, _ = site_clients(running.require_lab(engine, EXAMPLE))
            owner = Owner(demo, machine, shop, shop.write_documents(DOCUMENTS))
            step.result = "3 nodes, PostgreSQL, a shop and a blog"

        _protect(owner)
        _delete_and_undo(owner)
        _drill(owner)
        _lose_and_rebuild(owner)
        _review(owner, engine)


def _protect(owner: Owner) -> None:
    with owner.demo.step("Protect it") as step:
        owner.type("drkit init")

        owner.demo.terminal.line("\nThe lab has neither snapshots nor a bucket, so the demo accepts that risk.")
        owner.type("drkit status accept risk/deletable")
        step.result = "backed up, test-restored and scheduled"


def _delete_and_undo(owner: Owner) -> None:
    with owner.demo.step("Delete the shop, undo") as step:
        owner.type("kubectl delete namespace shop --wait=false")
        owner.type("drkit undo shop")
        step.result = owner.require_documents()


def _drill(owner: Owner) -> None:
    home = owner.machine.home

    with owner.demo.step("Cut a node's power") as step:
        title = f"A worker loses power for {_POWER_OFF_SECONDS} s"
        shorten_scenario(home / _CONFIG, _SCENARIO, _POWER_OFF_SECONDS, steady_seconds=_STEADY_SECONDS, title=title)
        owner.demo.terminal.line(f"{title}. The usual drill takes 2 minutes, and shows a longer outage.")

        owner.type(f"drkit drill allow {_SCENARIO} --watchdog local")
        owner.type(f"drkit drill run {_SCENARIO}", tolerated={_WINDOW_EXCEEDED})

        (page,) = (home / _STATE / "drills").rglob("*.html")
        owner.demo.save_report(page, "drill.html")

        (verdict,) = read_verdicts(page.parent).verdicts
        outage = max(series.total for series in verdict.series if series.kind == HTTP)
        lost_writes = sum(len(ledger.lost) for ledger in verdict.ledgers)
        step.result = f"pages failed for {outage:.1f} s, and {lost_writes} writes were lost"


def _lose_and_rebuild(owner: Owner) -> None:
    with owner.demo.step("Lose everything, rebuild") as step:
        owner.type("drkit lab lose --keys")
        owner.type("drkit restore")
        step.result = owner.require_documents()

        reports = owner.machine.home / _STATE / "reports/new-cluster"
        owner.demo.save_report(max(reports.glob("*.html")), "restore.html")


def _review(owner: Owner, engine: DockerClient) -> None:
    machine = owner.machine
    box = engine.containers.get(running.require_lab(engine, EXAMPLE).first(ContainerRole.BOX).name)

    def start(argv: list[str]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(machine.command(argv), cwd=machine.home, env=machine.environment)

    def copy_vault(url: str, destination: Path) -> None:
        _, _, repository = url.partition("/./")
        tar_blocks, _ = box.get_archive(f"{BACKUP_ACCOUNT.home}/{repository}")

        destination.mkdir()
        argv = ["tar", "--extract", "--no-same-owner", "--strip-components=1", "--directory", str(destination)]
        subprocess.run(argv, input=b"".join(tar_blocks), check=True)

    with owner.demo.step("Check the new cluster") as step:
        with recording_console(machine.home / _CONFIG, (machine.home / _STATE).parent, start, copy_vault):
            owner.type("drkit drill audit", tolerated={_AUDIT_FINDINGS})
            screen = owner.type("drkit status")

        step.result = next(line for line in screen.splitlines() if line.startswith(f"{_CLUSTER}: "))


@contextmanager
def _removing_lab(engine: DockerClient, demo: DemoSteps) -> Iterator[None]:
    """Remove the lab after the block, and record what remains. Refuse to start if the user has a lab of that name."""
    if containers.find_lab(engine, EXAMPLE) is not None:
        raise PreflightFailed(f"the lab {EXAMPLE} exists already, and the demo needs a new one", "drkit lab down")

    try:
        yield
    finally:
        processes.ignore_signals()
        demo.terminal.command("drkit lab down")
        lifecycle.down(engine, EXAMPLE, PlainReporter())

        remaining = [str(container.name) for container in containers.list_members(engine, EXAMPLE)]
        demo.leftovers.survivors = (*processes.stop_descendants(), *remaining)
        demo.leftovers.success_message = "containers and files removed"
        shutil.rmtree(demo.leftovers.directory, ignore_errors=True)

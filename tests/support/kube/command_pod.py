"""A workload whose pod runs real programs on this machine, for command sources."""

from __future__ import annotations

import hashlib
import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast
from unittest import mock

from drkit.cluster.kube.client import connect
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.common.streams import MemoryStream
from drkit.common.values import Ref
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands.dump_step import LoadDump, LoadedDump
from drkit.sources.commands.source import CommandSource
from drkit.steps.consent import Consent
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.plan_findings import PlanCode
from drkit.vault.points.descriptor import SourceEntry
from tests.support.kube.api_server import MemoryApi, memory_api, resource
from tests.support.kube.fake_pod import LocalExecution
from tests.support.restore.step_runner import PARTIAL, StepRunner, make_plan
from tests.support.vault.memory_vault import MemoryVault, store_source
from tests.support.vault.verify_source import ContentReport, verify_source
from tests.support.waiting import until

PODS = resource("pods", "Pod")
SERVICES = resource("services", "Service")
SECRETS = resource("secrets", "Secret")


class CommandPod:
    """The API client of a cluster with the Deployment ``shop/db``, whose claim is mounted at ``directory``."""

    def __init__(self, memory: MemoryApi, directory: Path) -> None:
        self.memory = memory
        self._client = connect(memory.access)
        self.scratch = directory / "tmp"
        self.scratch.mkdir()
        self.env = {"PATH": os.environ["PATH"], "TMPDIR": str(self.scratch), "HOME": str(directory)}

        self.cut_after: int | None = None
        self.cuts = 0
        self.commands: list[Sequence[str]] = []
        self.earlier_results: dict[str, Any] = {}
        self.warnings: list[str] = []

        owner = {"kind": "ReplicaSet", "name": "db-5f7", "controller": True}
        metadata = {"labels": {"app": "db", "pod-template-hash": "5f7"}, "ownerReferences": [owner], "uid": "1"}
        container = {"name": "db", "image": "db:1", "volumeMounts": [{"name": "data", "mountPath": str(directory)}]}
        self.pod: dict[str, Any] = {
            "metadata": {"namespace": "shop", "name": "db-5f7-x", **metadata},
            "spec": {
                "nodeName": "k3s-w1",
                "containers": [container],
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
            },
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
        }

        memory.resources += [PODS, SERVICES, SECRETS]
        memory.add(PODS, self.pod)
        memory.add(SERVICES, {"metadata": {"namespace": "shop", "name": "sql"}, "spec": {"selector": {"app": "db"}}})

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    @contextmanager
    def execute(
        self, _: str, __: str, ___: str, argv: Sequence[str], *, stdin: bool = False
    ) -> Iterator[LocalExecution]:
        """Start a program as the client and a container runtime do."""
        self.commands.append(argv)
        command = argv if stdin else terminate_on_eof(argv)
        pipe = subprocess.PIPE
        with (
            tempfile.TemporaryFile() as errors,
            subprocess.Popen(
                command, env=self.env, stdin=pipe, stdout=pipe, stderr=errors, start_new_session=True
            ) as child,
        ):
            running = LocalExecution(cast("Any", self), child, errors)
            self.latest = running
            try:
                yield running
            finally:
                running.abort()

    def run(self, *argv: str, stdin: str = "") -> str:
        result = subprocess.run(argv, env=self.env, input=stdin, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def source(self, **settings: Any) -> CommandSource:
        return CommandSource(CommandSourceConfig(workload="shop/db", **settings), cast("Any", self), ["cluster"])

    def back_up(self, **settings: Any) -> SourceEntry:
        self.vault = MemoryVault("cluster")
        return store_source(self.vault, self.source(**settings))

    def edit_dump(self, entry: SourceEntry, changes: dict[bytes, bytes]) -> SourceEntry:
        """Return the entry of a dump that the server had written with these changes."""
        with self.vault.open(entry.archive) as reader:
            dump = b"".join(iter(lambda: reader.read(1 << 20), b""))
        for old, new in changes.items():
            assert old in dump
            dump = dump.replace(old, new)
        with MemoryStream(dump) as stream:
            self.vault.store("edited", stream, file_name=entry.path)
        return entry.replace(archive="edited", size=len(dump), sha256=hashlib.sha256(dump).hexdigest())

    @property
    def search_path(self) -> str:
        """This machine's PATH, after the directory with the pod's programs."""
        programs, _, _ = self.env["PATH"].partition(":")
        return f"{programs}:{os.environ['PATH']}"

    def verify(self, entry: SourceEntry) -> ContentReport:
        """Load a dump into a scratch server that has the pod's programs."""
        with mock.patch.dict(os.environ, PATH=self.search_path):
            return verify_source(self.vault, entry)

    def restore(
        self,
        entry: SourceEntry,
        mode: str = PARTIAL,
        *,
        is_retry: bool = False,
        losses: tuple[str, ...] = (),
        **options: Any,
    ) -> list[str]:
        """Run the restore step without a saved point, and return the reasons why it was partial."""
        step = LoadDump(workload=Ref("shop", "db"), source=entry.name)
        sources = (PlannedSource(entry.name, "point", 0, 0),)
        plan = make_plan(step, mode=mode, no_save=True, **options).replace(
            sources=sources, findings=PlanCode.LOSS.findings(*losses)
        )
        if is_retry:
            plan = plan.replace(request=plan.request.resumed_with(plan.request))

        runner = StepRunner(plan, [entry], {"cluster": self.vault}, api=self)
        runner.results.update(self.earlier_results)
        runner.context.consent = Consent(is_open=plan.request.allow_data_loss and not is_retry)
        if plan.request.accept_failures:
            runner.context.consent.accepted.add(step.id)  # as if the first attempt had reported its failure

        step.preflight(runner.context)
        with runner.context.stack:
            self.result: LoadedDump = runner.run(step, is_retry=is_retry)
        self.warnings += runner.texts("warning")
        return [reason for _, reason, _ in runner.unrestored]


@contextmanager
def command_pod(directory: Path) -> Iterator[CommandPod]:
    """Yield the pod, and check afterwards that no temporary file is left in it."""
    with memory_api() as memory:
        pod = CommandPod(memory, directory)
        yield pod
        until(lambda: not list(pod.scratch.glob("drkit.*")))

"""What the user does in the tests of a restore beside Flux or Argo CD."""

from __future__ import annotations

import shlex
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.common.findings import Finding
from drkit.common.progress import PlainReporter, Task
from drkit.restore.engine.report import RestoreReport
from drkit.restore.gitops.rebuild_steps import PrepareReconcilers, ResumeUnchanged
from drkit.restore.undo import run as undo_run
from drkit.restore.undo.run import UndoResult
from drkit.steps.request import RestoreRequest
from tests.support.kube.manifest_export import Exported
from tests.support.lab.git_repository import Files
from tests.support.lab.live_wiki import WIKI, LiveWiki
from tests.support.restore.api_steps import step_runner
from tests.support.waiting import until

ALL_KINDS = ("manifests", "volumes", "command", "database", "globals")
GOOD = ["good"] * 3
DELETION_SECONDS = 240.0
"""On a busy machine, the deletion of a namespace can take more than a minute."""

SETTINGS = f"{WIKI}/configmaps/settings"
MENU = f"{WIKI}/configmaps/menu"
PAGES = f"{WIKI}/persistentvolumeclaims/pages"


def blog(title: str) -> Files:
    metadata = {"namespace": "default", "name": "blog"}
    return {"blog/all.yaml": [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"t": title}}]}


def config_map(name: str, theme: str = "light") -> Object:
    metadata = {"namespace": "wiki", "name": name}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"theme": theme}}


@dataclass(frozen=True, kw_only=True)
class DeployedWiki:
    """The wiki, as Flux or Argo CD deploys it."""

    wiki: LiveWiki

    @property
    def wiki_files(self) -> dict[str, list[Object]]:
        """One file for each object, such as ``wiki/ConfigMap-menu.yaml``."""
        objects = [*self.wiki.manifests, config_map("menu")]
        return {f"wiki/{obj['kind']}-{fields.name(obj)}.yaml": [obj] for obj in objects}

    def exists(self, path: str) -> bool:
        """Return whether an object exists, and is not being deleted."""
        obj = get_if_exists(self.wiki.api, path)
        return obj is not None and "deletionTimestamp" not in obj["metadata"]

    def wait_for_deletion(self, path: str) -> None:
        until(lambda: not self.uid(path), DELETION_SECONDS, every=0.3)

    def uid(self, path: str) -> str:
        """Return an empty string if the object does not exist."""
        return fields.text(get_if_exists(self.wiki.api, path), "metadata", "uid")

    def theme(self) -> str:
        return fields.text(self.wiki.api.get(SETTINGS), "data", "theme")


def complete_report(result: UndoResult) -> RestoreReport:
    assert result.report
    assert (result.report.partial, result.report.differing_objects) == ((), 0), result.report.warnings
    return result.report


def follow(wiki: LiveWiki, *findings: Finding) -> None:
    for finding in findings:
        for command in finding.hint.splitlines():
            _kubectl, *arguments = shlex.split(command)
            wiki.plane.kubectl(*arguments)


class BeforeStep(PlainReporter):
    """Acts just before a step."""

    def __init__(self, step: str, action: Callable[[], object]) -> None:
        super().__init__()
        self._step = step
        self._action = action

    def task(self, name: str, *, step: str = "") -> AbstractContextManager[Task]:  # type: ignore[override]
        if name == self._step:
            self._action()
        return super().task(name, step=step)


def undo(wiki: LiveWiki, *names: str, reporter: PlainReporter | None = None, **options: Any) -> UndoResult:
    request = RestoreRequest(only=names, **options)
    return undo_run.undo(wiki.site, request, lambda _: None, reporter or PlainReporter())


def run_rebuild_steps(
    wiki: LiveWiki, exported: Exported, mode: str, start_controllers: Callable[[], None], *, holds_all: bool = False
) -> tuple[Finding, ...]:
    """Run the two steps of a rebuild for Flux and Argo CD, and return the tasks."""
    with step_runner(exported, wiki.plane, mode) as runner:
        runner.run(PrepareReconcilers(holds_all=holds_all))
        runner.run(PrepareReconcilers(holds_all=holds_all))  # as after a kill
        start_controllers()
        return tuple(runner.run(ResumeUnchanged()).tasks)


@contextmanager
def repeating(action: Callable[[], None]) -> Iterator[None]:
    """Repeat an action in a thread during the block."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(0.3):
            action()

    with ThreadPoolExecutor() as pool:
        thread = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
            thread.result()

"""What the user does in the tests of an undo beside Flux or Argo CD."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from drkit.cluster.kube.api import Object
from drkit.common.findings import Finding
from drkit.common.progress import PlainReporter, Task
from drkit.restore import undo_run
from drkit.restore.undo_run import UndoResult
from drkit.steps.request import RestoreRequest
from tests.support.lab.live_wiki import LiveWiki


def config_map(name: str, theme: str = "light") -> Object:
    metadata = {"namespace": "wiki", "name": name}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"theme": theme}}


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

    def task(self, name: str) -> AbstractContextManager[Task]:  # type: ignore[override]
        if name == self._step:
            self._action()
        return super().task(name)


def undo(wiki: LiveWiki, *names: str, reporter: PlainReporter | None = None, **options: Any) -> UndoResult:
    request = RestoreRequest(only=names, **options)
    return undo_run.undo(wiki.site, request, lambda _: None, reporter or PlainReporter())

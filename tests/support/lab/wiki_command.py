"""drkit's command line for a ``LiveWiki``, in a process of its own that can be killed at an exact moment."""

from __future__ import annotations

import os
import pickle
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from drkit.cli.main import main
from drkit.cluster.kube.client import HttpApi
from drkit.restore.undo.live_changes import LiveData
from drkit.steps.base import StepCall
from drkit.steps.executor import PlanExecutor
from drkit.steps.results import StepResult
from tests.support.kube.fake_pod import LocalPod

SAVE = "save"
"""Stands for the moment at which the pods have stopped, and their data is not saved yet."""
_CHECKOUT = Path(__file__).parents[3]


def run_drkit(pod: LocalPod, *arguments: str, killed_in: str = "") -> subprocess.CompletedProcess[bytes]:
    """Run a command whose programs in pods run in ``pod``.

    Args:
        killed_in: ``SAVE``, or the id of a step. SIGKILL arrives after the step's work, before the journal has it.
    """
    argv = [sys.executable, "-m", __name__, *arguments]
    return subprocess.run(argv, input=pickle.dumps((pod, killed_in)), cwd=_CHECKOUT, capture_output=True, check=False)


def _kill(*_: object) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _run_child(pod: LocalPod, killed_in: str) -> None:
    run_once = PlanExecutor._run_once

    def run_step(executor: PlanExecutor, call: StepCall, label: str) -> StepResult:
        result = run_once(executor, call, label)
        if call.step.id == killed_in:
            _kill()
        return result

    patch = pytest.MonkeyPatch()
    patch.setattr(HttpApi, "execute", pod.execute)
    patch.setattr(PlanExecutor, "_run_once", run_step)
    if killed_in == SAVE:
        patch.setattr(LiveData, "_save", _kill)

    main()


if __name__ == "__main__":
    _run_child(*pickle.load(sys.stdin.buffer))  # noqa: S301 - the test has written it

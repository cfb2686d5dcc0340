"""Tests that remote scripts clean up no matter when they are terminated."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from drkit.cluster.kube import pod_exec
from drkit.cluster.nodes import base as node
from drkit.cluster.nodes.base import _SEND
from drkit.common import process
from drkit.common.errors import NodeUnreachable
from tests.support.waiting import until

pytestmark = pytest.mark.slow

_RUNS = 600
_LATEST_SECONDS = 0.003
"""The longest delay between end of input and the signal. The shell has exited by then."""
_SLOW_FORKS = "inject=clone,clone3,vfork:delay_exit=500000:when="
"""An strace option that delays the parent, but not the child, by 0.5 s after the nth fork."""

needs_strace = pytest.mark.skipif(
    not shutil.which("strace"), reason="NOT TESTED: strace, which slows processes down, is not installed"
)


def test_signal_at_any_moment_leaves_no_partial_file(tmp_path: Path) -> None:
    for run in range(_RUNS):
        sending = subprocess.Popen(
            ["sh", "-c", _SEND, "sh", tmp_path / "file", "600", "1000", "?"],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        assert sending.stdin is not None
        until(lambda: any(tmp_path.iterdir()), every=0.0001)

        sending.stdin.close()
        time.sleep(_LATEST_SECONDS * run / _RUNS)
        with suppress(ProcessLookupError):
            os.killpg(sending.pid, signal.SIGTERM)
        sending.wait()

        assert not any(tmp_path.iterdir())


@needs_strace
@pytest.mark.parametrize("follow", [(), ("-f",)])
@pytest.mark.parametrize("forks", [1, 2])
@pytest.mark.parametrize("command", [node.watcher_command, pod_exec.terminate_on_eof])
def test_end_of_input_during_startup_stops_the_program(
    command: Callable[[list[str]], list[str]], forks: int, follow: tuple[str, ...], tmp_path: Path
) -> None:
    _assert_stopped([*follow, "-e", f"{_SLOW_FORKS}{forks}", *command(["sleep", "60"])], tmp_path)


@needs_strace
def test_end_of_input_just_before_the_fork_stops_the_program(tmp_path: Path) -> None:
    """The shell dash blocks signals around a fork, so a signal that arrives then does not reach the child."""
    delays = ["-e", "inject=vfork:delay_enter=500000", "-e", "inject=kill:delay_enter=200000"]
    (tmp_path / "sh").symlink_to("/bin/sh")
    (tmp_path / "sleep").symlink_to("/bin/sleep")
    # Without `cat` in PATH the input ends at once, and without a delayed fork.
    _assert_stopped(
        ["-f", *delays, "env", f"PATH={tmp_path}", *pod_exec.terminate_on_eof(["/bin/sleep", "60"])], tmp_path
    )


def _assert_stopped(strace_arguments: list[str], directory: Path) -> None:
    with subprocess.Popen(
        ["strace", "-o", str(directory / "calls"), *strace_arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as child:
        try:
            child.communicate(timeout=30)  # returns once every process has closed stdout
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
    assert child.returncode != 0


def test_timeout_after_the_end_of_the_output_names_the_deadline() -> None:
    child = process.spawn(["sh", "-c", "exec cat >/dev/null"], stdin=subprocess.PIPE)
    running = node.WatchedProcess(child, "w1", ["cat"], lambda stderr: NodeUnreachable(stderr, ""))
    with pytest.raises(process.DeadlineExceeded, match="w1: cat did not end within 1 s"):
        running.collect(1)
    running.close()

"""Programs in a container leave nothing to PID 1, and signal no other process, however they end."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.sources.commands.presets import PRESETS
from tests.support.processes import command_line, descendants
from tests.support.waiting import until

pytestmark = pytest.mark.slow

# Like PID 1, it inherits orphans. It reaps none, and shares the program's process group.
_INIT = """import ctypes, os, subprocess, sys
assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0
status = subprocess.call(sys.argv[1:])
print(f"status {status}, orphans", open(f"/proc/self/task/{os.getpid()}/children").read().split(), file=sys.stderr)
"""

# Like bash, it blocks TERM while it forks. It stays at that moment until the supervisor has suspended and continued it.
_FORKS_WITH_TERM_BLOCKED = """import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGCONT])
print("about to fork", flush=True)
signal.sigwait([signal.SIGCONT])
child = os.posix_spawnp("sleep", ["sleep", "600"], os.environ, setsigmask=[])
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
os.waitpid(child, 0)
"""

SHELLS = ("dash", "bash", "busybox")
with_perl = pytest.mark.parametrize("container", [f"{shell} perl" for shell in SHELLS], indirect=True)


@dataclass(frozen=True)
class Container:
    directory: Path

    @contextmanager
    def start(self, argv: list[str]) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen(
            [sys.executable, "-S", "-c", _INIT, *terminate_on_eof(argv, "END")],
            env={"PATH": str(self.directory), "TMPDIR": str(self.directory)},
            cwd=self.directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as init:
            try:
                yield init
            finally:
                # After a failure, the group can hold orphans that have outlived its leader.
                with suppress(ProcessLookupError):
                    os.killpg(init.pid, signal.SIGKILL)

    def run(self, script: str) -> tuple[str, str]:
        with self.start(["sh", "-c", script]) as init:
            init.wait(30)
            return init.communicate(timeout=30)

    def interrupt(self, argv: list[str]) -> str:
        """Close stdin as soon as the program sleeps, and return its output."""
        with self.start(argv) as init:
            until(lambda: any(command_line(pid)[:2] == ["sleep", "600"] for pid in descendants(init.pid)))
            output, errors = init.communicate(timeout=60)
        assert errors.endswith("orphans []\n")
        return output


@pytest.fixture(params=[*SHELLS, *(f"{shell} perl" for shell in SHELLS)])
def container(request: pytest.FixtureRequest, tmp_path: Path) -> Container:
    shell, *extras = request.param.split()
    for name in (shell, "cat", "sleep", "rm", "setsid", "xargs", *extras):
        program = shutil.which(name)
        assert program, f"{name} is not installed"
        (tmp_path / ("sh" if name == shell else name)).symlink_to(program)
    return Container(tmp_path)


def test_output_and_status_are_passed_on(container: Container) -> None:
    assert container.run("echo a | cat") == ("a\nEND", "status 0, orphans []\n")
    assert container.run("echo why >&2; exit 7") == ("", "why\nstatus 7, orphans []\n")
    assert container.run("kill -9 $$") == ("", "status 137, orphans []\n")


@pytest.mark.parametrize(
    "script",
    [
        "exec sleep 600",
        "sleep 600 | cat | cat",
        "sleep 600; sleep 600; sleep 600",
        "sleep 600 & sleep 600 & wait",
        "value=$(sh -c '(sleep 600; :) | cat'; :)",
        "setsid sleep 600; :",
        "echo 600 | xargs sleep",
        "while :; do sleep 600; done",
    ],
)
def test_interrupted_program_leaves_no_process(container: Container, script: str) -> None:
    assert "END" not in container.interrupt(["sh", "-c", script])


def test_program_interrupted_while_it_forks_leaves_no_process(container: Container) -> None:
    with container.start([sys.executable, "-S", "-c", _FORKS_WITH_TERM_BLOCKED]) as init:
        assert init.stdout is not None
        assert init.stdout.readline() == "about to fork\n"

        _, errors = init.communicate(timeout=60)

    assert errors.endswith("orphans []\n")


def test_end_of_a_pipeline_does_not_commit_interrupted_input(container: Container) -> None:
    producer = "until [ -e started ]; do :; done; exec sleep 600"
    consumer = ": >started; read -r line; echo committed"
    assert container.interrupt(["sh", "-c", f"({producer}) | ({consumer})"]) == ""


def test_interrupted_preset_runs_nothing_but_its_cleanup(container: Container) -> None:
    script = "undo() { sleep 0.2 && : >undone; }; sleep 600 || echo continued"
    assert container.interrupt(PRESETS[None].command("eval", script)) == ""
    assert (container.directory / "undone").exists()


@with_perl
def test_interrupted_script_does_not_continue(container: Container) -> None:
    assert container.interrupt(["sh", "-c", "(sleep 600 &); sleep 600; echo continued"]) == ""


@with_perl
@pytest.mark.parametrize("script", ["sleep 600 &", "(setsid sleep 600 &)", "(exit 3) & exec cat /dev/null"])
def test_children_that_the_program_abandons_are_reaped(container: Container, script: str) -> None:
    assert container.run(script) == ("END", "status 0, orphans []\n")

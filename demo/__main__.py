"""``python -m demo shop|cluster|drill``: run a demo. The exit code is 0 only if every step passed."""

from __future__ import annotations

import os
import sys
import time
from typing import TYPE_CHECKING

from demo import acts, cluster, drill, lab, processes
from demo.play import Act, ActFailed
from demo.stage import Left, new_directory, stage
from demo.terminal import Terminal
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Callable

    Scene = Callable[[Left, Terminal, list[Act]], None]

_INTERRUPTED = 130


def _shop(left: Left, terminal: Terminal, played: list[Act]) -> None:
    with stage(left) as site:
        demo = acts.ShopPlay(site, terminal, played)
        for step in acts.ALL:
            step(demo)


def _cluster(left: Left, terminal: Terminal, played: list[Act]) -> None:
    with lab.stage(left, terminal) as site:
        demo = cluster.ClusterPlay(site, terminal, played)
        for step in cluster.ALL:
            step(demo)


def _drill(left: Left, terminal: Terminal, played: list[Act]) -> None:
    with lab.stage(left, terminal) as site:
        demo = cluster.ClusterPlay(site, terminal, played)
        for step in drill.ALL:
            step(demo)


SCENES: dict[str, Scene] = {"shop": _shop, "cluster": _cluster, "drill": _drill}


def main(scene: Scene) -> int:
    """Run a demo, clean up, print a summary and return the exit code."""
    _forget_the_users_own()
    processes.adopt_orphans()
    processes.listen()
    terminal = Terminal()
    steps: list[Act] = []
    leftovers = Left(new_directory())
    started = time.monotonic()
    status = 0
    try:
        scene(leftovers, terminal, steps)
    except KeyboardInterrupt:
        terminal.line("\ninterrupted", "red")
        status = _INTERRUPTED
    except ActFailed as error:
        terminal.line(f"\n{error}", "red")
        status = 1
    except DrkitError as error:
        terminal.line(f"\nerror: {error.message}", "red")
        terminal.line(f"hint: {error.hint}" if error.hint else "")
        status = error.exit_code
    return _summary(terminal, steps, leftovers, time.monotonic() - started, status)


def _forget_the_users_own() -> None:
    """Unset libpq and Borg variables, which refer to the user's real servers and vaults."""
    for name in [name for name in os.environ if name.startswith(("PG", "BORG_"))]:
        del os.environ[name]


def _summary(terminal: Terminal, played: list[Act], left: Left, seconds: float, status: int) -> int:
    """Print the result of each step and of the cleanup, and return the exit code."""
    terminal.line()
    terminal.line("Summary", "bold")
    rows = [["", "STEP", "TIME", "RESULT"]]
    rows += [["ok" if step.ok else "FAILED", step.title, f"{step.seconds:.1f} s", step.proven] for step in played]
    rows.append(
        [
            "ok" if left.nothing else "FAILED",
            "Clean up",
            "",
            left.said or f"all processes stopped, {left.directory} removed"
            if left.nothing
            else f"left behind: {', '.join(left.stubborn) or left.directory}",
        ]
    )
    terminal.table(rows, numbers=(2,))
    passed = status == 0 and left.nothing
    verdict = "all steps passed" if passed else "the demo FAILED"
    terminal.line(f"{verdict} in {seconds:.1f} s", "green" if passed else "red")
    return status or int(not left.nothing)


if __name__ == "__main__":
    if sys.argv[1:2] not in [[name] for name in SCENES]:
        sys.exit(f"usage: python -m demo {'|'.join(SCENES)}")
    sys.exit(main(SCENES[sys.argv[1]]))

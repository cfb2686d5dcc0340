"""``fork_servers.py PROGRAM DESCRIPTOR``: what ``forked_borg`` does for Borg, for the other programs of the story.

Without it, imports would take most of the time.
"""
# ruff: noqa: PLC0415 - each server imports only its own program

from __future__ import annotations

import json
import os
import pkgutil
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from tests.support.forked_borg.server import load_borg, run_borg, run_main, serve_forever
from tests.support.unattended.kills import count_operations, register_job

CLIENTS = Path("/run/fork-clients")
"""The commands with which drkit starts Borg, the volumes' agent, and itself."""


def _serve_storage_box() -> None:
    def run(command: list[str]) -> int:
        count_operations()
        return run_borg(command)

    load_borg()
    serve_forever(run)


def _serve_agent() -> None:
    from drkit.sources.volumes import agent
    from drkit.sources.volumes.agent.entry_point import main

    def run(command: list[str]) -> int:
        unread_code = int(command[-1])
        while unread_code:
            unread_code -= len(os.read(0, unread_code)) or unread_code

        # The agent skips Python's shutdown, but its client still needs the exit status.
        real_exit = os._exit
        os._exit = sys.exit  # type: ignore[assignment]
        try:
            return run_main(main, command)
        finally:
            os._exit = real_exit

    load_borg()
    for module in pkgutil.iter_modules(agent.__path__, f"{agent.__name__}."):
        import_module(module.name)

    del os.environ["BORG_EXIT_CODES"]  # an agent gets it with its request
    serve_forever(run)


def _serve_drkit() -> None:
    from drkit.common import process
    from tests.support.waiting import until

    until(CLIENTS.exists)
    clients = json.loads(CLIENTS.read_text())
    plain_argv = process.DRKIT_ARGV
    vars(process)["DRKIT_ARGV"] = (*clients["drkit"], *plain_argv)

    import_module("tests.support.loaded_drkit")
    import_module("kubernetes")
    import_module("apprise").Apprise().add("json://localhost")  # loads its plugins

    from drkit.cli.main import main
    from drkit.cluster.nodes.base import as_guest
    from drkit.cluster.nodes.inventory import LocalNode
    from drkit.vault import borg
    from tests.support.derived_keys import DerivedKeys
    from tests.support.unattended.clock import count_jumps_as_waiting

    real_attach = LocalNode.attach

    def attach(self: LocalNode, argv: Sequence[str]) -> Any:
        wrapper = as_guest([])
        program = argv[len(wrapper) :] if list(argv[: len(wrapper)]) == wrapper else argv

        is_agent = program[0] == sys.executable
        return real_attach(self, [*clients["agent"], *program] if is_agent else argv)

    def run(command: list[str]) -> int:
        arguments = command[len(plain_argv) :]
        register_job(arguments)
        if arguments == ["setup", "schedule", "run"]:
            count_jumps_as_waiting()

        return run_main(main, ["drkit", *arguments])

    LocalNode.attach = attach  # type: ignore[method-assign, assignment]
    borg.BORG = tuple(clients["borg"])
    borg.derive_key = DerivedKeys(CLIENTS.parent)
    serve_forever(run)


if __name__ == "__main__":
    {"box": _serve_storage_box, "agent": _serve_agent, "drkit": _serve_drkit}[sys.argv[1]]()

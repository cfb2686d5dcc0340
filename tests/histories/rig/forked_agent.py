"""Fork drkit's volume agent from a process that has imported it already.

The imports take most of the time for a small volume. This works as ``tests/support/forked_borg`` does. The agent is the
real one, but runs in this checkout's Python, and not in the one that drkit brings to the node.
"""

from __future__ import annotations

import os
import pkgutil
import socket
import sys
from importlib import import_module
from types import SimpleNamespace

from drkit.sources.volumes import agent
from drkit.vault.borg_internals import required_names
from tests.support.forked_borg import server

SOCKET = "/run/forked-agent"
PYTHON = "/usr/local/bin/forked-python"
"""A script on the node that starts the client."""


def use_forked_agents(local_python: str) -> None:
    """Make the drkit in this process fork its agents, and the ``borg serve`` that they talk to.

    Args:
        local_python: takes the place of ``PYTHON`` for the agents that verify a backup on drkit's own machine.
    """
    vars(import_module("drkit.sources.volumes.node_agent"))["ensure_python"] = lambda _node: PYTHON
    vars(import_module("drkit.sources.volumes.agent_session"))["sys"] = SimpleNamespace(executable=local_python)
    vars(import_module("drkit.sources.volumes.repository_routes"))["BORG"] = import_module("drkit.vault.borg").BORG


def _load_agent() -> None:
    sys.modules["pytest"] = None  # type: ignore[assignment]
    required_names.require_names(*required_names.AGENT, *required_names.GUARD, *required_names.AGENT_BACKUP)

    for module in pkgutil.iter_modules(agent.__path__, f"{agent.__name__}."):
        import_module(module.name)


def _run_agent(command: list[str]) -> int:
    # drkit first sends the code that is loaded already.
    size = int(command[-1])
    while size and (block := os.read(0, size)):
        size -= len(block)

    # The agent ends its process, which would leave the client without an exit status.
    child = os.fork()
    if child == 0:
        import_module(f"{agent.__name__}.entry_point").main()

    _pid, status = os.waitpid(child, 0)
    return 0 if status == 0 else 1


if __name__ == "__main__":
    is_on_node = len(sys.argv) == 1
    if is_on_node:
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        listener.bind(SOCKET)
        listener.listen()
        sys.argv.append(str(listener.fileno()))

    _load_agent()
    server.serve_forever(_run_agent)

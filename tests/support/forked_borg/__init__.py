"""Run the real guard and Borg in a process that is forked from one that has imported them already.

The tests start Borg thousands of times, and its imports take two thirds of a short call. So drkit starts the small
``client`` in its place. That hands its arguments, environment and open files to the ``server``, and exits with the
status of the forked process. The forked process joins the client's process group, and dies with the client.

This applies to drkit in a test's own process, and to ``forked_drkit``. The installed program, the stage ``hours``, and
tests that look at processes (marker ``own_borg``) start Borg as a user's drkit does.
"""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from drkit.common import process
from drkit.vault.borg import BORG
from drkit.vault.borg_command import SETTINGS

_DIRECTORY = Path(__file__).parent


@contextmanager
def borg_fork_server() -> Iterator[tuple[str, ...]]:
    """Run the server, and yield the command that takes the place of ``drkit.vault.borg.BORG``."""
    with TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        address = f"{directory}/socket"
        listener.bind(address)
        listener.listen()

        # Python chooses the buffering of its streams when it starts, and drkit gives Borg pipes.
        server = subprocess.Popen(
            [*process.setpriv_prefix(None), sys.executable, _DIRECTORY / "server.py", str(listener.fileno())],
            env={**process.clean_environment(), **SETTINGS},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=[listener.fileno()],
        )
        listener.close()

        try:
            yield (sys.executable, "-IS", str(_DIRECTORY / "client.py"), address, *BORG)
        finally:
            server.kill()
            _, errors = server.communicate()

        assert not errors, errors.decode()

"""Run the real guard and Borg in a process that is forked from one that has imported them already.

The tests start Borg thousands of times, and its imports take two thirds of a short call. So drkit starts the small
``client`` in its place. That hands its arguments, environment and open files to the ``server``, and exits with the
status of the forked process. The forked process joins the client's process group, and dies with the client.

This applies to drkit in a test's own process, to ``forked_drkit``, and to ``borg serve`` on loopback. The installed
program, and tests that look at processes (marker ``own_borg``), start Borg as a user's drkit does.
"""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from drkit.common import process
from drkit.vault.borg import BORG
from drkit.vault.borg_command import SETTINGS
from drkit_lab.packages import find_borg

_DIRECTORY = Path(__file__).parent
_SERVER = (str(_DIRECTORY / "server.py"),)


@contextmanager
def fork_guarded_borg() -> Iterator[tuple[str, ...]]:
    """Yield the command that takes the place of ``drkit.vault.borg.BORG``."""
    with run_fork_server({**process.clean_environment(), **SETTINGS}) as client:
        yield (*client, *BORG)


@contextmanager
def fork_served_borg(script: Sequence[str] = _SERVER) -> Iterator[str]:
    """Yield the path of a program that takes the place of ``borg`` on a Storage Box."""
    with (
        run_fork_server({"PATH": os.defpath, "LC_CTYPE": "C.UTF-8"}, script) as client,
        TemporaryDirectory() as directory,
    ):
        program = Path(directory, "borg")
        program.write_text(f'#!/bin/sh\nLC_CTYPE=C.UTF-8 exec {shlex.join([*client, find_borg()])} "$@"\n')
        program.chmod(0o700)

        yield str(program)


@contextmanager
def run_fork_server(environment: Mapping[str, str], script: Sequence[str] = _SERVER) -> Iterator[tuple[str, ...]]:
    """Yield the start of a client's command line. ``script`` is the server's file with its arguments."""
    with TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        address = f"{directory}/socket"
        listener.bind(address)
        listener.listen()

        # Python chooses the buffering of its streams when it starts, and drkit gives Borg pipes.
        server = subprocess.Popen(
            [*process.setpriv_prefix(None), sys.executable, *script, str(listener.fileno())],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=[listener.fileno()],
        )
        listener.close()

        try:
            yield (sys.executable, "-IS", str(_DIRECTORY / "client.py"), address)
        finally:
            server.kill()
            _, errors = server.communicate()

        assert not errors, errors.decode()

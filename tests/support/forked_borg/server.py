"""``server.py DESCRIPTOR`` imports Borg, and forks for each client that connects to the listening socket."""

import atexit
import fcntl
import gc
import marshal
import os
import resource
import select
import signal
import socket
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from drkit.vault.borg_internals import guard, required_names
from tests.support.namespaces import join_namespace, take_capabilities

_MAX_REQUEST_BYTES = 200_000
_MAX_FILES = 32
_SETTINGS_READ_AT_START = ("BORG_EXIT_CODES", "BORG_WORKAROUNDS", "LC_", "LD_", "PYTHON")

Program = Callable[[list[str]], int]
"""Runs a client's command in the forked process, and returns its exit status."""


def load_borg() -> None:
    sys.modules["pytest"] = None  # type: ignore[assignment]
    required_names.require_names(*required_names.GUARD)
    _build_parser_once()
    _make_new_keys_cheap()


def run_borg(command: list[str]) -> int:
    if guard.__file__ in command:
        return run_main(guard.main, command[command.index(guard.__file__) :])
    return run_main(import_module("borg.archiver").main, command)


def serve_forever(program: Program) -> None:
    listener = socket.socket(fileno=int(sys.argv[-1]))
    gc.freeze()

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the children
    while True:
        connection, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            with suppress(OSError, EOFError):  # drkit has stopped the client
                _serve(connection, program)
            os._exit(0)

        connection.close()


def _build_parser_once() -> None:
    """Each forked process gets its own copy of this parser, which takes a third of a short call to build."""
    module = import_module("borg.archiver")
    archiver = module.Archiver(prog="borg")
    parser = archiver.build_parser()

    archiver.build_parser = lambda: parser
    module.Archiver.__new__ = lambda _class, **_options: archiver


def _make_new_keys_cheap() -> None:
    """Stretching the passphrase takes half of a short call. A key records its rounds, so any Borg can open these."""
    vars(import_module("borg.crypto.key"))["PBKDF2_ITERATIONS"] = 1


def _serve(connection: socket.socket, program: Program) -> None:
    request, files, _flags, _address = socket.recv_fds(connection, _MAX_REQUEST_BYTES, _MAX_FILES)
    client, command, environment, descriptors = marshal.loads(request)  # noqa: S302 - only this user can connect

    with suppress(OSError, ValueError):  # the comparison below then declines
        _imitate(client)

    # drkit signals the guard's process group. sshd only closes the pipes of `borg serve`.
    is_guarded = guard.__file__ in command
    if is_guarded and os.getsid(client) != os.getsid(0):
        return

    if _describe_process(client, environment) != _describe_process(os.getpid(), dict(os.environ)):
        return

    # The client's files get the numbers that they have there, so nothing else may have those.
    first_free = max(descriptors) + 1
    replies, lifeline, *files = (_move_above(first_free, file) for file in (connection.detach(), *files))
    for file, descriptor in zip(files, descriptors, strict=True):
        os.dup2(file, descriptor)
        os.close(file)

    _die_when_closed(lifeline)
    if is_guarded:
        os.setpgid(0, os.getpgid(client))
    os.chdir(f"/proc/{client}/cwd")
    _replace_environment(environment)
    os.write(replies, b"+")

    status = program(command)

    os.closerange(0, first_free)  # releases the inherited locks before drkit learns of the exit
    os.write(replies, bytes([status]))


def _imitate(client: int) -> None:
    for kind in ("net", "mnt"):
        join_namespace(client, kind)

    for name, limit in vars(resource).items():
        if name.startswith("RLIMIT_"):
            resource.setrlimit(limit, resource.prlimit(client, limit))

    take_capabilities(client)


def _describe_process(pid: int, environment: dict[str, str]) -> list[object]:
    """Return what a forked process must have in common with its client."""
    directory = Path(f"/proc/{pid}")
    namespaces = [link.readlink() for link in sorted((directory / "ns").iterdir())]
    limits = (directory / "limits").read_text()

    status = (directory / "status").read_text().splitlines()
    privileges = [line for line in status if line.startswith(("Uid", "Gid", "Cap", "Seccomp", "NoNewPrivs"))]

    settings = {name: value for name, value in environment.items() if name.startswith(_SETTINGS_READ_AT_START)}
    return [namespaces, limits, privileges, settings]


def _move_above(first_free: int, descriptor: int) -> int:
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, first_free)
    os.close(descriptor)
    return moved


def _die_when_closed(pipe: int) -> None:
    """Have the kernel kill this process when the writing end of a pipe is closed (fcntl(2), "Managing signals")."""
    fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)

    is_closed_already, _, _ = select.select([pipe], [], [], 0)
    if is_closed_already:
        raise EOFError


def _replace_environment(environment: dict[str, str]) -> None:
    os.environ.clear()
    os.environ.update(environment)

    # These have been derived from the server's environment.
    time.tzset()
    tempfile.tempdir = None
    if host_id := environment.get("BORG_HOST_ID"):
        for module in ("borg.platform", "borg.platform.base"):
            vars(sys.modules[module])["hostid"] = host_id


def run_main(program: Callable[[], None], argv: list[str]) -> int:
    """Return the exit status."""
    sys.argv = argv

    status = 0
    try:
        program()
    except SystemExit as exit_request:
        status = int(exit_request.code or 0)
    except BaseException:  # noqa: BLE001 - as the interpreter does
        traceback.print_exc()
        status = 1

    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()

    return status


if __name__ == "__main__":
    load_borg()
    serve_forever(run_borg)

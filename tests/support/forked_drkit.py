"""Run the command line in a process of its own, forked from one that has imported drkit already.

The imports take most of a short command's time. Tests of the installed program start it as a user does.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

from drkit.vault import borg
from tests.support.namespaces import join_namespace, replace_hosts_file
from tests.support.waiting import until

_CONTEXT = multiprocessing.get_context("forkserver")


def run_forked(
    argv: list[str],
    *,
    cwd: Path,
    env: dict[str, str],
    deadline: float,
    hosts: Path | None = None,
    should_kill: Callable[[str], bool] | None = None,
    prepare: Callable[[], None] | None = None,
) -> tuple[int, str, str]:
    """Return the command's exit status, standard output and standard error. It has the network of this thread.

    Args:
        should_kill: is asked again and again, with the standard error so far. If it agrees, the command gets SIGKILL.
        prepare: runs in the command's process before the command.
    """
    _CONTEXT.set_forkserver_preload([__name__, "tests.support.loaded_drkit"])

    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory, "out")
        err = Path(directory, "err")
        inherited = {
            "borg_command": borg.BORG,
            "thread": threading.get_native_id(),
            "hosts": hosts,
            "derive_key": borg.derive_key,
            "prepare": prepare,
        }
        child = _CONTEXT.Process(target=_run, args=(argv, cwd, env, out, err), kwargs=inherited)
        out.touch()
        err.touch()

        child.start()
        if should_kill:
            try:
                until(lambda: not child.is_alive() or should_kill(err.read_text()), deadline, every=0.1)
            finally:
                child.kill()
        child.join(deadline)

        if child.exitcode is None:
            child.kill()
            raise AssertionError(f"did not end within {deadline} s\n{out.read_text()}\n{err.read_text()}")
        return child.exitcode, out.read_text(), err.read_text()


def _run(
    argv: list[str],
    cwd: Path,
    env: dict[str, str],
    out: Path,
    err: Path,
    *,
    borg_command: tuple[str, ...],
    thread: int,
    hosts: Path | None,
    derive_key: Callable[..., bytes],
    prepare: Callable[[], None] | None,
) -> None:
    from drkit.cli.main import main  # noqa: PLC0415 - only the child needs it

    join_namespace(thread, "net")
    if hosts:
        replace_hosts_file(hosts)

    for descriptor, path in enumerate((Path(os.devnull), out, err)):
        with path.open("wb" if descriptor else "rb") as file:
            os.dup2(file.fileno(), descriptor)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    sys.argv = argv
    borg.BORG = borg_command
    borg.derive_key = derive_key
    tempfile.tempdir = None
    if prepare:
        prepare()
    try:
        main()
    finally:
        atexit._run_exitfuncs()  # multiprocessing skips them

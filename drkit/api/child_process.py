"""Run drkit as a child of the user's program.

A command owns its process: it handles signals, stops all child processes, and ends at a deadline. In a process of its
own it keeps these guarantees, and changes nothing in the caller's. If the caller is killed, the kernel sends the child
SIGTERM, so it still reverts its changes. ``drkit.common.process.spawn`` would have it killed instead.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from drkit.api.errors import CommandFailed
from drkit.api.results import Document
from drkit.common.errors import EXIT_CODES
from drkit.common.process import DRKIT_ARGV, SETPRIV


class CommandResult(NamedTuple):
    """A command's exit code, and its output."""

    exit_code: int
    document: Document


def run_command(
    command: str, options: Mapping[str, object], arguments: Sequence[str] = (), *, verdicts: Collection[int] = ()
) -> CommandResult:
    """Run a command such as ``drill run`` with ``--json``.

    Args:
        options: see ``format_options``.
        verdicts: the exit codes besides 0 that are answers, and no failures.

    Raises:
        CommandFailed: the command has reported an error, or has ended with another code.
    """
    argv = [*DRKIT_ARGV, *command.split(), "--json", *format_options(options), "--", *arguments]
    with start_child(argv) as child:
        output, _ = child.communicate()

    document = parse_document(output)
    has_result = bool(document) and "error" not in document
    if not has_result or child.returncode not in {0, *verdicts}:
        raise describe_failure(child.returncode, document)

    return CommandResult(child.returncode, document)


def format_options(options: Mapping[str, object]) -> Iterator[str]:
    """Yield ``--no-save`` for ``no_save=True``, an option for each item of a list, and nothing for None or False."""
    for name, value in options.items():
        option = f"--{name.replace('_', '-')}"

        match value:
            case None | False:
                continue
            case True:
                yield option
            case [*items]:
                yield from (f"{option}={item}" for item in items)
            case _:
                yield f"{option}={value}"


@contextmanager
def start_child(argv: Sequence[str], *, stdin: int = subprocess.DEVNULL) -> Iterator[subprocess.Popen[bytes]]:
    """Start a program with a pipe for stdout. After an exception in the block, send it SIGTERM and wait for its end.

    The wait needs no limit, because drkit enforces its own.
    """
    command = [SETPRIV, "--pdeathsig", "TERM", "--", *argv]

    with subprocess.Popen(command, stdin=stdin, stdout=subprocess.PIPE) as child:
        try:
            yield child
        except BaseException:
            child.terminate()
            if child.stdout and not child.stdout.closed:
                child.stdout.read()  # a full pipe would block the child
            child.wait()
            raise


def parse_document(output: bytes) -> Document:
    """Return a child's JSON, or an empty document if it has printed none, as after a kill."""
    try:
        document: Document = json.loads(output)
    except ValueError:
        return {}

    return document


def describe_failure(exit_code: int, document: Document) -> CommandFailed:
    """Return the exception for a child that has not done its work."""
    if error := document.get("error"):
        return CommandFailed(exit_code, error["message"], error["hint"], document)

    message = f"drkit ended with code {exit_code} ({EXIT_CODES.get(exit_code, 'killed')})"
    if summary := document.get("summary"):
        message += f": {summary}"

    return CommandFailed(exit_code, message, "see its messages on stderr, and this exception's document", document)

"""Repeat the user's ``--config`` in the commands that drkit suggests, so that they work when they are copied.

Hints are written without it. The functions that print for people call ``add_config_option``; JSON stays unchanged.
A command that resumes a restore also gets the options of the first attempt, such as ``--escrow``.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from drkit.common.config_location import find_config
from drkit.common.errors import ConfigurationError
from drkit.common.text_format import printable

_CHANGE_OF_DIRECTORY = re.compile(r"(?<![^\s`])cd ")
_NAMES_A_FILE = re.compile(r"[^\n;,&|`]* --(?:config|escrow)\b")
_RESUME = re.compile(r"drkit restore --to \S+ --resume")

_resume_options: list[str] = []
_active: list[tuple[Path, Mapping[str, bool]]] = []
"""Not a context variable, because worker threads print warnings too."""


@contextmanager
def suggesting_config(file: Path, commands: Mapping[str, bool]) -> Iterator[None]:
    """Make ``add_config_option`` add ``file``.

    Args:
        commands: every command, such as ``drkit keys export``, and whether it accepts ``--config``.
    """
    _active.append((file, commands))
    try:
        yield
    finally:
        _active.pop()


@contextmanager
def resuming_with(options: Sequence[str]) -> Iterator[None]:
    """Make ``add_config_option`` add these arguments to each command that resumes a restore."""
    _resume_options.extend(options)
    try:
        yield
    finally:
        _resume_options.clear()


def add_config_option(text: str) -> str:
    """Add ``--config FILE`` to the drkit commands in ``text``, unless drkit finds that file by itself.

    Commands that follow a ``cd`` are meant for the configuration in that directory, and stay unchanged.
    """
    if _resume_options:
        options = printable(shlex.join(_resume_options))
        text = _RESUME.sub(lambda command: f"{command[0]} {options}", text)

    if not _active or "drkit " not in text or _is_default(_active[-1][0]):
        return text
    file, commands = _active[-1]
    end = cd.start() if (cd := _CHANGE_OF_DIRECTORY.search(text)) else len(text)

    def extend(command: re.Match[str]) -> str:
        if not commands[command[0]] or command.start() > end or _NAMES_A_FILE.match(text, command.end()):
            return command[0]
        return f"{command[0]} --config {printable(shlex.quote(str(file)))}"

    longest_first = "|".join(sorted(commands, key=len, reverse=True))
    return re.sub(rf"(?<![\w/-])(?:{longest_first})(?![\w-])", extend, text)


def _is_default(file: Path) -> bool:
    with suppress(ConfigurationError, OSError):
        return find_config(None).samefile(file)
    return file == Path("drkit.yaml") and not file.exists()

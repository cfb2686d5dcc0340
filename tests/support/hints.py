"""Find the commands and options that a message suggests, and compare them with the command line."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from typing import Any

import typer.main

from drkit.cli.main import app

DRKIT = typer.main.get_command(app)
COMMAND = re.compile(r"(?<![\w/.-])drkit (?:(?! drkit |, | \(|: |\. | && | \| )[^\n;`)])+")
"""A command, up to the punctuation with which the sentence goes on."""
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*")


def subcommands(command: Any) -> dict[str, Any]:
    return getattr(command, "commands", {})


def find_command(words: Sequence[str]) -> tuple[Any, list[str]]:
    """Return the command that the first words name, and the remaining words."""
    command = DRKIT
    remaining = list(words)
    while remaining and remaining[0] in subcommands(command):
        command = subcommands(command)[remaining.pop(0)]
    return command, remaining


def options_of(command: Any) -> set[str]:
    parameters = command.get_params(typer.Context(command))
    return {name for parameter in parameters for name in (*parameter.opts, *parameter.secondary_opts)}


def loose_options(text: str) -> set[str]:
    """Return the options that are not part of a suggested command. The user adds them to the one that has failed."""
    return set(OPTION.findall(COMMAND.sub("", text)))


def follow_hint(typed: Sequence[str], output: str) -> list[str]:
    """Return the arguments of drkit that a user types after reading the hint in ``output``.

    Args:
        typed: the arguments that have failed. A mistyped name must be the last one.
    """
    _error, _, hint = output.partition("hint: ")
    command, _ = find_command(typed)
    assert loose_options(hint) <= options_of(command), f"{typed[0]} does not have an option of this hint: {hint}"

    if correction := re.search(r"did you mean (.*)\?", hint):
        *options, name = shlex.split(correction[1])
        volume, colon, _path = typed[-1].rpartition(":")
        return [*typed[: -len(options) - 1], *options, f"{volume}{colon}{name}"]
    if suggestion := COMMAND.search(hint):
        return shlex.split(suggestion[0].removeprefix("drkit "))

    addition = re.search(r"--[a-z][^\n;,]*", hint)
    assert addition, f"there is no hint to follow:\n{output}"
    return [*typed, *shlex.split(addition[0])]

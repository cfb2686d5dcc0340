"""Checking a command line against drkit's commands and options."""

from __future__ import annotations

from typing import Any


def parse(command: Any, words: list[str]) -> None:
    """Parse a command line, descending into subcommands. Usage errors propagate."""
    subcommands = getattr(command, "commands", {})
    name, *arguments = words

    if arguments and arguments[0] in subcommands:
        parse(subcommands[arguments[0]], arguments)
    elif arguments or not subcommands:  # a group may be mentioned without a subcommand
        command.make_context(name, arguments)

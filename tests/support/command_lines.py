"""Checking a command line against drkit's commands and options."""

from __future__ import annotations

from typing import Any


def parse(command: Any, words: list[str]) -> None:
    """Parse a command line, descending into subcommands. Usage errors propagate."""
    subcommands = getattr(command, "commands", {})
    if len(words) > 1 and words[1] in subcommands:
        parse(subcommands[words[1]], words[1:])
    elif len(words) > 1 or not subcommands:  # a group may be mentioned without a subcommand
        command.make_context(words[0], words[1:])

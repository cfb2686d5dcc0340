"""The layout of help pages, and the options ``--verbose`` and ``--debug`` that every command gets.

Typer can group commands and options only through rich, which takes longer to import than the rest of ``drkit --help``.
"""

from __future__ import annotations

import functools
import inspect
import os
import re
import textwrap
from collections.abc import Mapping
from typing import Annotated

import typer
from typer._click import Command, Context, HelpFormatter, Parameter
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from drkit.cli.common import DEBUG_VARIABLE, VERBOSE_VARIABLE

_COMMAND_GROUPS = {
    "Start here": "init status backup verify undo restore",
    "Look into backups": "points find extract",
    "Recover": "runbook adopt teardown",
    "Prepare for failures": "rehearse rehearsals drill audit harden",
    "Keep running": "schedule web notify metrics copy prune accept",
    "Set up and troubleshoot": "check keys kubernetes support-bundle",
}
_OPTION_GROUPS = {
    "restore": {
        "What to restore": "--point --at --take --only --path --volumes --mode",
        "Where to restore": "--to --namespace",
        "Safety": "--plan --resume --strict --confirm --allow-data-loss --give-up",
        "The old cluster": "--switch-off --replace --old-is-dead",
        "On a new machine": "--escrow --identity",
        "Rarely needed": "--from-vault --expect-point --no-adopt",
    },
    "rehearse": {
        "The rehearsal": "--to --point --keep --for",
        "Trying an upgrade": "--k3s --apply --timeout",
    },
}
_COMMON_OPTIONS = {"Common options": "--config --json --verbose --debug --help"}
_RANGE = re.compile(r"\s*\[[\d.]+<=x<=[\d.]+\]|; x>=[\d.]+")
"""Typer's notation for the limits of a number. The error for a wrong value still names them."""


def style_commands(app: typer.Typer) -> None:
    """Give all commands that are registered below ``app`` this layout and the diagnostic options."""
    app.info.cls = _Group
    for command in app.registered_commands:
        command.cls = _Command
        if command.callback is not None:
            # Typer would evaluate each annotation four times, which is a tenth of the time of --help.
            command.callback.__annotations__.update(inspect.get_annotations(command.callback, eval_str=True))
    for group in app.registered_groups:
        if group.typer_instance is not None:
            style_commands(group.typer_instance)


class _Command(TyperCommand):
    def get_params(self, ctx: Context) -> list[Parameter]:
        return [*super().get_params(ctx), *_diagnostic_options()]

    def collect_usage_pieces(self, ctx: Context) -> list[str]:
        return [piece.upper().replace("{", "").replace("}", "") for piece in super().collect_usage_pieces(ctx)]

    def format_options(self, ctx: Context, formatter: HelpFormatter) -> None:
        _write_parameters(self, ctx, formatter)

    def format_epilog(self, ctx: Context, formatter: HelpFormatter) -> None:  # noqa: ARG002 - typer's signature
        _write_epilog(self, formatter)


class _Group(TyperGroup):
    def get_params(self, ctx: Context) -> list[Parameter]:
        return [*super().get_params(ctx), *_diagnostic_options()]

    def format_options(self, ctx: Context, formatter: HelpFormatter) -> None:
        width = max(map(len, self.commands))
        rows = {
            name: (name.ljust(width), (command.help or "").partition("\n")[0])
            for name, command in self.commands.items()
            if not command.hidden
        }
        _write_sections(formatter, rows, {} if ctx.parent else _command_groups(self.commands), rest="Commands")
        _write_parameters(self, ctx, formatter)

    def format_epilog(self, ctx: Context, formatter: HelpFormatter) -> None:  # noqa: ARG002 - typer's signature
        _write_epilog(self, formatter)


def _command_groups(commands: Mapping[str, Command]) -> dict[str, str]:
    """Return the commands by heading. That of another package chooses its heading with ``rich_help_panel``."""
    groups = dict(_COMMAND_GROUPS)
    for name, command in commands.items():
        if isinstance(heading := getattr(command, "rich_help_panel", None), str):
            groups[heading] = f"{groups.get(heading, '')} {name}"
    return groups


def _write_parameters(command: Command, ctx: Context, formatter: HelpFormatter) -> None:
    arguments = {}
    options = {}
    for parameter in command.get_params(ctx):
        record = parameter.get_help_record(ctx)
        if record and isinstance(parameter, TyperArgument):
            choices = f" One of: {_type_name(parameter, ctx)}." if parameter.type_descriptor.is_choice else ""
            arguments[parameter.name] = (parameter.display_name_raw.upper(), record[1] + choices)
        elif record and isinstance(parameter, TyperOption):
            usage = record[0].replace(parameter.display_type(ctx), _type_name(parameter, ctx))
            options[max(parameter.opts, key=len)] = (usage, _RANGE.sub("", record[1]))
    _write_sections(formatter, arguments, {}, rest="Arguments")
    groups = {**_OPTION_GROUPS.get(command.name or "", {}), "Options": "", **_COMMON_OPTIONS}
    _write_sections(formatter, options, groups, rest="Options")


def _type_name(parameter: TyperArgument | TyperOption, ctx: Context) -> str:
    python_name = parameter.display_type(ctx).strip("<>")
    if parameter.type_descriptor.is_choice:
        return python_name
    if parameter.type_descriptor.is_path:
        return "FILE"
    return "NUMBER" if python_name.startswith(("int", "float")) else "TEXT"


def _write_sections(
    formatter: HelpFormatter, rows: Mapping[str, tuple[str, str]], groups: Mapping[str, str], *, rest: str
) -> None:
    """Write the rows under the headings of their groups, and those without a group under ``rest``."""
    sections = {heading: names.split() for heading, names in groups.items()}
    sections[rest] = [name for name in rows if not any(name in names for names in sections.values())]
    for heading, names in sections.items():
        if present := [rows[name] for name in names if name in rows]:
            with formatter.section(heading):
                formatter.write_dl(present)


def _write_epilog(command: Command, formatter: HelpFormatter) -> None:
    """Wrap the epilog without separating an exit code from its meaning."""
    first, *codes = (command.epilog or "").split(" · ")
    text = " · ".join([first, *(code.replace(" ", "\0", 1) for code in codes)])
    formatter.write("\n" + textwrap.fill(text, formatter.width, subsequent_indent="  ").replace("\0", " ") + "\n")


def _export_switch(ctx: typer.Context, param: typer.CallbackParam, value: bool) -> None:
    """Keep a switch in the environment, where the scheduler's jobs inherit it."""
    variable = DEBUG_VARIABLE if param.name == "debug" else VERBOSE_VARIABLE
    if value and os.environ.get(variable) != "1":
        os.environ[variable] = "1"
        ctx.call_on_close(lambda: os.environ.pop(variable, None))


_switch = functools.partial(typer.Option, callback=_export_switch, expose_value=False)


@functools.cache
def _diagnostic_options() -> list[Parameter]:
    def declaration(
        verbose: Annotated[
            bool, _switch("--verbose", "-v", help="Show details, and log each program, request and step.")
        ] = False,
        debug: Annotated[bool, _switch("--debug", help="Like --verbose, with a traceback for errors.")] = False,
    ) -> None:
        """Declare the options: typer builds them from signatures only."""

    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command()(declaration)
    return typer.main.get_command(app).params

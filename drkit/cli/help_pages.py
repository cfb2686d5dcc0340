"""The layout of help pages, and the options ``--verbose`` and ``--debug`` that every command gets.

Typer can group commands and options only through rich, which takes longer to import than the rest of ``drkit --help``.
"""

from __future__ import annotations

import functools
import inspect
import os
import re
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated, Any, NamedTuple

import typer
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from drkit.cli.common import DEBUG_VARIABLE, VERBOSE_VARIABLE
from drkit.common.bundled_files import bundled_path

_COMMAND_GROUPS = {
    "Protect": "init status backup verify",
    "Get something back": "undo restore extract backups",
    "Practice": "rehearse drill",
    "Look after drkit": "web setup uninstall",
}
"""The headings of ``drkit --help``, in order, and the commands under each."""
_OPTION_GROUPS = {
    "restore": {
        "Lost nodes": "--node --without-replacement --roll-back-datastore",
        "What to restore": "--point --at --take --only --path --volumes --mode",
        "Where to restore": "--to --kubeconfig --namespace",
        "Safety": "--plan --resume --confirm --allow-data-loss --give-up --done",
        "The old cluster": "--switch-off --move --replace --old-is-dead",
        "On a new machine": "--recovery-key",
        "Rarely needed": "--from-vault --expect-point --no-protect --manual-dns --no-save",
    },
    "rehearse": {
        "The rehearsal": "--to --point --keep --for --timeout",
        "Measuring a failover": "--drills --failover",
        "Trying an upgrade": "--k3s --apply",
    },
}
"""Likewise the headings for the options of those commands that have many."""
_COMMON_OPTIONS = {"Common options": "--config --json --verbose --debug --help"}

_NUMBER_RANGE = re.compile(r"\s*\[[\d.]+<=x<=[\d.]+\]|; x>=[\d.]+")
"""Typer's ``[0<=x<=65535]`` or ``; x>=1``. The help leaves it out, and the error for a wrong value names the limits."""
_UNBREAKABLE_SPACE = "\0"
"""Takes the place of a space while a text is wrapped."""

# Typer does not export the base classes of its contexts, formatters, commands and parameters.
Context = Any
HelpFormatter = Any
Command = Any
Parameter = Any


class _Row(NamedTuple):
    """The two columns of one entry on a help page."""

    usage: str
    description: str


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


@contextmanager
def _pointing_to_changelog(ctx: Context) -> Iterator[None]:
    """Add the place of the upgrade steps to the error for an unknown command or option."""
    try:
        yield
    except typer.TyperException as error:
        message = error.format_message()
        if not message.startswith("No such "):
            raise

        pointer = f"If an earlier drkit had it, see the upgrade steps in {bundled_path('CHANGELOG.md')}"
        ctx.fail(f"{message}\n{pointer}")


class _Command(TyperCommand):
    """A command without subcommands, such as ``drkit backup``."""

    def parse_args(self, ctx: Context, args: list[str]) -> list[str]:
        with _pointing_to_changelog(ctx):
            return super().parse_args(ctx, args)

    def get_params(self, ctx: Context) -> list[Parameter]:
        return [*super().get_params(ctx), *_diagnostic_options()]

    def collect_usage_pieces(self, ctx: Context) -> list[str]:
        """Return the parts of the usage line, with ``NAME`` instead of Typer's ``{name}``."""
        pieces = super().collect_usage_pieces(ctx)
        return [piece.upper().replace("{", "").replace("}", "") for piece in pieces]

    def format_options(self, ctx: Context, formatter: HelpFormatter) -> None:
        _write_parameters(self, ctx, formatter)

    def format_epilog(self, ctx: Context, formatter: HelpFormatter) -> None:  # noqa: ARG002 - typer's signature
        _write_epilog(self, formatter)


class _Group(TyperGroup):
    """A command with subcommands, such as ``drkit setup keys`` or ``drkit`` itself."""

    def get_params(self, ctx: Context) -> list[Parameter]:
        return [*super().get_params(ctx), *_diagnostic_options()]

    def parse_args(self, ctx: Context, args: list[str]) -> list[str]:
        with _pointing_to_changelog(ctx):
            return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Context, args: list[str]) -> tuple[str | None, Command, list[str]]:
        """Refuse the group's own options before a subcommand: ``restore --plan teardown`` must not delete anything."""
        with _pointing_to_changelog(ctx):
            name, command, arguments = super().resolve_command(ctx, args)

        for option in self.params:
            source = ctx.get_parameter_source(option.name)
            is_typed = source is not None and source.name == "COMMANDLINE"
            if is_typed and not ctx.resilient_parsing:
                ctx.fail(f"{option.opts[0]} cannot come before {name}; see {ctx.command_path} {name} --help")

        return name, command, arguments

    def format_options(self, ctx: Context, formatter: HelpFormatter) -> None:
        _write_commands(self.commands, ctx, formatter)
        _write_parameters(self, ctx, formatter)

    def format_epilog(self, ctx: Context, formatter: HelpFormatter) -> None:  # noqa: ARG002 - typer's signature
        _write_epilog(self, formatter)


def _write_commands(commands: Mapping[str, Command], ctx: Context, formatter: HelpFormatter) -> None:
    # Each section is a table of its own. Names of equal width align them all.
    width = max(len(name) for name in commands)

    rows = {}
    for name, command in commands.items():
        if not command.hidden:
            first_line, _, _ = (command.help or "").partition("\n")
            rows[name] = _Row(name.ljust(width), first_line)

    is_top_level = ctx.parent is None
    groups = _command_groups(commands) if is_top_level else {}
    _write_sections(formatter, rows, groups, default_heading="Commands")


def _command_groups(commands: Mapping[str, Command]) -> dict[str, str]:
    """Return the commands by heading. A plugin's command chooses its heading with ``rich_help_panel``."""
    groups = dict(_COMMAND_GROUPS)
    for name, command in commands.items():
        heading = getattr(command, "rich_help_panel", None)
        if isinstance(heading, str):
            groups[heading] = f"{groups.get(heading, '')} {name}"

    return groups


def _write_parameters(command: Command, ctx: Context, formatter: HelpFormatter) -> None:
    arguments = {}
    options = {}
    for parameter in command.get_params(ctx):
        record = parameter.get_help_record(ctx)
        if not record:  # the parameter is hidden
            continue

        usage, description = record
        if isinstance(parameter, TyperArgument):
            if parameter.type_descriptor.is_choice:
                description += f" One of: {_type_name(parameter, ctx)}."
            arguments[parameter.name] = _Row(parameter.display_name_raw.upper(), description)
        elif isinstance(parameter, TyperOption):
            long_name = max(parameter.opts, key=len)
            usage = usage.replace(parameter.display_type(ctx), _type_name(parameter, ctx))
            options[long_name] = _Row(usage, _NUMBER_RANGE.sub("", description))

    _write_sections(formatter, arguments, groups={}, default_heading="Arguments")

    # The empty group reserves the place of "Options" before the common ones.
    specific_groups = _OPTION_GROUPS.get(command.name or "", {})
    groups = {**specific_groups, "Options": "", **_COMMON_OPTIONS}
    _write_sections(formatter, options, groups, default_heading="Options")


def _type_name(parameter: TyperArgument | TyperOption, ctx: Context) -> str:
    """Return what to show instead of a Python type such as ``<int>``: the choices, FILE, NUMBER or TEXT."""
    typer_name = parameter.display_type(ctx).strip("<>")

    if parameter.type_descriptor.is_choice:
        return typer_name
    if parameter.type_descriptor.is_path:
        return "FILE"
    if typer_name.startswith(("int", "float")):
        return "NUMBER"
    return "TEXT"


def _write_sections(
    formatter: HelpFormatter, rows: Mapping[str, _Row], groups: Mapping[str, str], *, default_heading: str
) -> None:
    """Write each row under the heading of its group, or else under the default heading.

    Args:
        rows: by the name of the command, argument or option.
        groups: such names, separated by spaces, by heading.
    """
    sections = {heading: names.split() for heading, names in groups.items()}
    grouped_names = {name for names in sections.values() for name in names}
    sections[default_heading] = [name for name in rows if name not in grouped_names]

    for heading, names in sections.items():
        section_rows = [rows[name] for name in names if name in rows]
        if section_rows:
            with formatter.section(heading):
                formatter.write_dl(section_rows)


def _write_epilog(command: Command, formatter: HelpFormatter) -> None:
    """Wrap an epilog such as ``Exit codes: 0 done · 2 usage`` without separating an exit code from its meaning."""
    introduction, *entries = (command.epilog or "").split(" · ")
    joined_entries = [entry.replace(" ", _UNBREAKABLE_SPACE, 1) for entry in entries]
    text = " · ".join([introduction, *joined_entries])

    wrapped = textwrap.fill(text, formatter.width, subsequent_indent="  ")
    formatter.write("\n" + wrapped.replace(_UNBREAKABLE_SPACE, " ") + "\n")


def _export_switch(ctx: typer.Context, param: typer.CallbackParam, value: bool) -> None:
    """Keep a switch in the environment, where the scheduler's jobs inherit it."""
    variable = DEBUG_VARIABLE if param.name == "debug" else VERBOSE_VARIABLE
    if value and os.environ.get(variable) != "1":
        os.environ[variable] = "1"
        ctx.call_on_close(lambda: os.environ.pop(variable, None))


_switch = functools.partial(typer.Option, callback=_export_switch, expose_value=False)


@functools.cache
def _diagnostic_options() -> list[Parameter]:
    """Return ``--verbose`` and ``--debug``, taken from a command that exists only to declare them."""

    def declaration(
        verbose: Annotated[
            bool, _switch("--verbose", "-v", help="Show details, and log each program, request and decision.")
        ] = False,
        debug: Annotated[bool, _switch("--debug", help="Like --verbose, with a traceback for errors.")] = False,
    ) -> None:
        """Declare the options: typer builds them from signatures only."""

    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command()(declaration)
    return typer.main.get_command(app).params

"""``drkit uninstall``: the question, and the list of what was removed, kept and left."""

from __future__ import annotations

import shlex
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    ConfirmOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    is_interactive,
    print_line,
    print_lines,
    reporter,
    require_cluster_name,
    show_json,
)
from drkit.common.errors import SourceFailed, UsageError
from drkit.common.text_format import printable, printable_message

if TYPE_CHECKING:
    from drkit.backup.recovery_key.key import RecoveryKey
    from drkit.setup.uninstall.run import UninstallPlan, UninstallResult

_KEY_HELP = "Your copy of the recovery key. Without it, this machine keeps the keys to the backups."
_GIVE_UP_HELP = "Delete this machine's files although a node, the cluster or a database is gone for good."


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("uninstall", epilog=exit_codes_help(3, 12, 16))(uninstall)


@handle_errors
def uninstall(
    plan_only: Annotated[bool, typer.Option("--plan", help="Only list what would be removed.")] = False,
    confirm: ConfirmOption = "",
    recovery_key: Annotated[Path | None, typer.Option(metavar="FILE", help=_KEY_HELP)] = None,
    give_up: Annotated[bool, typer.Option("--give-up", help=_GIVE_UP_HELP)] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take back all that init has changed, and keep the backups.

    Afterwards, only the recovery key opens the backups, so drkit tests your copy of it. If something cannot be
    removed, drkit names it, and keeps what it needs to try again.
    """
    from drkit.common.config_location import config_candidates
    from drkit.setup.uninstall import run

    if not any(path.is_file() for path in ([config_file] if config_file else config_candidates())):
        if config_file is None:
            _require_no_other_setup()

        if as_json:
            show_json(run.UninstallResult(changes=(), has_configuration=False))
        else:
            print_line(f"nothing to remove: found no {config_file or 'drkit.yaml'}")
        return

    plan = run.plan_uninstall(config_file, reporter())
    if not as_json:
        _print_plan(plan)
    if plan_only:
        if as_json:
            show_json(plan.as_result())
        return

    consequence = "no more backups will be taken, and only the recovery key will open the present ones"
    require_cluster_name(plan.config.cluster.name, confirmation=confirm, consequence=consequence)

    read_key = partial(_read_key, recovery_key, may_ask=is_interactive() and not as_json)
    result = run.uninstall(
        plan, run.UninstallRequest(read_key=read_key, key_file=recovery_key, give_up=give_up), reporter()
    )

    if as_json:
        show_json(result)
    else:
        _print_result(plan, result)

    if result.left:
        raise typer.Exit(SourceFailed.exit_code)  # partial failure


def _require_no_other_setup() -> None:
    """Point to a setup elsewhere. A restore writes to a subdirectory if the usual one has other files."""
    from drkit.common.config_location import user_config_directory
    from drkit.config.setup_names import list_other_setups

    for other in list_other_setups(user_config_directory() / "drkit.yaml"):
        hint = f"drkit uninstall --config {shlex.quote(str(other.file))}"
        raise UsageError(f"found no drkit.yaml in the usual places, but the setup {other.config.cluster.name}", hint)


def _read_key(file: Path | None, *, may_ask: bool) -> RecoveryKey | None:
    from drkit.cli.recovery_input import read_key

    if file:
        return read_key(file)

    with suppress(UsageError):  # the user has pasted nothing
        return read_key(None) if may_ask else None
    return None


def _print_plan(plan: UninstallPlan) -> None:
    from drkit.setup.changes import render_changes

    removed = render_changes(change for change in plan.changes if not change.stays)
    print_lines(map(printable, ["drkit will remove:", *removed]))

    if kept := list(render_changes(change for change in plan.changes if change.stays)):
        print_lines(map(printable, ["It keeps:", *kept]))


def _print_result(plan: UninstallPlan, result: UninstallResult) -> None:
    for change in result.left:
        print_line(printable_message(f"left on {change.host or change.place}: {change.what}: {change.reason}"))
        if change.hint:
            print_line(printable_message(f"    hint: {change.hint}"))

    if result.has_configuration:
        print_line("next: drkit uninstall")
        if any(change.place != "this machine" for change in result.left):
            print_line("if that system is gone for good, or you have cleaned it: drkit uninstall --give-up")
        return

    print_line(f"drkit is removed from {printable(plan.config.cluster.name)}; to restore later: drkit restore")
    if (restored := plan.file.with_name("restored")).is_dir():
        print_line(printable(f"kept, as it may be your only kubeconfig for the rebuilt cluster: {restored}"))
    if plan.config.schedule.external:
        print_line("remove drkit's jobs from your own scheduler")

"""``drkit notify``."""

from __future__ import annotations

from typing import Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, reporter, set_up, show_json, standing_of


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    app.command("notify", epilog=exits(12))(notify)


@handled
def notify(
    test: Annotated[bool, typer.Option("--test", help="Send a test message.")] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Send notifications about new and resolved problems.

    Run this from cron if you do not use drkit's scheduler. A problem is reported when it appears, daily while it lasts,
    and when it is resolved. An unreachable vault counts as a problem, not as an error. Recipients are configured under
    `notify` in drkit.yaml.
    """
    from drkit.clock import SystemClock
    from drkit.masking import mask
    from drkit.observe.notify.notifier import Notifier

    setup = set_up(config_file)
    with reporter() as progress:
        notifier = Notifier(setup.config, SystemClock(), progress)
        message = notifier.test() if test else notifier.standing(standing_of(setup)[0])
    if as_json:
        show_json({"told": None if message is None else {"kind": message.kind, "title": message.title, "body": message.body}})
        return
    print("nothing new to report" if message is None else mask(f"{message.title}\n{message.body}"))

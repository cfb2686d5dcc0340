"""``drkit notify``."""

from __future__ import annotations

from typing import Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    handle_errors,
    read_cluster_status,
    reporter,
    set_up,
    show_json,
)


@handle_errors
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
    from drkit.common.clock import SystemClock
    from drkit.common.redaction import mask
    from drkit.monitor.notify.notifier import Notifier

    setup = set_up(config_file)
    with reporter() as progress:
        notifier = Notifier(setup.config, SystemClock(), progress)
        message = notifier.send_test() if test else notifier.notify_status(read_cluster_status(setup)[0])
    if as_json:
        show_json(
            {"sent": None if message is None else {"kind": message.kind, "title": message.title, "body": message.body}}
        )
        return
    print("nothing new to report" if message is None else mask(f"{message.title}\n{message.body}"))

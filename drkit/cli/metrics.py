"""``drkit metrics``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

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

if TYPE_CHECKING:
    from drkit.cli.common import CommandSetup


_LOCK_SECONDS = 30.0
"""Short, so that publishing after one job reports a locked vault instead of waiting for the next job."""


@handle_errors
def metrics(
    textfile: Annotated[
        Path | None,
        typer.Option("--textfile", metavar="FILE", help="Write NAME.prom for node_exporter's textfile collector."),
    ] = None,
    push: Annotated[str, typer.Option("--push", metavar="URL", help="Push to a Pushgateway.")] = "",
    serve: Annotated[
        int | None,
        typer.Option("--serve", metavar="PORT", min=0, max=65535, help="Serve the metrics over HTTP until stopped."),
    ] = None,
    address: Annotated[
        str, typer.Option("--address", help="Listen address for --serve. There is no authentication or TLS.")
    ] = "127.0.0.1",
    every: Annotated[
        float, typer.Option("--every", metavar="SECONDS", min=1, help="Refresh interval for --serve in seconds.")
    ] = 300,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Export the cluster's status as Prometheus metrics.

    Prints the metrics by default. If drkit.yaml has a `metrics` section, `drkit schedule` publishes them after each
    job. An unreachable vault is reported as a metric, not as an error. See monitoring/ for alert rules and a dashboard.
    """
    from drkit.common.errors import UsageError
    from drkit.common.redaction import mask
    from drkit.monitor import metric_export

    if serve is not None and (textfile is not None or push or as_json):
        raise UsageError("--serve cannot be combined with --textfile, --push or --json")
    setup = set_up(config_file, lock_wait=_LOCK_SECONDS)
    if serve is not None:
        _serve(setup, address, serve, every)
        return
    assessment, _ = read_cluster_status(setup)
    if textfile is None and not push and not as_json:
        print(mask(metric_export.render_metrics(assessment)), end="")
    try:
        if textfile is not None:
            metric_export.write_textfile(assessment, textfile)
    finally:  # push even if the file cannot be written
        if push:
            metric_export.push_metrics(assessment, push, setup.config.metrics.part)
    if as_json:
        show_json({"metrics": metric_export.metrics_as_json(assessment)})


def _serve(setup: CommandSetup, address: str, port: int, interval: float) -> None:
    """Serve the last known status, and refresh it every ``interval`` seconds."""
    from drkit.common import process
    from drkit.common.errors import DrkitError
    from drkit.monitor import metric_export

    assessment, _ = read_cluster_status(setup)
    with reporter() as progress, metric_export.serve_metrics(lambda: assessment, address, port) as bound_port:
        progress.note(f"serving metrics on {address} port {bound_port}")
        while True:
            process.pause(interval)
            try:
                assessment, _ = read_cluster_status(setup)
            except DrkitError as error:
                progress.warn(error.message)

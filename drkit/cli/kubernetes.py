"""``drkit setup push-image``, and the hidden ``drkit kubernetes`` whose commands the Helm chart's pods run.

The Deployment runs ``serve``, and each CronJob runs ``job``. These pods share a state directory on one node. A drill
may power that node off, so the job's first pod hands such drills over to a second pod on another node. That pod runs
``away-drills``, and sends the result to ``finish-drills`` in the Deployment's pod.

Only the Deployment sends notifications and serves metrics. A ``spooling_context`` leaves the events of a job for it.

``drkit status`` outside the cluster runs ``status`` in the Deployment's pod, because the history of the jobs is there.
``helm uninstall`` runs ``uninstall`` before it deletes anything.
"""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from drkit.cli.common import (
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    job_log,
    print_line,
    reporter,
    show_json,
)


def add_to(app: typer.Typer) -> None:
    """Register the commands that the chart's pods run."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(3, 10, 11, 12), no_args_is_help=True)
    group.callback()(kubernetes)

    for command in (serve, job, away_drills, finish_drills, add_rehearsal, status, uninstall):
        group.command(hidden=True, epilog=exit_codes_help())(command)

    app.add_typer(group, name="kubernetes", hidden=True)


def kubernetes() -> None:
    """Run the work of the Helm chart's pods."""


@handle_errors
def push_image(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Copy drkit's image to the nodes, without a registry.

    Reads the output of `docker save` from stdin, and sets kubernetes.image. The vault keeps the image too.
    `drkit init` brings it to new nodes, and a restore to the new cluster. In a clone, `make push-image` builds the
    image and runs this.
    """
    from drkit.cli.forwarding import share_keys
    from drkit.common.errors import UsageError
    from drkit.setup.chart import node_image
    from drkit.vault.site import open_site

    if sys.stdin.isatty():
        raise UsageError("expected an image on stdin", "make push-image")

    with reporter() as progress:
        pushed = node_image.push_image(open_site(config_file), sys.stdin.buffer, progress)
    share_keys(config_file)  # this version may expect other Secrets

    if as_json:
        show_json(pushed)
    else:
        print_line(f"every node has {pushed.image}; next: helm install, or helm upgrade")


@handle_errors
def serve(config_file: ConfigOption = None) -> None:
    """Archive WAL, run the jobs that have no CronJob, and report on all jobs."""
    from drkit.common.config_location import find_config
    from drkit.service.in_cluster.service_pod import run_service_pod

    run_service_pod(find_config(config_file), job_log())


@handle_errors
def job(name: Annotated[str, typer.Argument(help="The job's name.")], config_file: ConfigOption = None) -> None:
    """Run the job of a CronJob."""
    from drkit.common.config_location import find_config
    from drkit.service.in_cluster.cronjob_pod import run_cronjob_pod

    result = run_cronjob_pod(find_config(config_file), name, job_log())
    raise typer.Exit(result.exit_status)


@handle_errors
def away_drills(
    handover: Annotated[str, typer.Argument(help="What the first pod has left, as JSON.")],
    config_file: ConfigOption = None,
) -> None:
    """Run the drills that affect the node of the other pods."""
    from drkit.service.in_cluster.away_drills import DrillHandover, run_away_drills
    from drkit.service.in_cluster.cronjob_pod import spooling_context
    from drkit.vault.site import read_own_config

    config, file = read_own_config(config_file)
    parsed_handover = DrillHandover.model_validate_json(handover)
    context = spooling_context(config, job_log())

    result = run_away_drills(config, file, parsed_handover, context)
    raise typer.Exit(result.exit_status)


@handle_errors
def finish_drills(config_file: ConfigOption = None) -> None:
    """Add the result of away-drills, from stdin, to the history."""
    from drkit.service.in_cluster import away_drills as away
    from drkit.service.in_cluster.cronjob_pod import spooling_context
    from drkit.vault.site import read_own_config

    config, file = read_own_config(config_file)
    returned = away.DrillReturn.model_validate_json(sys.stdin.buffer.read())
    context = spooling_context(config, job_log())

    away.finish_drills(config, file, returned, context)


@handle_errors
def add_rehearsal(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:  # noqa: ARG001 - as status
    """Add a rehearsal of the user's machine, from stdin, to the history."""
    from drkit.restore.engine.rehearsal_record import RehearsalRecord, save_record

    record = RehearsalRecord.model_validate_json(sys.stdin.buffer.read())
    save_record(record)
    show_json({"summary": record.summary})


@handle_errors
def status(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:  # noqa: ARG001 - for handle_errors
    """Print the status for a machine outside the cluster."""
    from drkit.service.in_cluster.remote_history import StatusReply
    from drkit.service.status.run import read_status
    from drkit.vault.site import open_site

    result, vault_error = read_status(open_site(config_file), reporter())
    if vault_error is not None:
        raise vault_error

    # The JSON of a status leaves its recovery points out, so they are sent beside it.
    show_json(StatusReply(status=result, points=result.recovery_points))


@handle_errors
def uninstall(config_file: ConfigOption = None) -> None:
    """Stop the other pods, and remove replication slots and faults."""
    from drkit.common.config_location import find_config
    from drkit.service.in_cluster.uninstall_hook import prepare_uninstall

    prepare_uninstall(find_config(config_file), reporter())

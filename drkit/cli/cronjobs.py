"""``drkit cronjobs``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exit_codes_help, handle_errors, show_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.schedule.cronjobs.kustomize import KustomizeTree


def add_to(app: typer.Typer) -> None:
    """Register ``drkit cronjobs``."""
    commands = typer.Typer(
        help="Generate Kubernetes CronJobs for the scheduled jobs.",
        no_args_is_help=True,
        rich_markup_mode=None,
        epilog=exit_codes_help(),
    )
    commands.command("render", epilog=exit_codes_help())(render)
    app.add_typer(commands, name="cronjobs")


@handle_errors
def render(
    to: Annotated[
        Path | None,
        typer.Option("--to", metavar="DIR", help="Write the files to this directory instead of stdout."),
    ] = None,
    overlay: Annotated[
        str, typer.Option("--overlay", metavar="NAME", help="Name of the overlay. Default: the cluster's name.")
    ] = "",
    points: Annotated[
        Path | None,
        typer.Option(
            "--points",
            metavar="FILE",
            help="Output of drkit points list --json, to balance databases across pods by size.",
        ),
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Render the CronJobs as a kustomize base and overlay.

    The files contain no secrets.
    """
    from drkit.common.clock import SystemClock
    from drkit.common.config.loader import find_config, load_config
    from drkit.common.config.secrets import SHARED_CREDENTIALS_HINT, find_shared_credentials
    from drkit.common.config.shares import repositories
    from drkit.common.errors import ConfigurationError
    from drkit.schedule.cronjobs.kustomize import (
        obsolete_directories,
        overlay_name,
        read_previous_shares,
        read_source_sizes,
        render_tree,
        write_tree,
    )
    from drkit.schedule.cronjobs.plan_cronjobs import daylight_saving_warnings

    config = load_config(find_config(config_file))
    if unknown := sorted(repositories(config).keys() - config.vaults.keys()):
        raise ConfigurationError(
            f"cronjobs: pods would back up into {', '.join(unknown)}, which verify, prune and restore would ignore",
            "add a cronjobs section to every copy of this configuration: cronjobs: {image: …}",
        )
    name = overlay_name(overlay or config.cluster.name)
    tree = render_tree(config, name, read_source_sizes(points), read_previous_shares(to, name))
    messages = list(daylight_saving_warnings(tree.jobs, SystemClock().now()))
    if shared := find_shared_credentials(config):
        messages.append(f"{', '.join(shared)}, so a job's Secret opens more than it needs: {SHARED_CREDENTIALS_HINT}")
    if to is not None:
        write_tree(tree, to)
        messages += [
            f"obsolete job, still active if it was applied: run kubectl delete -k {path}, then remove {path}"
            for path in obsolete_directories(tree, to, name)
        ]
    _print_tree(tree, to, messages, as_json=as_json)


def _print_tree(tree: KustomizeTree, to: Path | None, warnings: Sequence[str], *, as_json: bool) -> None:
    if as_json:
        secrets = [
            {"namespace": secret.namespace, "name": secret.name, "keys": dict(secret.keys)} for secret in tree.secrets
        ]
        files = dict(sorted(tree.files.items())) if to is None else sorted(tree.files)
        directory = None if to is None else str(to)
        show_json(
            {"to": directory, "files": files, "secrets": secrets, "unsupported": dict(tree.unsupported), "warnings": list(warnings)}
        )
        return
    for path, text in sorted(tree.files.items()):
        print(f"# --- {path}\n{text}" if to is None else str(to / path))
    if to is not None:
        for secret in tree.secrets:
            print(f"required: Secret {secret.namespace}/{secret.name}: {', '.join(sorted(secret.keys))}")
    for job, advice in tree.unsupported.items():
        print(f"# NOT RENDERED: {job}: {advice}")
    for warning in warnings:
        print(f"# WARNING: {warning}")

"""``drkit cronjobs``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, show_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.cronjobs.tree import Tree


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    commands = typer.Typer(
        help="Generate Kubernetes CronJobs for the scheduled jobs.",
        no_args_is_help=True,
        rich_markup_mode=None,
        epilog=exits(),
    )
    commands.command("render", epilog=exits())(render)
    app.add_typer(commands, name="cronjobs")


@handled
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
            "--points", metavar="FILE", help="Output of drkit points list --json, to balance databases across pods by size."
        ),
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Render the CronJobs as a kustomize base and overlay.

    The files contain no secrets.
    """
    from drkit.clock import SystemClock
    from drkit.config.load import find, load
    from drkit.config.shared_credentials import HINT, find_shared
    from drkit.cronjobs.files import before, left_behind, sizes, write
    from drkit.cronjobs.gaps import warnings
    from drkit.cronjobs.jobs import repositories
    from drkit.cronjobs.tree import overlay_name
    from drkit.cronjobs.tree import render as render_manifests
    from drkit.errors import ConfigurationError

    config = load(find(config_file))
    if unknown := sorted(repositories(config).keys() - config.vaults.keys()):
        raise ConfigurationError(
            f"cronjobs: pods would back up into {', '.join(unknown)}, which verify, prune and restore would ignore",
            "add a cronjobs section to every copy of this configuration: cronjobs: {image: …}",
        )
    name = overlay_name(overlay or config.cluster.name)
    tree = render_manifests(config, name, sizes(points), before(to, name))
    messages = list(warnings(tree.jobs, SystemClock().now()))
    if shared := find_shared(config):
        messages.append(f"{', '.join(shared)}, so a job's Secret opens more than it needs: {HINT}")
    if to is not None:
        write(tree, to)
        messages += [
            f"obsolete job, still active if it was applied: run kubectl delete -k {path}, then remove {path}"
            for path in left_behind(tree, to, name)
        ]
    _show(tree, to, messages, as_json=as_json)


def _show(tree: Tree, to: Path | None, warnings: Sequence[str], *, as_json: bool) -> None:
    if as_json:
        secrets = [{"namespace": secret.namespace, "name": secret.name, "keys": dict(secret.keys)} for secret in tree.secrets]
        files = dict(sorted(tree.files.items())) if to is None else sorted(tree.files)
        directory = None if to is None else str(to)
        left_out = dict(tree.left_out)
        show_json({"to": directory, "files": files, "secrets": secrets, "left_out": left_out, "warnings": list(warnings)})
        return
    for path, text in sorted(tree.files.items()):
        print(f"# --- {path}\n{text}" if to is None else str(to / path))
    if to is not None:
        for secret in tree.secrets:
            print(f"required: Secret {secret.namespace}/{secret.name}: {', '.join(sorted(secret.keys))}")
    for job, advice in tree.left_out.items():
        print(f"# NOT RENDERED: {job}: {advice}")
    for warning in warnings:
        print(f"# WARNING: {warning}")

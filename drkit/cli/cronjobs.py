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
        help="The jobs as the cluster itself runs them: Kubernetes manifests from the configuration.",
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
        typer.Option("--to", metavar="DIR", help="Write the tree there; without it the files are shown."),
    ] = None,
    overlay: Annotated[
        str, typer.Option("--overlay", metavar="NAME", help="The overlay's name; the cluster's where left out.")
    ] = "",
    points: Annotated[
        Path | None,
        typer.Option(
            "--points", metavar="FILE", help="Databases' sizes, to share them out: what drkit points list --json said."
        ),
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make a kustomize tree of CronJobs: base, and an overlay for this configuration. It holds no secret."""
    from drkit.clock import SystemClock
    from drkit.config.load import find, load
    from drkit.config.shared_credentials import HINT, find_shared
    from drkit.cronjobs.files import before, left_behind, sizes, write
    from drkit.cronjobs.gaps import warnings
    from drkit.cronjobs.jobs import repositories
    from drkit.cronjobs.tree import overlay_name
    from drkit.cronjobs.tree import render as rendered
    from drkit.errors import ConfigurationError

    config = load(find(config_file))
    if unknown := sorted(repositories(config).keys() - config.vaults.keys()):
        raise ConfigurationError(
            f"cronjobs: pods would back up into {', '.join(unknown)}, which nobody would verify, prune or restore from",
            "say that there are such pods, wherever this configuration is read: cronjobs: {image: …}",
        )
    name = overlay_name(overlay or config.cluster.name)
    tree = rendered(config, name, sizes(points), before(to, name))
    said = list(warnings(tree.jobs, SystemClock().now()))
    if shared := find_shared(config):
        said.append(f"{', '.join(shared)}, so a job's Secret opens more than it needs: {HINT}")
    if to is not None:
        write(tree, to)
        said += [
            f"not rendered any more, and it goes on where it was applied: kubectl delete -k {each}; then remove {each}"
            for each in left_behind(tree, to, name)
        ]
    _show(tree, to, said, as_json=as_json)


def _show(tree: Tree, to: Path | None, warnings: Sequence[str], *, as_json: bool) -> None:
    if as_json:
        secrets = [{"namespace": each.namespace, "name": each.name, "keys": dict(each.keys)} for each in tree.secrets]
        files = dict(sorted(tree.files.items())) if to is None else sorted(tree.files)
        place = None if to is None else str(to)
        left_out = dict(tree.left_out)
        show_json({"to": place, "files": files, "secrets": secrets, "left_out": left_out, "warnings": list(warnings)})
        return
    for path, text in sorted(tree.files.items()):
        print(f"# --- {path}\n{text}" if to is None else str(to / path))
    if to is not None:
        for secret in tree.secrets:
            print(f"to be made: Secret {secret.namespace}/{secret.name}: {', '.join(sorted(secret.keys))}")
    for job, instead in tree.left_out.items():
        print(f"# NOT RENDERED: {job}: {instead}")
    for warning in warnings:
        print(f"# WARNING: {warning}")

"""``drkit harden``."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, exits, handled, show_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.config.model import Config
    from drkit.posture.drift import Found

FINDINGS = 23


def add_to(app: typer.Typer) -> None:
    """Register the command."""
    meaning = "Exits with 23 if --plan finds patches to apply, and with 3 if a patch cannot be applied. "
    app.command("harden", epilog=meaning + exits(3, 16, FINDINGS))(harden)


@handled
def harden(
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
    plan: Annotated[bool, typer.Option("--plan", help="Show what would change, and change nothing.")] = False,
) -> None:
    """Apply the patches in drkit.yaml that the cluster has lost."""
    from drkit.config.load import find, load
    from drkit.posture.drift import drifted

    config = load(find(config_file))
    results = _found(config, plan=plan)
    pending = drifted(results)
    if as_json:
        patches = [result.as_json() for result in results]
        show_json({"cluster": config.cluster.name, "plan": plan, "drifted": len(pending), "patches": patches})
    else:
        _print(results)
    if pending:
        raise typer.Exit(FINDINGS if plan else 3)


def _found(config: Config, *, plan: bool) -> Sequence[Found]:
    from drkit.cluster.transport import PROMPT
    from drkit.drill import lease
    from drkit.errors import ConfigurationError
    from drkit.posture import addons
    from drkit.posture import harden as hardening
    from drkit.sources import cluster as clusters

    if not config.patches:
        return ()
    api = clusters.connect(config.cluster)
    if api is None:
        raise ConfigurationError(
            "cluster.kubeconfig is not set, and patches are applied through the cluster's API",
            "set cluster.kubeconfig in drkit.yaml",
        )
    if plan:
        return (*hardening.look(api, config.patches), *addons.look(config, api))
    lease_api = clusters.connect(config.cluster, PROMPT)
    assert lease_api is not None  # noqa: S101 - same configuration as api
    with lease.hold(lease_api, "harden", say=lambda message: print(message, file=sys.stderr)):
        # Make k3s skip its AddOns first, or it could revert the patches.
        skipped = addons.skip(config, api)
        return (*hardening.apply(api, config.patches), *skipped, *addons.own(config, api))


def _print(found: Sequence[Found]) -> None:
    from drkit.masking import mask
    from drkit.posture.told_patches import lines

    for line in lines(found):
        print(mask(line))

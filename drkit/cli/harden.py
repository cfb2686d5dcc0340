"""``drkit harden``."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import ConfigOption, JsonOption, handle_errors, show_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.cluster.patches.apply import PatchResult
    from drkit.common.config.model import Config


FINDINGS_EXIT_CODE = 23


@handle_errors
def harden(
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
    plan: Annotated[bool, typer.Option("--plan", help="Show what would change, and change nothing.")] = False,
) -> None:
    """Apply the patches in drkit.yaml that the cluster has lost."""
    from drkit.cluster.patches.apply import select_drifted
    from drkit.common.config.loader import find_config, load_config

    config = load_config(find_config(config_file))
    results = _reconcile_patches(config, plan=plan)
    pending = select_drifted(results)
    if as_json:
        patches = [result.as_json() for result in results]
        show_json({"cluster": config.cluster.name, "plan": plan, "drifted": len(pending), "patches": patches})
    else:
        _print_results(results)
    if pending:
        raise typer.Exit(FINDINGS_EXIT_CODE if plan else 3)


def _reconcile_patches(config: Config, *, plan: bool) -> Sequence[PatchResult]:
    from drkit.cluster import lease
    from drkit.cluster.kube import connect
    from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
    from drkit.cluster.patches import addons, apply
    from drkit.common.errors import ConfigurationError

    if not config.patches:
        return ()
    api = connect.connect_cluster(config.cluster)
    if api is None:
        raise ConfigurationError(
            "cluster.kubeconfig is not set, and patches are applied through the cluster's API",
            "set cluster.kubeconfig in drkit.yaml",
        )
    if plan:
        return (*apply.check_patches(api, config.patches), *addons.check_addons(config, api))
    lease_api = connect.connect_cluster(config.cluster, FAIL_FAST_LIMITS)
    assert lease_api is not None  # noqa: S101 - same configuration as api
    with lease.acquire_lease(lease_api, "harden", on_wait=lambda message: print(message, file=sys.stderr)):
        # Make k3s skip its AddOns first, or it could revert the patches.
        skipped = addons.skip_packaged_addons(config, api)
        return (*apply.apply_declared_patches(api, config.patches), *skipped, *addons.install_owned_addons(config, api))


def _print_results(results: Sequence[PatchResult]) -> None:
    from drkit.cluster.patches.apply import format_patch_results
    from drkit.common.redaction import mask

    for line in format_patch_results(results):
        print(mask(line))

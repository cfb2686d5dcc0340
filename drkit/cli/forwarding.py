"""Run a command inside the cluster if drkit is installed there with the Helm chart.

Such an installation is a *release*. It keeps the history of jobs and drills in the cluster, so a command that needs
the history is *forwarded*: the same command line runs in the Deployment's pod, and this process prints its output.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from drkit.cli.common import output_width, print_notice, reporter
from drkit.common.errors import ConfigurationError, DrkitError, PreflightFailed, SourceFailed
from drkit.common.text_format import printable_lines

if TYPE_CHECKING:
    from drkit.service.in_cluster.chart_release import ChartRelease


def find_release(config_file: Path | None) -> ChartRelease | None:
    """Return the release that keeps the history, or None if this machine does."""
    return configured_release(config_file) or search_release(config_file)


def configured_release(config_file: Path | None) -> ChartRelease | None:
    """Return the release that this machine's configuration names. In the chart's own pods, return None."""
    from drkit.common.config_location import find_config
    from drkit.config.loader import load_config

    try:
        config = load_config(find_config(config_file))
    except ConfigurationError:  # a command that needs the file reports the error itself
        return None

    if not config.is_remote_control:
        return None

    from drkit.service.in_cluster.chart_release import ChartRelease

    return ChartRelease.of(config)


def search_release(config_file: Path | None) -> ChartRelease | None:
    """On a machine without a configuration, look for a release with the first default kubeconfig that works."""
    from drkit.common.config_location import config_candidates

    has_config = config_file is not None or any(path.is_file() for path in config_candidates())
    if has_config:
        return None

    from drkit.cluster.kube.client import connect
    from drkit.cluster.kube.kubeconfig import load_kubeconfig
    from drkit.service.in_cluster.chart_release import LIMITS, ChartRelease
    from drkit.setup.discover import InitOptions, kubeconfig_candidates

    for file in filter(os.path.exists, kubeconfig_candidates(InitOptions())):
        with suppress(ConfigurationError, SourceFailed):  # an invalid kubeconfig, or any error of its API server
            api = connect(load_kubeconfig(file), LIMITS)
            return ChartRelease.find(api)

    return None


def forward_command(
    config_file: Path | None, find: Callable[[Path | None], ChartRelease | None] = find_release
) -> None:
    """Run this command line in the cluster and exit, or return if this machine has to run it.

    It also returns, after a warning, if the release cannot be reached.

    Args:
        find: ``configured_release`` keeps a command on this machine if there is no configuration.

    Raises:
        typer.Exit: the command has run in the cluster, with this exit code.
    """
    try:
        if release := find(config_file):
            exit_code = run_in_cluster(release)
            raise typer.Exit(exit_code)
    except (SourceFailed, PreflightFailed) as error:
        # The API server is unreachable or refuses (SourceFailed), or drkit's pod is not usable (PreflightFailed).
        reporter().warn(f"using only this machine's records: {error.message_with_hint}")


def run_in_cluster(release: ChartRelease) -> int:
    """Run this command line in the Deployment's pod, print its output, and return its exit code."""
    arguments = list(_without_config(sys.argv[1:]))
    result = release.run(arguments, env={"COLUMNS": str(output_width())})

    if result.stderr:
        print_notice(result.stderr)
    print(printable_lines(result.stdout.decode(errors="replace")), end="")

    return result.status


def _without_config(arguments: Sequence[str]) -> Iterator[str]:
    """Leave out ``--config`` and its value. That file is on this machine, and the pod has its own."""
    words = iter(arguments)
    for word in words:
        if word == "--config":
            next(words)
        elif not word.startswith("--config="):
            yield word


def share_keys(config_file: Path | None) -> None:
    """Copy changed keys to the chart's Secrets. A failure is only a warning."""
    from drkit.common.config_location import find_config
    from drkit.setup.chart.secrets import update_secrets

    try:
        if configured_release(config_file) and update_secrets(find_config(config_file)):
            reporter().note("updated the Secrets in the cluster")
    except DrkitError as error:
        reporter().warn(f"the cluster still has the old Secrets: {error.message}; once that is fixed: drkit init")

"""With the Helm chart, the history is in the cluster. The commands that use it run in the Deployment's pod."""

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


def configured_release(config_file: Path | None) -> ChartRelease | None:
    """Return the chart that keeps the history according to this machine's configuration."""
    from drkit.common.config_location import find_config
    from drkit.config.loader import load_config

    try:
        config = load_config(find_config(config_file))
    except ConfigurationError:  # the command reports that, if it needs the file
        return None
    if not config.is_remote_control:
        return None
    from drkit.service.in_cluster.chart_release import ChartRelease

    return ChartRelease.of(config)


def search_release(config_file: Path | None) -> ChartRelease | None:
    """On a machine without a configuration, return the chart in the cluster of the default kubeconfig."""
    from drkit.common.config_location import config_candidates

    if config_file or any(map(Path.is_file, config_candidates())):
        return None
    from drkit.cluster.kube.client import connect
    from drkit.cluster.kube.kubeconfig import load_kubeconfig
    from drkit.service.in_cluster.chart_release import LIMITS, ChartRelease
    from drkit.setup.discover import InitOptions, kubeconfig_candidates

    for file in filter(os.path.exists, kubeconfig_candidates(InitOptions())):
        with suppress(ConfigurationError, SourceFailed):
            return ChartRelease.find(connect(load_kubeconfig(file), LIMITS))
    return None


def find_release(config_file: Path | None) -> ChartRelease | None:
    """Return the chart that keeps the history, or None if this machine does."""
    return configured_release(config_file) or search_release(config_file)


def forward_command(
    config_file: Path | None, find: Callable[[Path | None], ChartRelease | None] = find_release
) -> None:
    """Run this command line in the cluster and exit, or return if this machine has to run it."""
    try:
        if release := find(config_file):
            raise typer.Exit(run_in_cluster(release))
    except (SourceFailed, PreflightFailed) as error:
        reporter().warn(f"using only this machine's records: {error.message_with_hint}")


def run_in_cluster(release: ChartRelease) -> int:
    """Run this command line in the Deployment's pod, print its output, and return its exit code."""
    result = release.run(list(_without_config(sys.argv[1:])), env={"COLUMNS": str(output_width())})
    if result.stderr:
        print_notice(result.stderr)
    print(printable_lines(result.stdout.decode(errors="replace")), end="")
    return result.status


def _without_config(arguments: Sequence[str]) -> Iterator[str]:
    words = iter(arguments)
    for word in words:
        if word == "--config":
            next(words)
        elif not word.startswith("--config="):
            yield word


def share_keys(config_file: Path | None) -> None:
    """Copy changed keys, and the state of the escrow bundle, to the chart's Secrets. A failure is only a warning."""
    from drkit.common.config_location import find_config
    from drkit.setup.chart.secrets import update_secrets

    try:
        if configured_release(config_file) and update_secrets(find_config(config_file)):
            reporter().note("updated the Secrets in the cluster")
    except DrkitError as error:
        reporter().warn(f"the cluster still has the old Secrets: {error.message}; once that is fixed: drkit init")

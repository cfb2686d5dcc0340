"""Confirmation of destructive commands: the user types the cluster's name, at a prompt or as ``--confirm NAME``."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from drkit.errors import UsageError
from drkit.observe.text import printable

ConfirmOption = Annotated[
    str,
    typer.Option("--confirm", metavar="NAME", help="Confirm a destructive action with the cluster's name; no prompt."),
]


def require_cluster_name(cluster: str, *, given: str, consequence: str) -> None:
    """Return only if the user confirms with the cluster's name. Call this before changing anything.

    Args:
        cluster: ``cluster.name`` from the configuration.
        given: the value of ``--confirm``. If it is empty and drkit runs on a terminal, the user is prompted.
        consequence: what is about to happen, such as "this deletes recovery point X for good".

    Raises:
        UsageError: the name is missing or wrong.
    """
    answer = given
    if not answer and sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty():
        # On stderr, because stdout is reserved for the --json document.
        print(printable(consequence), file=sys.stderr)
        print(f"type the cluster's name ({cluster}) to continue: ", end="", file=sys.stderr, flush=True)
        answer = sys.stdin.readline().strip()
    if not answer:
        raise UsageError(
            f"not confirmed, nothing was changed: {consequence}",
            f"to continue, run the command again with --confirm {cluster}",
        )
    if answer != cluster:
        raise UsageError(
            f"not confirmed, nothing was changed: the configuration is for cluster {cluster}, not {answer}",
            "check the name, and that --config names the right file",
        )

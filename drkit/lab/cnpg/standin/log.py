"""Lines in the pod's log."""

from __future__ import annotations

import sys


def say(text: str) -> None:
    """Write a line to the pod's log. The kubelet adds the timestamp."""
    print(f"cnpg-stand-in: {text}", file=sys.stderr, flush=True)  # noqa: T201 - a pod's log is its standard error

"""The status on a terminal, for ``drkit status`` and the end of ``drkit init``."""

from __future__ import annotations

from drkit.cli.common import print_lines, print_verdict
from drkit.service.status.model import AT_RISK, SAFE, WOULD_BE_LOST, ClusterStatus
from drkit.service.status.report import render_status_text

_COLORS = {SAFE: "green", AT_RISK: "yellow", WOULD_BE_LOST: "red"}


def print_status(status: ClusterStatus, *, brief: bool) -> None:
    """Print the report, with the verdict in color."""
    headline, *lines = render_status_text(status, brief=brief)

    print_verdict(headline, _COLORS.get(status.verdict))
    print_lines(lines)

"""How windows and costs are said to people. Pure."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from drkit.posture.rules.rule import command

if TYPE_CHECKING:
    from drkit.posture.outlook import Row
    from drkit.posture.paths import Prediction
    from drkit.posture.rules.rule import Finding, Fix

_WHOLE = 0.995
_FILES = {"k3s": "/etc/rancher/k3s/config.yaml", "drkit": "drkit.yaml"}
"""The file to edit, by ``Fix.by``."""
_APPLY = "kubectl apply --server-side --force-conflicts --filename -"
"""Fixes change fields that other field managers own, so conflicts must be forced."""


def window(found: Prediction) -> str:
    """Format a prediction as ``47.5 ± 7.5 s``, ``none`` or ``until repaired``."""
    share = f", {found.share:.0%} of requests" if found.share < _WHOLE else ""
    if found.lasting:
        return f"until repaired{share}"
    if not found.seconds + found.error:
        return "none"
    return f"{found.seconds:.1f} ± {found.error:.1f} s{share}"


def parts(found: Prediction) -> str:
    """Format the causes as ``detection 47.5, endpoint removal 1.0``; empty for an unbounded outage."""
    return "" if found.lasting else ", ".join(f"{name} {seconds:.1f}" for name, seconds in found.parts)


def cost(finding: Finding) -> str:
    """Describe the downtime and the data at risk; empty if a finding has neither."""
    downtime = "outage until fixed manually" if finding.lasting else ""
    if finding.seconds is not None:
        downtime = f"up to {finding.seconds:.0f} s"
    return "; ".join(filter(None, (downtime, f"data at risk: {finding.data}" if finding.data else "")))


def ways(fix: Fix) -> tuple[str, ...]:
    """Return a fix as lines to copy. Commands start with ``$``; configuration is JSON, which is valid YAML."""
    commands = tuple(f"$ {line}" for line in fix.commands)
    if not fix.patch:
        return commands
    patch = json.dumps(dict(fix.patch), ensure_ascii=False)
    if fix.by == "apply":
        return (f"$ {command('printf', '%s', patch)} | {_APPLY}", *commands)
    return (f"{_FILES[fix.by]}: {patch}", *commands)


def compared(rows: tuple[Row, ...], before: tuple[Row, ...]) -> list[tuple[Row, str]]:
    """Pair each row with its formatted baseline outage, which is empty if unchanged or absent."""
    predictions = {(row.probe, row.failure): row.prediction for row in before}
    pairs = []
    for row in rows:
        previous = predictions.get((row.probe, row.failure))
        pairs.append((row, "" if previous is None or previous == row.prediction else window(previous)))
    return pairs

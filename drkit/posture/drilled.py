"""Past drills: what they measured beside what was predicted for them, out of their verdicts. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.cluster import fields
from drkit.posture.snapshot import Drilled

if TYPE_CHECKING:
    from collections.abc import Iterator


def drilled(verdict: Any, cluster: str) -> Iterator[Drilled]:
    """Yield the series of a verdict that have a prediction. Verdicts of other clusters yield nothing.

    Args:
        verdict: the stored JSON verdict of a valid drill.
    """
    if fields.text(verdict, "cluster") != cluster:
        return
    for series in fields.items(verdict, "series"):
        predicted, longest = fields.number(series, "predicted"), fields.number(series, "longest")
        if predicted is None or longest is None or fields.at(series, "session") is True:
            continue
        errors = [fields.number(outage, "error") or 0.0 for outage in fields.items(series, "outages")]
        yield Drilled(
            run=fields.text(verdict, "run"),
            probe=fields.text(series, "probe"),
            predicted=predicted,
            predicted_error=fields.number(series, "predicted_error") or 0.0,
            measured=longest,
            measured_error=max(errors, default=fields.number(series, "every") or 0.0),
        )

"""The documented table of predicted and measured outages: ``python -m bench.prediction_table`` prints it.

A row is a scenario, a health check setting and a probe kind. It describes the worst probe of that kind over new
connections in the latest usable runs of ``results/drills.json``. A run is inside the error bar if every probe of the
kind matched its prediction within the sum of the prediction error and the measurement error.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from statistics import median

from bench.drill_results import PROBE_LABELS, DrillRunSummary, WorstProbe, check_interval, load_runs
from drkit.drill.report.trend import RECENT_RUNS

_HEADER = ("scenario", "checks", "probe", "predicted", "measured: median", "worst", "inside the error bar")


def rows(runs: Iterable[DrillRunSummary]) -> Iterator[str]:
    """Yield the header, then a row for each scenario, setting and probe kind with a prediction."""
    valid = sorted((run for run in runs if run.is_usable), key=lambda run: run.started)
    yield f"| {' | '.join(_HEADER)} |"
    yield "|---" * len(_HEADER) + "|"
    for scenario in sorted({run.scenario for run in valid}):
        for checks in sorted({run.checks for run in valid}, key=check_interval, reverse=True):
            matching = [run for run in valid if (run.scenario, run.checks) == (scenario, checks)]
            for kind, label in PROBE_LABELS.items():
                probes = [run.worst[kind] for run in matching if kind in run.worst]
                probes = [probe for probe in probes if probe.predicted is not None][-RECENT_RUNS:]
                if probes:
                    yield f"| `{scenario}` | {checks} | {label} | {' | '.join(_comparison_cells(probes))} |"


def _comparison_cells(probes: Sequence[WorstProbe]) -> Iterator[str]:
    # Predictions depend on pod placement, so they can differ between runs with the same setting.
    yield " or ".join(
        dict.fromkeys(f"{probe.predicted or 0:.1f} ± {probe.predicted_error or 0:.1f} s" for probe in probes)
    )
    seconds = [probe.seconds for probe in probes]
    yield f"{median(seconds):.1f} s"
    yield f"{max(seconds):.1f} s"
    yield f"{sum(map(_matches_prediction, probes))} of {len(probes)} runs"


def _matches_prediction(probe: WorstProbe) -> bool:
    if probe.mispredicted is not None:
        return not probe.mispredicted
    return abs(probe.seconds - (probe.predicted or 0.0)) <= (probe.predicted_error or 0.0) + probe.error


if __name__ == "__main__":
    print("\n".join(rows(load_runs().values())))

"""The documented table of drill results: ``python -m bench.drill_table`` prints it from ``results/drills.json``.

A row is a scenario with one health check setting. A cell describes the worst probe of one kind over new connections:
the median and maximum of its longest outage in the latest usable runs, and its window. The cell is bold if the maximum
exceeds the window.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from statistics import median

from bench.drill_results import PROBE_LABELS, DrillRunSummary, check_interval, load_runs
from drkit.drill.report.trend import RECENT_RUNS


def rows(runs: Iterable[DrillRunSummary]) -> Iterator[str]:
    """Yield the lines of the table. Probe kinds that no scenario judges get no column."""
    valid = sorted((run for run in runs if run.is_usable), key=lambda run: run.started)
    kinds = [kind for kind in PROBE_LABELS if any(kind in run.worst for run in valid)]
    yield f"| scenario | checks | {' | '.join(PROBE_LABELS[kind] for kind in kinds)} | runs | writes lost |"
    yield "|---" * (len(kinds) + 4) + "|"
    pairs = dict.fromkeys((run.scenario, run.checks) for run in valid)
    for scenario, checks in sorted(pairs, key=lambda pair: (pair[0], -check_interval(pair[1]))):
        latest = [run for run in valid if (run.scenario, run.checks) == (scenario, checks)][-RECENT_RUNS:]
        cells = (_cell(kind, latest) for kind in kinds)
        lost = sum(run.lost for run in latest)
        yield f"| `{scenario}` | {checks} | {' | '.join(cells)} | {len(latest)} | {lost} |"


def _cell(kind: str, runs: Sequence[DrillRunSummary]) -> str:
    probes = [run.worst[kind] for run in runs if kind in run.worst]
    if not probes:
        return ""
    seconds, window = [probe.seconds for probe in probes], probes[-1].window
    text = f"{median(seconds):.1f} / {max(seconds):.1f} of {window:.0f} s"
    return f"**{text}**" if max(seconds) > window else text


if __name__ == "__main__":
    print("\n".join(rows(load_runs().values())))

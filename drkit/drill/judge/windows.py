"""Whether a probe's window was kept. Pure.

Decided by simple acceptance (JCGM 106:2012, 8.2): a window is exceeded where what was measured is more than it. What
is closer to it than ± Δ is noted: then neither is shown by one run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.judge.finding import exceeded, length, note

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.drill.judge.finding import Finding
    from drkit.drill.verdict import Series


def window(name: str, judged: Series) -> Iterator[Finding]:
    """Yield findings if a series exceeded its window or came within the measurement error of it."""
    if judged.beyond is None or judged.window is None:
        return
    allowed = length(judged.window)
    ended = [outage for outage in judged.outages if outage.first_success is not None]
    ongoing = next((outage for outage in judged.outages if outage.first_success is None), None)
    if ongoing is not None:
        yield exceeded(
            f"{name} was still down when the probes stopped, after {length(ongoing.seconds)}"
            f" ± {length(ongoing.error)}; its window is {allowed}"
        )
    too_long = [outage for outage in ended if outage.shown > judged.window]
    if too_long:
        worst = max(too_long, key=lambda outage: outage.shown)
        qualifier = "at least " if worst.hidden else ""
        others = f"; {len(too_long) - 1} more of its outages were too long" if len(too_long) > 1 else ""
        yield exceeded(
            f"{name} was down for {length(worst.seconds)} ± {length(worst.error)},"
            f" {qualifier}{length(worst.shown - judged.window)} more than its window of {allowed}{others}"
        )
    borderline = [outage for outage in ended if judged.window and abs(outage.seconds - judged.window) < outage.error]
    if borderline:
        yield note(
            f"{name}: {length(borderline[0].seconds)} is closer to the window of {allowed} than"
            f" ± {length(borderline[0].error)}: the result is inconclusive, use a shorter probe interval"
        )
    total = sum(outage.seconds for outage in judged.outages)
    if not too_long and ongoing is None and total > judged.window:
        yield note(f"{name} kept its window each time, but was down {len(judged.outages)} times for {length(total)}")

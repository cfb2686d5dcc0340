"""What a drill demanded, one by one, and whether it was met: windows, what was to happen, what had to hold. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.report import words
from drkit.drill.values import NOTHING_LOST, ONE_PRIMARY, PATCHES_KEPT

if TYPE_CHECKING:
    from drkit.drill.verdict import Ledger, Series, Verdict


@dataclass(frozen=True)
class Demand:
    """A window, expected event or invariant of a drill, and whether it was met.

    Attributes:
        data_lost: whether the failure involves lost data.
        seconds: for a window, the probe's longest outage.
    """

    name: str
    met: bool
    said: str
    data: bool = False
    seconds: float | None = None


def of(made: Verdict) -> list[Demand]:
    """Return all requirements of a drill, starting with the windows in probe order."""
    windows = [_window(series) for series in made.series if series.window is not None]
    return [*windows, *(_happens(name, made) for name in made.expect), *(_HOLDS[name](made) for name in made.hold)]


def _window(series: Series) -> Demand:
    name = f"{words.name(series)} within {words.window(series.window)}"
    evidence = f"{words.length(words.longest(series))}, {words.by_how_much(series)}"
    return Demand(name, (series.beyond or 0.0) <= 0, evidence, seconds=series.longest)


def _happens(what: str, made: Verdict) -> Demand:
    observed = [words.happened(recovery) for recovery in made.happened if recovery.what == what]
    return Demand(what, bool(observed), "; ".join(observed) or "not observed")


def _nothing_lost(made: Verdict) -> Demand:
    evidence = "; ".join(f"{ledger.probe}: {'; '.join(words.ledger(ledger))}" for ledger in made.ledgers)
    intact = not any(ledger.lost or ledger.unchecked for ledger in made.ledgers)
    return Demand(NOTHING_LOST, intact and bool(made.ledgers), evidence or "nothing was written", data=_lost(made.ledgers))


def _lost(ledgers: tuple[Ledger, ...]) -> bool:
    return any(ledger.lost for ledger in ledgers)


def _one_primary(made: Verdict) -> Demand:
    conflicts = [ledger.two_primaries for ledger in made.ledgers if ledger.two_primaries]
    return Demand(ONE_PRIMARY, not conflicts, "; ".join(conflicts) or "no two servers acknowledged writes at once")


def _patches_kept(made: Verdict) -> Demand:
    status = made.patches
    if status is None or status.said:
        return Demand(PATCHES_KEPT, met=False, said=(status.said if status else "") or "not recorded")
    return Demand(PATCHES_KEPT, not status.lost, status.lost or f"{status.before} of {status.declared} present before and after")


_HOLDS = {NOTHING_LOST: _nothing_lost, ONE_PRIMARY: _one_primary, PATCHES_KEPT: _patches_kept}

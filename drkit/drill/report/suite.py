"""Terminal output for a drill's verdict and for the combined result of a suite. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit.drill.report import words
from drkit.drill.verdict import EXIT_CODES, INVALID, OUTCOMES
from drkit.observe.text import columns, duration, printable

if TYPE_CHECKING:
    from drkit.drill.verdict import Verdict


@dataclass(frozen=True)
class Unrun:
    """A scenario of a suite that produced no verdict, for example because its preflight failed."""

    scenario: str
    why: str


@dataclass(frozen=True)
class Total:
    """The verdicts of a suite in run order, and the scenarios that were not run."""

    name: str
    verdicts: tuple[Verdict, ...]
    unrun: tuple[Unrun, ...] = ()

    @property
    def outcome(self) -> str:
        """The worst outcome. An empty suite is invalid."""
        outcomes = [verdict.outcome for verdict in self.verdicts] + [INVALID] * len(self.unrun)
        return max(outcomes, key=OUTCOMES.index, default=INVALID)

    @property
    def exit_code(self) -> int:
        return EXIT_CODES[self.outcome]

    def as_json(self) -> dict[str, Any]:
        return {
            "suite": self.name,
            "outcome": self.outcome,
            "exit_code": self.exit_code,
            "verdicts": [verdict.as_json() for verdict in self.verdicts],
            "unrun": [asdict(skipped) for skipped in self.unrun],
        }


def text(total: Total) -> list[str]:
    """Return the lines that summarize a suite, starting with the overall outcome."""
    rows = [
        [printable(verdict.scenario), verdict.outcome, duration(verdict.ended), words.verdict(verdict).partition(": ")[2]]
        for verdict in total.verdicts
    ]
    rows += [[printable(skipped.scenario), "not run", words.NOTHING, printable(skipped.why)] for skipped in total.unrun]
    return [_headline(total), "", *columns(("SCENARIO", "VERDICT", "TOOK", "REASON"), rows)]


def _headline(total: Total) -> str:
    counts = [(outcome, sum(verdict.outcome == outcome for verdict in total.verdicts)) for outcome in reversed(OUTCOMES)]
    tallies = [f"{count} {outcome}" for outcome, count in [*counts, ("not run", len(total.unrun))] if count]
    drills = len(total.verdicts) + len(total.unrun)
    size = f"{drills} {'drill' if drills == 1 else 'drills'}"
    return printable(f"{total.outcome}: suite {total.name}, {size}{': ' if tallies else ''}{', '.join(tallies)}")

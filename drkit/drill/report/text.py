"""A verdict as text for a terminal. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.report import demands, words
from drkit.observe.text import columns, printable

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.drill.verdict import Ledger, Series, Verdict

_PROBES = ("PROBE", "WINDOW", "LONGEST OUTAGE", "", "FAILED", "P50", "P99", "PREDICTED")
_FAULTS = ("FAULT", "TARGET", "SENT", "ACKNOWLEDGED", "OBSERVED", "REVERTED")


def of_verdict(made: Verdict) -> list[str]:
    """Return the lines that summarize a drill, starting with the verdict."""
    lines = [words.verdict(made), *(f"  because {printable(reason)}" for reason in _more_reasons(made))]
    lines += [printable(f"drill {made.run} on {made.cluster}: {made.title}"), ""]
    lines += columns(_PROBES, [_probe(series) for series in made.series])
    for section in (_faults(made), _happened(made), _where(made), _ledgers(made.ledgers), _notes(made.notes)):
        section_lines = list(section)
        lines += ["", *section_lines] if section_lines else []
    return lines


def _more_reasons(made: Verdict) -> Sequence[str]:
    """Return the reasons, unless the headline already covers them."""
    return made.reasons if len(made.reasons) > 1 else ()


def _probe(series: Series) -> list[str]:
    return [
        printable(words.name(series)),
        words.window(series.window),
        words.length(words.longest(series)),
        words.by_how_much(series),
        words.failures(series),
        words.latency(series, series.latency_p50),
        words.latency(series, series.latency_p99),
        words.predicted(series),
    ]


def _faults(made: Verdict) -> Iterator[str]:
    if not made.faults:
        return
    origin = words.zero(made.faults)
    rows = [
        [printable(fault.fault), printable(fault.target)]
        + [words.moment(at, origin) for at in (fault.sent, fault.acknowledged, fault.observed, fault.undone)]
        for fault in made.faults
    ]
    yield from columns(_FAULTS, rows)
    yield from (f"{printable(fault.fault)}: {printable(fault.said)}" for fault in made.faults if fault.said)


def _happened(made: Verdict) -> Iterator[str]:
    yield from (printable(words.happened(recovery)) for recovery in made.happened)
    for requirement in demands.of(made):
        if requirement.seconds is None and not requirement.met:
            yield printable(f"not met: {requirement.name}: {requirement.said}")


def _where(made: Verdict) -> Iterator[str]:
    origin = words.zero(made.faults)
    rows = [
        list(
            map(
                printable,
                (words.name(series), part.name, words.moment(part.began, origin), f"{part.seconds:.1f} s", part.why),
            )
        )
        for series in made.series
        if (outage := words.longest(series)) is not None
        for part in outage.parts
    ]
    if rows:
        yield "breakdown of the longest outages:"
        yield from columns(("PROBE", "PART", "BEGAN", "TOOK", "EVIDENCE"), rows)


def _ledgers(ledgers: Sequence[Ledger]) -> Iterator[str]:
    for ledger in ledgers:
        yield f"writes of {printable(ledger.probe)}: {printable('; '.join(words.ledger(ledger)))}"


def _notes(notes: Sequence[str]) -> Iterator[str]:
    yield from (f"note: {printable(note)}" for note in notes)

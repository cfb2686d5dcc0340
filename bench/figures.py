"""Benchmark results: raw measurements, and summary figures with their range and target."""

from __future__ import annotations

import json
import os
import platform
import statistics
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bench.meter import Measured

RESULTS = Path(__file__).parent / "results"
SECONDS = " s"
TIMES = "×"
MEGABYTES = " MB"


@dataclass(frozen=True)
class Figure:
    """A measured quantity with one value per round, and an optional upper limit as its target."""

    title: str
    unit: str
    values: Sequence[float]
    target: float | None = None

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    @property
    def verdict(self) -> str:
        """Whether the median meets the target."""
        if self.target is None:
            return ""
        return "met" if self.median <= self.target else "NOT MET"

    def as_row(self) -> list[str]:
        """Return the table cells: title, target, measured value and verdict."""
        spread = f"{self.median:.2f}{self.unit} ({min(self.values):.2f}–{max(self.values):.2f})"
        target = "" if self.target is None else f"≤ {self.target:g}{self.unit}"
        return [self.title, target, spread, self.verdict]

    def as_json(self) -> dict[str, Any]:
        values = [round(value, 4) for value in self.values]
        spread = {"median": round(self.median, 4), "min": min(values), "max": max(values)}
        return {
            "title": self.title,
            "unit": self.unit.strip(),
            **spread,
            "target": self.target,
            "met": self.verdict == "met" if self.target is not None else None,
            "values": values,
        }


@dataclass
class Book:
    """The raw measurements of a benchmark run, in order."""

    raw: list[dict[str, Any]] = field(default_factory=list)
    _seen: dict[tuple[str, str], list[Measured]] = field(default_factory=dict)

    def add(self, what: str, who: str, measured: Measured, **more: Any) -> None:
        """Record and print one measurement."""
        self._seen.setdefault((what, who), []).append(measured)
        number = len(self._seen[what, who])
        self.raw.append({"what": what, "who": who, "round": number, **measured.as_json(), **more})
        print(
            f"  {what:<20} {who:<32} {measured.seconds:7.2f} s  CPU time per core {measured.over_two_cores:6.2f} s"
            f"  background {measured.others:6.2f} s",
            flush=True,
        )

    def disturbance(self) -> float:
        """Return the average number of cores that unrelated processes used: a few hundredths when idle."""
        seconds = [run.seconds for runs in self._seen.values() for run in runs]
        others = [run.others for runs in self._seen.values() for run in runs]
        return sum(others) / sum(seconds) if seconds else 0.0

    def seconds(self, what: str, who: str) -> list[float]:
        """Return the duration of each round."""
        return [run.seconds for run in self.runs(what, who)]

    def runs(self, what: str, who: str) -> list[Measured]:
        """Return the measurement of each round."""
        return self._seen.get((what, who), [])

    def ratio(self, what: str, who: str, against: str, *, title: str, target: float | None = None) -> list[Figure]:
        """Return a figure of the per-round time ratios of two tools, or none if either was not measured."""
        pairs = zip(self.seconds(what, who), self.seconds(what, against), strict=False)
        values = [seconds / baseline for seconds, baseline in pairs]
        return [Figure(title, TIMES, values, target)] if values else []

    def times(self, what: str, who: str, *, title: str, target: float | None = None) -> list[Figure]:
        """Return a figure of a tool's durations, or none if the tool was not measured."""
        values = self.seconds(what, who)
        return [Figure(title, SECONDS, values, target)] if values else []


def print_table(figures: Sequence[Figure]) -> None:
    """Print one line per figure."""
    rows = [["FIGURE", "TARGET", "MEDIAN (MIN–MAX)", ""], *[figure.as_row() for figure in figures]]
    widths = [max(len(row[column]) for row in rows) for column in range(4)]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def machine(versions: Mapping[str, str]) -> dict[str, Any]:
    """Return the hardware and software versions that affect results, without identifying the machine."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    system = {"python": platform.python_version(), "linux": platform.release().partition("-")[0]}
    return {
        "cores": os.cpu_count(),
        "memory_bytes": memory,
        "architecture": platform.machine(),
        "versions": {**system, **versions},
    }


def keep(document: Mapping[str, Any], began: datetime, directory: Path) -> str:
    """Write the results of a run and return the file's path relative to the project."""
    directory.mkdir(parents=True, exist_ok=True)
    file = directory / f"{began.astimezone(UTC).strftime('%Y%m%dT%H%M%SZ')}.json"
    file.write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    return f"{directory.parent.name}/{directory.name}/{file.name}"

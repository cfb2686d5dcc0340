"""Benchmark results: raw measurements, and summary figures with their range and target."""

from __future__ import annotations

import json
import os
import platform
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from bench.meter import Measurement

RESULTS = Path(__file__).parent / "results"
SECONDS = " s"
TIMES = "×"
MEGABYTES = " MB"
BYTES_PER_MEGABYTE = 1_000_000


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
        """The table's word for whether the median meets the target, or "" without a target."""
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
        return {
            "title": self.title,
            "unit": self.unit.strip(),
            "median": round(self.median, 4),
            "min": min(values),
            "max": max(values),
            "target": self.target,
            "met": None if self.target is None else self.median <= self.target,
            "values": values,
        }


@dataclass
class Results:
    """The raw measurements of a benchmark run, in order."""

    raw: list[dict[str, Any]] = field(default_factory=list)
    versions: dict[str, str] = field(default_factory=dict)
    """The versions of the programs that only one benchmark uses."""
    _measurements: dict[tuple[str, str], list[Measurement]] = field(default_factory=dict)

    def add(self, case: str, tool: str, measured: Measurement, **extra: Any) -> None:
        """Record and print one measurement."""
        runs = self._measurements.setdefault((case, tool), [])
        runs.append(measured)
        self.raw.append({"case": case, "tool": tool, "round": len(runs), **measured.as_json(), **extra})

        print(
            f"  {case:<20} {tool:<32} {measured.seconds:7.2f} s"
            f"  CPU time per core {measured.cpu_seconds_per_core:6.2f} s"
            f"  background {measured.background_cpu_seconds:6.2f} s",
            flush=True,
        )

    def background_load(self) -> float:
        """Return the average number of cores that unrelated processes used: a few hundredths when idle."""
        all_runs = [run for runs in self._measurements.values() for run in runs]
        if not all_runs:
            return 0.0

        return sum(run.background_cpu_seconds for run in all_runs) / sum(run.seconds for run in all_runs)

    def records(self, case: str, tool: str | None = None) -> list[dict[str, Any]]:
        """Return the raw records of a case, optionally only those of one tool."""
        of_case = [record for record in self.raw if record["case"] == case]
        if tool is None:
            return of_case
        return [record for record in of_case if record.get("tool") == tool]

    def seconds(self, case: str, tool: str) -> list[float]:
        """Return the duration of each round."""
        return [run.seconds for run in self.runs(case, tool)]

    def runs(self, case: str, tool: str) -> list[Measurement]:
        """Return the measurement of each round."""
        return self._measurements.get((case, tool), [])

    def ratio(self, case: str, tool: str, against: str, *, title: str, target: float | None = None) -> list[Figure]:
        """Return a figure of the per-round time ratios of two tools, or none if either was not measured."""
        pairs = zip(self.seconds(case, tool), self.seconds(case, against), strict=False)
        values = [seconds / baseline for seconds, baseline in pairs]
        return [Figure(title, TIMES, values, target)] if values else []

    def times(self, case: str, tool: str, *, title: str, target: float | None = None) -> list[Figure]:
        """Return a figure of a tool's durations, or none if the tool was not measured."""
        values = self.seconds(case, tool)
        return [Figure(title, SECONDS, values, target)] if values else []


def print_table(figures: Sequence[Figure]) -> None:
    """Print one line per figure."""
    header = ["FIGURE", "TARGET", "MEDIAN (MIN–MAX)", ""]
    rows = [header, *[figure.as_row() for figure in figures]]
    widths = [max(len(row[column]) for row in rows) for column in range(len(header))]

    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        print("  ".join(cells).rstrip())


def describe_machine(versions: Mapping[str, str]) -> dict[str, Any]:
    """Return the hardware and software versions that affect results, without identifying the machine."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    kernel, _, _build = platform.release().partition("-")
    system = {"python": platform.python_version(), "linux": kernel}

    return {
        "cores": os.cpu_count(),
        "memory_bytes": memory,
        "architecture": platform.machine(),
        "versions": {**system, **versions},
    }


def save_report(document: Mapping[str, Any], started: datetime, directory: Path) -> str:
    """Write the results of a run and return the file's path relative to the project."""
    directory.mkdir(parents=True, exist_ok=True)
    file = directory / f"{started.astimezone(UTC).strftime('%Y%m%dT%H%M%SZ')}.json"
    file.write_text(json.dumps(document, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    return f"{directory.parent.name}/{directory.name}/{file.name}"

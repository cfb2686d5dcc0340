"""Turn the processes' records into coverage by package, pages with the missed lines, and what each test adds."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from pathlib import Path

from coverage import Coverage, CoverageData

from tools.branch_coverage.recorder import OUTPUT, RECORDS, ROOT

_TOTAL = "all"


def write_reports() -> None:
    """Print the coverage by package, and write the details to ``build/coverage``."""
    measurement = Coverage(data_file=OUTPUT / "process", data_suffix=False, config_file=ROOT / "pyproject.toml")
    measurement.combine([str(RECORDS)])

    # A file that no process has imported has no record.
    measurement.get_data().touch_files([str(file) for file in (ROOT / "drkit").rglob("*.py")])
    measurement.save()

    measurement.json_report(outfile=str(OUTPUT / "files.json"))
    measurement.html_report(directory=str(OUTPUT / "html"))
    _write_own_lines(measurement.get_data(), OUTPUT / "own-lines.txt")

    _print_packages(OUTPUT / "files.json")
    print(f"\nmissed lines and branches: {OUTPUT}/html/index.html")
    print(f"lines that only one test reaches: {OUTPUT}/own-lines.txt")


def _write_own_lines(data: CoverageData, destination: Path) -> None:
    """Count for each test the lines that no other test reaches.

    A test without such lines is a candidate for merging. It can still protect something: a shell script, an SQL
    statement, or the behavior of another program.
    """
    all_tests = data.measured_contexts() - {""}
    own_lines = Counter(dict.fromkeys(all_tests, 0))

    for file in data.measured_files():
        for tests in data.contexts_by_lineno(file).values():
            if len(tests) == 1:
                own_lines.update(tests)

    rows = [f"{count:6} {test}\n" for test, count in own_lines.most_common()]
    destination.write_text("".join(rows), encoding="utf-8")


def _print_packages(json_report: Path) -> None:
    sums: dict[str, Counter[str]] = defaultdict(Counter)

    for name, file in json.loads(json_report.read_bytes())["files"].items():
        counts = {key: value for key, value in file["summary"].items() if isinstance(value, int)}
        sums[_package_of(Path(name))].update(counts)
    sums[_TOTAL] = sum(sums.values(), Counter())

    print(f"{'PACKAGE':24} {'LINES':>7} {'BRANCHES':>9}")
    for package, total in sums.items():
        if total["num_branches"]:
            lines = total["covered_lines"] / total["num_statements"]
            branches = total["covered_branches"] / total["num_branches"]
            print(f"{package:24} {lines:7.1%} {branches:9.1%}")


def _package_of(file: Path) -> str:
    """Return the top package of a file. Each kind of source counts as one."""
    depth = 3 if file.is_relative_to("drkit/sources") else 2

    return "/".join(file.parent.parts[:depth])

"""The report files stored next to a drill's record: JSON verdict, HTML page and JUnit XML."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter, ValidationError

from drkit import state
from drkit.drill import record
from drkit.drill.history import RECORD, VERDICT
from drkit.drill.report import junit, page, trend_page
from drkit.drill.verdict import EXIT_CODES, Verdict
from drkit.masking import mask

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from drkit.drill.report.suite import Total
    from drkit.drill.report.trend import Trend

_VERDICTS = TypeAdapter(Verdict)


@dataclass(frozen=True)
class Files:
    """The paths of a drill's record and reports."""

    record: Path
    verdict: Path
    page: Path
    junit: Path

    def as_json(self) -> dict[str, str]:
        return {
            "record": str(self.record),
            "verdict": str(self.verdict),
            "page": str(self.page),
            "junit": str(self.junit),
        }


def beside(path: Path) -> Files:
    """Return the report paths for the record at ``path``."""
    name = path.name.removesuffix(RECORD)
    return Files(path, *(path.with_name(f"{name}{suffix}") for suffix in (VERDICT, ".html", ".junit.xml")))


def write(path: Path, made: Verdict) -> Files:
    """Write each report for the record at ``path`` atomically, and return the paths.

    Raises:
        OSError: the record cannot be read or a report cannot be written.
    """
    files = beside(path)
    _write(files.verdict, json.dumps(made.as_json(), indent=2, ensure_ascii=False) + "\n")
    _write(files.junit, junit.xml([made]))
    _write(files.page, page.html(made, list(record.read(path))))
    return files


def document(made: Verdict, files: Files) -> dict[str, Any]:
    """Return the ``--json`` output: the verdict and the report paths."""
    return {**made.as_json(), "files": files.as_json()}


def write_trend(directory: Path, trend: Trend) -> Path:
    """Write a trend's HTML page and return its path."""
    path = directory / f"{trend.scenario}.trend.html"
    _write(path, trend_page.html(trend))
    return path


def write_total(directory: Path, name: str, total: Total) -> tuple[Path, Path]:
    """Write a suite's JSON and JUnit XML, and return their paths."""
    json_path, xml_path = directory / f"{name}.suite.json", directory / f"{name}.junit.xml"
    _write(json_path, json.dumps(total.as_json(), indent=2, ensure_ascii=False) + "\n")
    _write(xml_path, junit.xml(total.verdicts, total.unrun))
    return json_path, xml_path


def _write(path: Path, text: str) -> None:
    state.write_durably(path, mask(text))


def read(path: Path) -> Verdict:
    """Read a verdict written by ``write_reports``.

    Raises:
        ValueError: the file contains no valid verdict.
        OSError: the file cannot be read.
    """
    try:
        verdict = _VERDICTS.validate_json(path.read_bytes())
    except ValidationError as error:
        first = error.errors()[0]
        location = ".".join(map(str, first["loc"]))
        raise ValueError(f"{path.name} has no verdict: {location}: {first['msg']}") from error
    if verdict.outcome not in EXIT_CODES:
        raise ValueError(f"{path.name} has no verdict: outcome {verdict.outcome!r}")
    return verdict


def past(directory: Path) -> tuple[list[Verdict], list[str]]:
    """Return all verdicts in a directory, and an error message for each unreadable one."""
    verdicts: list[Verdict] = []
    errors: list[str] = []
    for path in _verdicts(directory):
        try:
            verdicts.append(read(path))
        except (ValueError, OSError) as error:
            errors.append(str(error))
    return verdicts, errors


def _verdicts(directory: Path) -> Sequence[Path]:
    return sorted(directory.glob(f"*{VERDICT}"))

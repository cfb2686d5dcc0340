"""Reading the results of a running prober."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from drkit.drill.record import ProbeResult, read_record
from tests.support import waiting

until = partial(waiting.until, every=0.05)  # most conditions parse the whole record


def read_results(path: Path, probe: str) -> list[ProbeResult]:
    return [entry for entry in read_record(path) if isinstance(entry, ProbeResult) and entry.probe == probe]

"""drkit's own records in the status. One that cannot be read may have held a failure, so it is a risk itself."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from drkit.common.findings import Finding
from drkit.common.unreadable_records import ACCEPT_COMMAND
from drkit.service.status.findings import risk


def check_records(unreadable: Iterable[Path]) -> Iterator[Finding]:
    """Yield a risk for each result of ``list_unreadable_records``."""
    for path in unreadable:
        message = f"the record {path} could not be read, so a problem may be hidden"
        yield risk(f"state{path}", message, f"drkit verify --deep && {ACCEPT_COMMAND}")

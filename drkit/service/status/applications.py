"""The applications in the status: the rows that show them, and the notes about databases that end with their pod."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from drkit.common.findings import Finding
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.service.status.facts import StatusFacts
from drkit.service.status.findings import note
from drkit.vault.points.applications import Application, DataItem, Protection

APPLICATION_COLUMNS = ("application", "data", "backup")
_MAX_PUBLIC_NAMES = 2


def application_rows(applications: Iterable[Application]) -> list[tuple[str, str, str]]:
    """Return a row for each part of each application's data. Only its first row names the application."""
    rows = []
    for application in applications:
        label = application.name
        if application.public_names:
            label += f" ({join_truncated(application.public_names, _MAX_PUBLIC_NAMES)})"

        if not application.all_data:
            rows.append((label, "none", ""))
        for item in application.all_data:
            rows.append((label, f"{item.type} {item.name}", _describe_protection(item)))
            label = ""

    return rows


def _describe_protection(item: DataItem) -> str:
    protection = item.protection.upper() if item.protection is Protection.NOT_COVERED else item.protection.value
    return f"{protection}: {item.reason}" if item.reason else protection


def check_applications(facts: StatusFacts) -> Iterator[Finding]:
    """Yield a note for each database that has only its dump when its pod ends."""
    for application in facts.status.applications:
        for item in application.data:
            if item.protection is Protection.DUMP and item.reason:
                server = Ref(application.name, item.name)
                message = f"{item.type} in {server} is dumped, but {item.reason}"
                yield note(f"ephemeral/{server}", message, "drkit backup  # then mount its claim at that path")

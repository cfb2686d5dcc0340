"""Deep verification of one stored source by its kind, without a recovery point."""

from dataclasses import dataclass
from typing import Any

from drkit.common.progress import PlainReporter
from drkit.config.model import Config
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.kinds import kind_of
from drkit.vault.base import Vault
from drkit.vault.points.descriptor import SourceEntry
from tests.support import builders


@dataclass(frozen=True)
class ContentReport:
    """The messages of the errors, of the notes and warnings about the source, and of the refused objects."""

    problems: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    refused: tuple[str, ...] = ()


class _Messages(PlainReporter):
    def __init__(self) -> None:
        super().__init__()
        self.notes: list[str] = []
        self.warnings: list[str] = []

    def note(self, text: str) -> None:
        self.notes.append(text)

    def warn(self, text: str) -> None:
        self.warnings.append(text)


def verify_source(vault: Vault, entry: SourceEntry, **settings: Any) -> ContentReport:
    """Verify a source with these sections of the configuration."""
    config = Config.model_validate({"vaults": {"cluster": {"url": "unused", "passphrase": {"env": "X"}}}, **settings})
    descriptor = builders.descriptor(sources=[entry])
    messages = _Messages()
    with PlainReporter().task(entry.name) as task:
        call = VerifyCall(entry=entry, descriptor=descriptor, vault=vault, config=config, reporter=messages, task=task)
        findings = list(kind_of(entry).verify(call))
    return ContentReport(
        tuple(finding.message for finding in findings if finding.is_failure),
        tuple(text for text in messages.notes if text.startswith(f"{entry.name}: ")),
        tuple(text for text in messages.warnings if text.startswith(f"{entry.name}: ")),
        tuple(finding.message for finding in findings if not finding.is_failure),
    )

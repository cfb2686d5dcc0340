"""A complete kind of source in one file: the text files of a directory."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from drkit.common.findings import Finding
from drkit.common.streams import MemoryStream
from drkit.sources.interfaces.restorer import Restorer
from drkit.sources.interfaces.source import Details, Source
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.interfaces.source_kind import Counts, PointDifference, SourceKind, VerifyCall, diff_value
from drkit.steps.base import Step, StepCall
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.results import StepResult
from drkit.vault.points.archive_reader import stream_archive
from drkit.vault.points.descriptor import SourceEntry


class NoteDetails(Details):
    shown = ("lines",)

    lines: int = 0
    path: str = ""


@dataclass(frozen=True)
class NoteSource:
    name: str
    path: Path
    kind: str = "notes"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "note.txt"

    def open(self) -> MemoryStream:
        content = self.path.read_bytes()
        return MemoryStream(content, NoteDetails(lines=count_lines(content), path=str(self.path)).document())


class RestoreNote(Step):
    action = "restore-note"
    title = "write {path}"

    path: Path

    @property
    def subject(self) -> str:
        return self.path.name

    def run(self, call: StepCall) -> StepResult:
        with self.path.open("wb") as file:
            stream_archive(call.vault, call.source, file.write, call.task)
        return StepResult(compared=("checksums of notes",))


class NoteRestorer(Restorer):
    def plan(self, draft: PlanDraft) -> None:
        for source in draft.selected_of_kind("notes"):
            step = RestoreNote(source=source.name, path=Path(NoteDetails.of(source).path))
            draft.add(RestorePhase.EXTERNAL_DATA, step)


class Notes(SourceKind[NoteDetails]):
    name = "notes"
    details = NoteDetails
    needs_cluster = False
    restorer = NoteRestorer()

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        vaults = call.config.cluster.vaults
        return [NoteSource(f"notes/{path.name}", path, vaults=vaults) for path in sorted(self._directory.iterdir())]

    def measure(self, entry: SourceEntry) -> Counts:
        return {"lines": {"": self.details.of(entry).lines}}

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        with call.open() as reader:
            return call.compare({"lines": sum(map(count_lines, iter(lambda: reader.read(4096), b"")))})

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterable[PointDifference]:
        return diff_value(new.name, "lines", self.details.of(old).lines, self.details.of(new).lines)


def count_lines(content: bytes) -> int:
    return content.count(b"\n")

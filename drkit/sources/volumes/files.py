"""Reading a volume's backup on this machine: listing and extracting files, and verifying their chunks.

Each volume has a Borg repository of its own beside the vault, and a recovery point names a *linked* archive in it.
A *compaction* frees space in that repository after a prune. It moves chunks, so a reader may have to start again.

The *agent* (``agent/``), drkit's program around Borg, does the work in a local process. A task names one of its
functions as ``MODULE:FUNCTION``. Paths start at the volume's root, and ``.`` stands for the entire volume.
"""

from __future__ import annotations

import os
import re
import shlex
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice, product
from pathlib import Path
from typing import NamedTuple, TypeVar, cast

from drkit.common import stall_timer
from drkit.common.errors import DrkitError, NoRepository, NoSuchPoint, SimilarNameExists, VerificationFailed
from drkit.common.progress import Task
from drkit.common.retries import RESTART_SECONDS, retry, while_unreachable
from drkit.common.state_files import StateFile
from drkit.common.text_format import printable_name
from drkit.common.values import Value
from drkit.sources.interfaces.linked_source import RepositoryShare, ShareResult
from drkit.sources.interfaces.source_kind import PointDifference
from drkit.sources.volumes.agent_session import AgentTask, run_here
from drkit.vault.base import Vault
from drkit.vault.borg import BorgVault
from drkit.vault.borg_command import DAMAGE_HINT
from drkit.vault.copies.copied_vault import CopiedVault
from drkit.vault.copies.index import PIECE_BYTES
from drkit.vault.local_state import record_path
from drkit.vault.points.archive_reader import attribute_errors_to
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry

R = TypeVar("R", bound=Value)
_ESCAPE = re.compile(r"(\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5}|[nrt]))")
"""An escape that ``printable_name`` writes. The group makes ``split`` keep it."""
_WHILE_UNREACHABLE = while_unreachable(RESTART_SECONDS)
_MAX_MIXED_SPELLINGS = 100
_MAX_NAMED_FILES = 20
"""How many files a diff names for each type of change. A busy volume must not hide the other sources."""


class VolumeFile(NamedTuple):
    """An entry of a volume's archive.

    Attributes:
        mode: type and permissions, as in ``st_mode``.
        modified: Unix time.
        digest: changes with the content or the metadata. It is comparable within one repository.
    """

    name: str
    mode: int
    size: int
    modified: float
    digest: str

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)


class RestoredFiles(Value):
    """What the agent has extracted.

    Attributes:
        problems: the entries that the file system refused or changed, with the reasons.
        damaged: the first of them that are damaged in the vault.
        kept: the first entries that still differ from the backup, because they were not to be replaced.
        deleted: the first entries that were deleted, because the backup does not have them.
        excluded: the first entries that were not replaced, because a backup would leave them out.
        unsaved: the first entries that have changed since the volume was saved, or whose saved copy is damaged. If
            there are any, nothing was changed.
    """

    files: int
    problems: list[str]
    damaged: str = ""
    kept: str = ""
    deleted: str = ""
    excluded: str = ""
    unsaved: str = ""

    def require_intact(self, source: SourceEntry, *, has_other_vault: bool) -> None:
        """Raise ``VerificationFailed`` if files are damaged that another vault may have. That vault is then read."""
        if self.damaged and has_other_vault:
            with attribute_errors_to(source):
                raise VerificationFailed(f"damaged in vault {source.vault}: {printable_name(self.damaged)}")


class _UnpackedFiles(RestoredFiles):
    found: list[str]
    """The requested paths that the archive has."""


def linked_archive(source: SourceEntry) -> LinkedArchive:
    """Return where a volume's files are, or raise ``VerificationFailed``."""
    if source.linked is None:
        raise VerificationFailed(f"{source.name} is in a format that this version does not read", "back it up again")
    return source.linked


def archive_arguments(source: SourceEntry) -> dict[str, object]:
    """Return the arguments with which a task of the agent opens a volume's archive."""
    return linked_archive(source).model_dump(exclude={"repository"})


def list_volume_files(vault: Vault, source: SourceEntry, paths: Sequence[str]) -> list[VolumeFile]:
    """Return the entries at or below the paths, and their parent directories, sorted by name. Reads only metadata.

    Raises:
        NoSuchPoint: a path is not in the backup.
        VerificationFailed: the archive is damaged.
    """
    files = _list_existing(vault, source, paths)
    _require_paths(vault, source, paths, (file.name for file in files))
    return files


def _list_existing(vault: Vault, source: SourceEntry, paths: Sequence[str]) -> list[VolumeFile]:
    files: list[VolumeFile] = []
    task = AgentTask(
        function="read:list_files",
        arguments={**archive_arguments(source), "paths": spellings(paths)},
        on_rows=lambda rows: files.extend(VolumeFile(*row) for row in rows),
    )

    _run(vault, source, task, Value)
    return sorted(set(files))  # a task that starts again repeats its rows


def diff_files(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> list[PointDifference]:
    """Return the first files that were removed, changed or added, and the number of the others. Reads only metadata."""
    in_same_repository = linked_archive(old).repository == linked_archive(new).repository and old.vault == new.vault
    before = _files_by_name(vaults[old.vault], old, with_digests=in_same_repository)
    after = _files_by_name(vaults[new.vault], new, with_digests=in_same_repository)

    names_by_change = {
        "removed": before.keys() - after.keys(),
        "changed": {name for name in before.keys() & after.keys() if before[name] != after[name]},
        "added": after.keys() - before.keys(),
    }

    differences = []
    for change, names in names_by_change.items():
        items = [f"file {printable_name(name)}" for name in sorted(names)[:_MAX_NAMED_FILES]]
        if len(names) > len(items):
            items.append(f"further files: {len(names) - len(items)}")
        differences += [PointDifference(source=new.name, item=item, change=change) for item in items]

    return differences


def _files_by_name(vault: Vault, source: SourceEntry, *, with_digests: bool) -> dict[str, VolumeFile]:
    files = {}
    for file in list_volume_files(vault, source, ["."]):
        if not file.is_directory:
            files[file.name] = file if with_digests else file._replace(digest="")

    return files


def _require_paths(vault: Vault, source: SourceEntry, paths: Sequence[str], existing_names: Iterable[str]) -> None:
    """Raise ``NoSuchPoint`` unless each path is an existing name, either as it is or as drkit prints it."""
    missing = set(paths) - {"."}
    for name in existing_names:
        missing.discard(name)
        missing.discard(printable_name(name))

    if not missing:
        return

    path = Path(min(missing))
    message = f"{path} not found in {source.name}"
    rule = "a path starts at the volume's root, without the pod's mount point"

    if suggestion := _without_mount_point(vault, source, path):
        raise SimilarNameExists(message, f"{rule}; did you mean {suggestion}?")
    raise NoSuchPoint(message, f"{rule}; search all backups: drkit backups find {shlex.quote(path.name)}")


def _without_mount_point(vault: Vault, source: SourceEntry, path: Path) -> str | None:
    """Return the longest end of the path that the backup has, such as ``img/a.jpg`` for ``data/img/a.jpg``."""
    ends = ["/".join(path.parts[start:]) for start in range(1, len(path.parts))]
    if not ends:
        return None

    existing = {printable_name(file.name) for file in _list_existing(vault, source, ends)}
    return next((end for end in ends if end in existing), None)


def unpack_files(vault: Vault, source: SourceEntry, paths: Sequence[str], directory: Path, task: Task) -> RestoredFiles:
    """Extract files into a directory on this machine, without owners, devices and set-id bits.

    Raises:
        NoSuchPoint: a path is not in the backup.
    """
    arguments = {**archive_arguments(source), "paths": spellings(paths)}
    unpack = AgentTask(function="extract:unpack", arguments=arguments, progress=task)
    unpacked = _run(vault, source, unpack, _UnpackedFiles, directory.absolute())

    _require_paths(vault, source, paths, unpacked.found)
    return unpacked


def read_archive(vault: Vault, source: SourceEntry, task: Task) -> None:
    """Read and authenticate all files of a volume's backup."""
    read = AgentTask(
        function="read:read_archive", arguments=archive_arguments(source), progress=task, total=source.size
    )
    _run(vault, source, read, Value)
    task.update(source.size)  # the agent has read equal content only once


def read_share(vault: Vault, sources: Sequence[SourceEntry], share: RepositoryShare, task: Task) -> ShareResult:
    """Verify a fraction of the chunks in the repository of a volume, and look for the archives of these backups."""
    # The backups of an unchanged volume have the same archive.
    archives = dict.fromkeys((archive.archive, archive.archive_id) for archive in map(linked_archive, sources))
    arguments: Mapping[str, object] = {"archives": list(archives), **share._asdict()}

    read = AgentTask(function="read:read_share", arguments=arguments, progress=task)
    return _run(vault, sources[0], read, ShareResult)


def export_repository(vault: Vault, source: SourceEntry, write: Callable[[str, bytes], None], task: Task) -> None:
    """Call ``write`` with the path and content of each file of a repository that has only this backup.

    After a compaction or an outage, the export starts again, so a path may be written more than once.
    """
    receiver = _ExportReceiver(write, task)
    export = AgentTask(
        function="export_repository:export",
        arguments={**archive_arguments(source), "segment_bytes": PIECE_BYTES},
        on_bytes=receiver.add_content,
        on_rows=receiver.finish_file,
    )

    def export_from_the_start() -> None:
        receiver.reset()
        _run_once(vault, source, export, Value)

    try:
        # None means no further attempt: an error of `write` is final, because it makes its own attempts.
        retry(export_from_the_start, lambda error: None if receiver.write_errors else _WHILE_UNREACHABLE(error))
    finally:
        for write_error in receiver.write_errors:
            write_error.unreadable = None  # open_repository has blamed the vault, but it is the writer that has failed


class _ExportReceiver:
    """Collects each exported file, which arrives as blocks of content and then one row with its path."""

    def __init__(self, write: Callable[[str, bytes], None], task: Task) -> None:
        self._write = write
        self._task = task
        self._content = bytearray()
        self._written_bytes = 0
        self.write_errors: list[DrkitError] = []

    def reset(self) -> None:
        self._written_bytes = 0
        self._content.clear()

    def add_content(self, block: bytes) -> None:
        self._content.extend(block)

    def finish_file(self, rows: list[str]) -> None:
        path = rows[0]
        try:
            with stall_timer.own_deadline():
                self._write(path, bytes(self._content))
        except DrkitError as error:
            self.write_errors.append(error)
            raise

        self._written_bytes += len(self._content)
        self._content.clear()
        self._task.update(self._written_bytes)


def _run(vault: Vault, source: SourceEntry, task: AgentTask, result: type[R], directory: Path = Path("/")) -> R:
    """Run a task that reads, and start it again after an outage, as the agent itself does after a compaction."""
    return retry(partial(_run_once, vault, source, task, result, directory), _WHILE_UNREACHABLE)


def _run_once(vault: Vault, source: SourceEntry, task: AgentTask, result: type[R], directory: Path = Path("/")) -> R:
    with open_repository(vault, source) as repository:
        try:
            return note_damage(repository, run_here(repository, task, result, directory))
        except VerificationFailed:
            damage_record(repository).write(value=True)
            raise


def damage_record(repository: BorgVault) -> StateFile[bool]:
    """Return whether this machine has found damage in a volume's repository. The next backup then heals it."""
    return StateFile(record_path(repository, "linked", "damage"), bool, default=False)


def note_damage(repository: BorgVault, answer: R) -> R:
    """Record it if an answer of the agent names damaged files, and return that answer."""
    if isinstance(answer, RestoredFiles) and answer.damaged:
        damage_record(repository).write(value=True)

    return answer


@contextmanager
def open_repository(vault: Vault, source: SourceEntry) -> Iterator[BorgVault]:
    """Yield the repository of a volume's backup. Its errors name the source, so the caller can try another vault."""
    with attribute_errors_to(source):
        try:
            archive = linked_archive(source)
            reader = cast("BorgVault | CopiedVault", vault)

            if isinstance(reader, CopiedVault):  # a vault that can also read from its locked copies in S3
                yield reader.repository_of(archive)
            else:
                yield reader.linked(archive.repository)
        except NoRepository as error:
            message = f"the repository of {source.name} is missing\n{error.message}"
            raise VerificationFailed(message, DAMAGE_HINT) from error


def spellings(paths: Iterable[str]) -> list[str]:
    r"""Return the file names that ``printable_name`` shows as one of the paths.

    A user selects a file by its printed name, in which an escape is ambiguous: ``\x85`` stands for these four
    characters, for the character U+0085, or for an invalid byte. Of a path with many escapes, this returns the three
    names in which all are of one kind, and some of the mixed ones.
    """
    names: list[str] = []
    for path in paths:
        pieces = [_readings(piece) for piece in _ESCAPE.split(path)]
        names.append("".join(piece.literal for piece in pieces))
        names.append("".join(piece.character for piece in pieces))
        names.append("".join(piece.byte for piece in pieces))

        distinct_readings = [dict.fromkeys(piece) for piece in pieces]
        for combination in islice(product(*distinct_readings), _MAX_MIXED_SPELLINGS):
            names.append("".join(combination))

    return list(dict.fromkeys(names))


class _Readings(NamedTuple):
    """What a piece of a printed name may stand for. The three are equal unless the piece is an escape."""

    literal: str
    character: str
    byte: str


def _readings(piece: str) -> _Readings:
    if not _ESCAPE.fullmatch(piece):
        return _Readings(literal=piece, character=piece, byte=piece)

    character = piece.encode().decode("unicode_escape")
    if not piece.startswith("\\x"):
        return _Readings(literal=piece, character=character, byte=character)

    raw_byte = bytes.fromhex(piece.removeprefix("\\x"))
    return _Readings(literal=piece, character=character, byte=os.fsdecode(raw_byte))


def is_within(name: str, paths: Iterable[str]) -> bool:
    """Return whether a name is one of the paths, or below one."""
    return any(path in {".", name} or name.startswith(f"{path}/") for path in paths)

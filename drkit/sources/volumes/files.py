"""Reading a volume's backup on this machine: listing and extracting files, and verifying their chunks."""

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

from drkit.common import watchdog
from drkit.common.errors import DrkitError, NoRepository, NoSuchPoint, SimilarNameExists, VerificationFailed
from drkit.common.progress import Task
from drkit.common.retries import RESTART_SECONDS, retry, while_unreachable
from drkit.common.text_format import printable_name
from drkit.common.values import Value
from drkit.interfaces.linked_source import RepositoryShare, ShareResult
from drkit.interfaces.source_kind import PointDifference
from drkit.sources.volumes.agent_session import AgentTask, run_here
from drkit.vault.base import Vault
from drkit.vault.borg import BorgVault
from drkit.vault.borg_command import DAMAGE_HINT
from drkit.vault.copies.copied_vault import CopiedVault
from drkit.vault.copies.index import PIECE_BYTES
from drkit.vault.points.archive_reader import attribute_errors_to
from drkit.vault.points.descriptor import LinkedArchive, SourceEntry

R = TypeVar("R", bound=Value)
_ESCAPE = re.compile(r"(\\(?:x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5}|[nrt]))")
_WHILE_UNREACHABLE = while_unreachable(RESTART_SECONDS)
_MAX_MIXED_SPELLINGS = 100
_MAX_NAMED_FILES = 20
"""Of each type of change in a diff. A busy volume must not hide the other sources."""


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
        kept: the first entries that still differ from the backup, because they were not to be replaced.
    """

    files: int
    problems: list[str]
    kept: str = ""


class _UnpackedFiles(RestoredFiles):
    found: list[str]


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
    has_digests = len({(source.vault, linked_archive(source).repository) for source in (old, new)}) == 1
    before, after = (
        {
            file.name: file if has_digests else file._replace(digest="")
            for file in list_volume_files(vaults[source.vault], source, ["."])
            if not file.is_directory
        }
        for source in (old, new)
    )
    changes = {
        "removed": before.keys() - after.keys(),
        "changed": {name for name in before.keys() & after.keys() if before[name] != after[name]},
        "added": after.keys() - before.keys(),
    }
    differences = []
    for change, names in changes.items():
        items = [f"file {printable_name(name)}" for name in sorted(names)[:_MAX_NAMED_FILES]]
        if len(names) > len(items):
            items.append(f"further files: {len(names) - len(items)}")
        differences += [PointDifference(source=new.name, item=item, change=change) for item in items]
    return differences


def _require_paths(vault: Vault, source: SourceEntry, paths: Sequence[str], found: Iterable[str]) -> None:
    missing = set(paths).difference(".", *((name, printable_name(name)) for name in found))
    if not missing:
        return

    path = Path(min(missing))
    message = f"{path} not found in {source.name}"
    rule = "a path starts at the volume's root, without the pod's mount point"
    if meant := _without_mount_point(vault, source, path):
        raise SimilarNameExists(message, f"{rule}; did you mean {meant}?")
    raise NoSuchPoint(message, f"{rule}; search all backups: drkit find {shlex.quote(path.name)}")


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


def read_share(vault: Vault, sources: Sequence[SourceEntry], share: RepositoryShare, task: Task) -> ShareResult:
    """Read a share of the repository that has these backups of a volume."""
    archives = dict.fromkeys((archive.archive, archive.archive_id) for archive in map(linked_archive, sources))
    arguments: Mapping[str, object] = {"archives": list(archives), **share._asdict()}
    return _run(
        vault, sources[0], AgentTask(function="read:read_share", arguments=arguments, progress=task), ShareResult
    )


def export_repository(vault: Vault, source: SourceEntry, write: Callable[[str, bytes], None], task: Task) -> None:
    """Write the files of a repository that has only this backup. After a compaction or an outage, start again."""
    content = bytearray()
    done = 0
    failures: list[DrkitError] = []

    def write_file(rows: list[str]) -> None:
        nonlocal done
        try:
            with watchdog.own_deadline():
                write(rows[0], bytes(content))
        except DrkitError as error:
            failures.append(error)
            raise
        done += len(content)
        content.clear()
        task.update(done)

    arguments = {**archive_arguments(source), "segment_bytes": PIECE_BYTES}
    export = AgentTask(
        function="export_repository:export", arguments=arguments, on_rows=write_file, on_bytes=content.extend
    )

    def export_from_the_start() -> None:
        nonlocal done
        done = 0
        content.clear()

        _run_once(vault, source, export, Value)

    try:
        # The writer makes its own attempts.
        retry(export_from_the_start, lambda error: None if failures else _WHILE_UNREACHABLE(error))
    finally:
        for failure in failures:
            failure.unreadable = None  # it is the writer that has failed


def _run(vault: Vault, source: SourceEntry, task: AgentTask, result: type[R], directory: Path = Path("/")) -> R:
    """Run a task that reads, and start it again after an outage, as the agent itself does after a compaction."""
    return retry(partial(_run_once, vault, source, task, result, directory), _WHILE_UNREACHABLE)


def _run_once(vault: Vault, source: SourceEntry, task: AgentTask, result: type[R], directory: Path = Path("/")) -> R:
    with open_repository(vault, source) as repository:
        return run_here(repository, task, result, directory)


@contextmanager
def open_repository(vault: Vault, source: SourceEntry) -> Iterator[BorgVault]:
    """Yield the repository of a volume's backup. If it fails, the caller can try the copy in another vault."""
    with attribute_errors_to(source):
        try:
            archive = linked_archive(source)
            reader = cast("BorgVault | CopiedVault", vault)
            yield (
                reader.repository_of(archive) if isinstance(reader, CopiedVault) else reader.linked(archive.repository)
            )
        except NoRepository as error:
            raise VerificationFailed(
                f"the repository of {source.name} is missing\n{error.message}", DAMAGE_HINT
            ) from error


def spellings(paths: Iterable[str]) -> list[str]:
    """Return the names that ``printable_name`` shows as one of the paths.

    An escape stands for a character, for an invalid byte, or for itself. Of a path with many escapes, this returns
    the three names in which all are of one kind, and some of the mixed ones.
    """
    names: list[str] = []
    for path in paths:
        pieces = [_readings(piece) if _ESCAPE.fullmatch(piece) else (piece,) * 3 for piece in _ESCAPE.split(path)]
        mixed = islice(product(*map(dict.fromkeys, pieces)), _MAX_MIXED_SPELLINGS)
        names += map("".join, (*zip(*pieces, strict=True), *mixed))
    return list(dict.fromkeys(names))


def _readings(escape: str) -> tuple[str, str, str]:
    character = escape.encode().decode("unicode_escape")
    return escape, character, os.fsdecode(bytes.fromhex(escape[2:])) if escape[1] == "x" else character


def is_within(name: str, paths: Iterable[str]) -> bool:
    """Return whether a name is one of the paths, or below one."""
    return any(path in {".", name} or name.startswith(f"{path}/") for path in paths)
